//! Downloads a cluster backup.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use rialto_protocol::api::{BACKUP_SUMMARY_HEADER, BackupBody, BackupSummary};
use tokio::time::timeout;

use crate::transport::Call;
use crate::{Client, Error};

/// The time that a peer may take to collect and encrypt the state, beyond the usual timeout.
const COLLECTING_MAX: Duration = Duration::from_secs(120);
/// The timeout for each part of the file.
const PART_TIMEOUT: Duration = Duration::from_secs(30);

/// A backup file that is being received.
pub struct BackupDownload {
    peer: String,
    summary: BackupSummary,
    body: Incoming,
}

impl Client {
    /// Requests an encrypted backup of the cluster (`POST /v1/backup`).
    pub async fn backup(&self, body: &BackupBody) -> Result<BackupDownload, Error> {
        let (peer, response) = self.open(Call::with(Method::POST, "/v1/backup", body).waiting(COLLECTING_MAX)).await?;
        let header = response.headers().get(BACKUP_SUMMARY_HEADER);
        match header.and_then(|header| serde_json::from_slice(header.as_bytes()).ok()) {
            Some(summary) => Ok(BackupDownload { peer, summary, body: response.into_body() }),
            None => Err(Error::Unreadable { peer, why: "the response is not a backup".into() }),
        }
    }
}

impl BackupDownload {
    /// What the backup contains.
    pub fn summary(&self) -> &BackupSummary {
        &self.summary
    }

    /// Returns the next part of the file, or `None` once the file is complete.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        next_part(&self.peer, &mut self.body).await
    }
}

/// Returns the next part of a download from `peer`, or `None` once it is complete.
pub(crate) async fn next_part(peer: &str, body: &mut Incoming) -> Result<Option<Bytes>, Error> {
    match timeout(PART_TIMEOUT, body.frame()).await {
        Ok(Some(Ok(frame))) => Ok(Some(frame.into_data().unwrap_or_default())),
        Ok(Some(Err(error))) => Err(Error::BrokeOff { peer: peer.into(), why: error.to_string() }),
        Ok(None) => Ok(None),
        Err(_) => Err(Error::Silent { peer: peer.into(), seconds: PART_TIMEOUT.as_secs() }),
    }
}
