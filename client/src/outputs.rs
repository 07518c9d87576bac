//! The calls for the output directories of jobs.

use std::time::Duration;

use bytes::Bytes;
use hyper::Method;
use hyper::body::Incoming;
use rialto_operations::outputs::{DiscardedOutputs, StoredOutput, TaskOutputs};
use rialto_protocol::api::Envelope;

use crate::backup::next_part;
use crate::calls::escaped;
use crate::transport::Call;
use crate::{Client, Error};

/// The time that a peer may take to ask the other machines, beyond the usual timeout.
const ASKING_MAX: Duration = Duration::from_secs(30);

/// The tar archive of an output directory that is being received.
#[non_exhaustive]
pub struct OutputDownload {
    peer: String,
    body: Incoming,
}

impl Client {
    /// Finds the output of each task of a run, or of one task (`GET /v1/outputs/{name}`).
    pub async fn outputs(&self, name: &str) -> Result<Envelope<TaskOutputs>, Error> {
        self.call_json(Call::get(format!("/v1/outputs/{}", escaped(name))).waiting(ASKING_MAX)).await
    }

    /// Deletes the outputs of all ended tasks with this name (`DELETE /v1/outputs/{name}`).
    pub async fn discard_outputs(&self, name: &str) -> Result<Envelope<DiscardedOutputs>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/outputs/{}", escaped(name))).waiting(ASKING_MAX)).await
    }

    /// Requests an output as a tar archive (`GET /v1/output-archives/{claim}`). A task has chosen its entries.
    pub async fn download_output(&self, output: &StoredOutput) -> Result<OutputDownload, Error> {
        let path = format!("/v1/output-archives/{}?machine={}", escaped(&output.claim), escaped(&output.machine_id));
        let (peer, response) = self.open(Call::get(path).waiting(ASKING_MAX)).await?;
        Ok(OutputDownload { peer, body: response.into_body() })
    }
}

impl OutputDownload {
    /// Returns the next part of the archive, or `None` once it is complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        next_part(&self.peer, &mut self.body).await
    }
}
