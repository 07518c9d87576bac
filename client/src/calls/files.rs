//! The calls for the local paths that an app mounts. [`Client::import`] uploads their content.

use std::time::Duration;

use hyper::Method;
use rialto_protocol::api::{BlobList, Envelope, FileCopies, VolumePlacement, VolumePlacementBody};
use rialto_protocol::model::AppSpec;

use super::escaped;
use crate::transport::Call;
use crate::{Client, Error};

/// The extra timeout of a call that copies content between machines.
const COPYING_MAX: Duration = Duration::from_secs(300);

impl Client {
    /// Returns those of the blobs that the connected peer lacks (`POST /v1/files/missing`).
    pub async fn missing_blobs(&self, digests: Vec<String>) -> Result<Envelope<BlobList>, Error> {
        let mut body = BlobList::default();
        body.blobs = digests;
        self.call_json(Call::with(Method::POST, "/v1/files/missing", &body)).await
    }

    /// Stores shipped content on three machines (`POST /v1/files/{name}/copies`). Fails if no machine has it.
    pub async fn copy_files(&self, name: &str) -> Result<Envelope<FileCopies>, Error> {
        let path = format!("/v1/files/{}/copies", escaped(name));
        self.call_json(Call::bare(Method::POST, path).waiting(COPYING_MAX)).await
    }

    /// Chooses machines for the volumes that must exist before a deploy (`POST /v1/apps/{app}/volumes`).
    pub async fn place_volumes(
        &self,
        app: &str,
        spec: AppSpec,
        seeded: Vec<String>,
    ) -> Result<Envelope<VolumePlacement>, Error> {
        let mut body = VolumePlacementBody::default();
        (body.spec, body.seeded) = (spec, seeded);
        self.call_json(Call::with(Method::POST, format!("/v1/apps/{}/volumes", escaped(app)), &body)).await
    }
}
