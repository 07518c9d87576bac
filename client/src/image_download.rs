//! Downloads the archive of an image.

use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;

use crate::backup::next_part;
use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

/// The time that a peer may take to find the image on other machines, beyond the usual timeout.
const SEARCHING_MAX: Duration = Duration::from_secs(30);

/// An image archive that is being received.
#[non_exhaustive]
pub struct ImageDownload {
    peer: String,
    body: Incoming,
}

impl Client {
    /// Requests an image as a tar archive that [`Client::import`] and `docker load` read
    /// (`GET /v1/images/{name}/archive`).
    pub async fn save_image(&self, name: &str) -> Result<ImageDownload, Error> {
        let call = Call::get(format!("/v1/images/{}/archive", escaped(name))).waiting(SEARCHING_MAX);
        let (peer, response) = self.open(call).await?;
        Ok(ImageDownload { peer, body: response.into_body() })
    }
}

impl ImageDownload {
    /// Returns the next part of the archive, or `None` once it is complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        next_part(&self.peer, &mut self.body).await
    }
}
