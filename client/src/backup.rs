//! Downloads a cluster backup, and manages the scheduled ones.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Method;
use hyper::body::Incoming;
use rialto_protocol::api::{
    BACKUP_SUMMARY_HEADER, BackupBody, BackupScheduleBody, BackupSummary, ClusterBackupStatus, Envelope, VolumeBackups,
};
use tokio::time::timeout;

use crate::transport::Call;
use crate::{Client, Error};

/// The time that a peer may take to collect and encrypt the state, beyond the usual timeout.
const COLLECTING_MAX: Duration = Duration::from_secs(120);
/// The time that a peer may take to open or create a repository, beyond the usual timeout.
const PREPARING_MAX: Duration = Duration::from_secs(150);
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

    /// Gets the state of the cluster's scheduled backup (`GET /v1/backup/schedule`).
    pub async fn backup_schedule(&self) -> Result<Envelope<ClusterBackupStatus>, Error> {
        self.call_json(Call::get("/v1/backup/schedule")).await
    }

    /// Schedules backups of the cluster (`PUT /v1/backup/schedule`).
    pub async fn schedule_backups(&self, body: &BackupScheduleBody) -> Result<Envelope<ClusterBackupStatus>, Error> {
        self.call_json(Call::with(Method::PUT, "/v1/backup/schedule", body).waiting(PREPARING_MAX)).await
    }

    /// Ends the scheduled backups (`DELETE /v1/backup/schedule`).
    pub async fn unschedule_backups(&self) -> Result<Envelope<ClusterBackupStatus>, Error> {
        self.call_json(Call::bare(Method::DELETE, "/v1/backup/schedule")).await
    }

    /// Lists the cluster's scheduled backups at their target (`GET /v1/backup/stored`).
    pub async fn stored_backups(&self) -> Result<Envelope<VolumeBackups>, Error> {
        self.call_json(Call::get("/v1/backup/stored").waiting(PREPARING_MAX)).await
    }

    /// Requests a scheduled backup now, without waiting for it (`POST /v1/backup/run`).
    pub async fn request_backup(&self) -> Result<Envelope<ClusterBackupStatus>, Error> {
        self.call_json(Call::bare(Method::POST, "/v1/backup/run")).await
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
