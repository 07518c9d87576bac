//! Upgrades the machines.

use std::io;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use rialto_operations::upgrade::{StoredPackage, UpgradeBody, UpgradeStatus};
use rialto_protocol::api::Envelope;

use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Returns the state of the latest upgrade (`GET /v1/upgrade`).
    pub async fn upgrade_status(&self) -> Result<Envelope<UpgradeStatus>, Error> {
        self.call_json(Call::get("/v1/upgrade")).await
    }

    /// Uploads a Debian package or the program `rialtod` (`POST /v1/upgrade/packages`).
    ///
    /// The file is streamed, so the request goes to one peer and is not retried.
    pub async fn upload_package<S>(&self, file: S) -> Result<Envelope<StoredPackage>, Error>
    where
        S: Stream<Item = io::Result<Bytes>> + Send + 'static,
    {
        self.send("/v1/upgrade/packages", StreamBody::new(file.map_ok(Frame::data)).boxed_unsync()).await
    }

    /// Starts or resumes an upgrade with uploaded packages, without waiting for it (`POST /v1/upgrade`).
    pub async fn start_upgrade(&self, body: &UpgradeBody) -> Result<Envelope<UpgradeStatus>, Error> {
        self.call_json(Call::with(Method::POST, "/v1/upgrade", body)).await
    }

    /// Cancels the upgrade, or forgets one that has ended (`DELETE /v1/upgrade`).
    pub async fn cancel_upgrade(&self) -> Result<Envelope<UpgradeStatus>, Error> {
        self.call_json(Call::bare(Method::DELETE, "/v1/upgrade")).await
    }
}
