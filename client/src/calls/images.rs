//! The calls for images and registry credentials.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, TryStreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::Method;
use hyper::body::Frame;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{
    Envelope, Freed, ImageDetail, ImageRow, Images, LoginBody, LoginRow, Logins, PullLine, Pulls, SecretSet,
};

use super::{Query, escaped, only_found};
use crate::transport::Call;
use crate::{Client, Error, Lines};

/// The extra timeout of calls that delete images on every machine.
const DELETING_MAX: Duration = Duration::from_secs(300);

/// How to name an imported image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Naming<'a> {
    As(&'a str),
    /// Use the name in the archive, or else this fallback. The import is rejected if there is neither.
    OwnOr(Option<&'a str>),
}

impl Client {
    /// Lists the images (`GET /v1/images`).
    pub async fn images(&self) -> Result<Envelope<Images>, Error> {
        self.call_json(Call::get("/v1/images")).await
    }

    /// Returns an image and its configuration (`GET /v1/images/{name}`).
    pub async fn image(&self, name: &str) -> Result<Envelope<ImageDetail>, Error> {
        self.call_json(Call::get(format!("/v1/images/{}", escaped(name)))).await
    }

    /// Uploads a tar archive of an OCI image layout or from `docker save` (`POST /v1/images`).
    ///
    /// The archive is streamed, so the request goes to one peer and is not retried.
    pub async fn import<S>(&self, name: Naming<'_>, archive: S) -> Result<Envelope<ImageRow>, Error>
    where
        S: Stream<Item = io::Result<Bytes>> + Send + 'static,
    {
        let mut query = Query::new("/v1/images");
        match name {
            Naming::As(name) => query.add("name", Some(name)),
            Naming::OwnOr(name) => query.add("fallback", name),
        }
        let body = StreamBody::new(archive.map_ok(Frame::data)).boxed_unsync();
        self.send(&query.0, body).await
    }

    /// Pulls an image from its registry and streams the progress (`POST /v1/images/{name}/pull`).
    ///
    /// The last line is [`PullLine::Pulled`] or [`PullLine::Failed`].
    pub async fn pull(&self, name: &str) -> Result<Lines<PullLine>, Error> {
        let path = format!("/v1/images/{}/pull", escaped(name));
        self.follow(Call::bare(Method::POST, path)).await
    }

    /// Returns the progress of the pulls that an app's tasks are waiting for (`GET /v1/pulls`).
    pub async fn pulls(&self, app: &str) -> Result<Envelope<Pulls>, Error> {
        self.pulls_gathered(app).await.map(only_found)
    }

    /// Like [`Client::pulls`], and names the machines that did not answer.
    pub async fn pulls_gathered(&self, app: &str) -> Result<Envelope<Gathered<Pulls>>, Error> {
        let mut query = Query::new("/v1/pulls");
        query.add("app", Some(app));
        self.call_json(Call::get(query.0)).await
    }

    /// Removes an image from all machines (`DELETE /v1/images/{name}`). `force` removes it even if an app uses it.
    pub async fn remove_image(&self, name: &str, force: bool) -> Result<Envelope<Freed>, Error> {
        let mut query = Query::new(format!("/v1/images/{}", escaped(name)));
        query.add("force", force.then_some("true"));
        self.call_json(Call::bare(Method::DELETE, query.0).waiting(DELETING_MAX)).await
    }

    /// Deletes unreferenced layers on all machines (`POST /v1/blobs/gc`).
    ///
    /// `unused_for` also deletes images that can be pulled again and that no task has used for that long.
    pub async fn collect_images(&self, unused_for: Option<Duration>) -> Result<Envelope<Freed>, Error> {
        self.collect_images_gathered(unused_for).await.map(only_found)
    }

    /// Like [`Client::collect_images`], and names the machines that did not answer.
    pub async fn collect_images_gathered(
        &self,
        unused_for: Option<Duration>,
    ) -> Result<Envelope<Gathered<Freed>>, Error> {
        let mut query = Query::new("/v1/blobs/gc");
        query.add("unused_ms", unused_for.map(|time| time.as_millis().to_string()).as_deref());
        self.call_json(Call::bare(Method::POST, query.0).waiting(DELETING_MAX)).await
    }

    /// Lists the registries that have stored credentials (`GET /v1/logins`).
    pub async fn logins(&self) -> Result<Envelope<Logins>, Error> {
        self.call_json(Call::get("/v1/logins")).await
    }

    /// Stores registry credentials (`PUT /v1/logins/{registry}`). `unchecked` skips verifying them with the registry.
    pub async fn log_in(
        &self,
        registry: &str,
        login: &LoginBody,
        unchecked: bool,
    ) -> Result<Envelope<SecretSet>, Error> {
        let mut query = Query::new(format!("/v1/logins/{}", escaped(registry)));
        query.add("unchecked", unchecked.then_some("true"));
        self.call_json(Call::with(Method::PUT, query.0, login)).await
    }

    /// Removes registry credentials (`DELETE /v1/logins/{registry}`).
    pub async fn log_out(&self, registry: &str) -> Result<Envelope<LoginRow>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/logins/{}", escaped(registry)))).await
    }
}
