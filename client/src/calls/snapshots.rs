//! The calls for the snapshots of volumes, and for restores from a snapshot or a backup.

use hyper::Method;
use rialto_protocol::api::{Envelope, RestoreBody, SnapshotList, SnapshotRow, TransferLine};

use super::escaped;
use crate::transport::Call;
use crate::{Client, Error, Lines};

/// How much longer than other requests the deletion of a snapshot may take.
const DELETE_TIME: std::time::Duration = std::time::Duration::from_secs(25);

impl Client {
    /// Lists a volume's snapshots, oldest first (`GET /v1/volumes/{name}/snapshots`).
    pub async fn snapshots(&self, volume: &str) -> Result<Envelope<SnapshotList>, Error> {
        self.call_json(Call::get(format!("/v1/volumes/{}/snapshots", escaped(volume)))).await
    }

    /// Takes a snapshot and streams the progress (`POST /v1/volumes/{name}/snapshots`).
    ///
    /// The last line is [`TransferLine::Snapshot`] or [`TransferLine::Failed`]. Dropping the stream abandons the snapshot.
    pub async fn take_snapshot(&self, volume: &str) -> Result<Lines<TransferLine>, Error> {
        self.follow(Call::bare(Method::POST, format!("/v1/volumes/{}/snapshots", escaped(volume)))).await
    }

    /// Deletes a snapshot (`DELETE /v1/volumes/{name}/snapshots/{id}`).
    pub async fn delete_snapshot(&self, volume: &str, id: &str) -> Result<Envelope<SnapshotRow>, Error> {
        let path = format!("/v1/volumes/{}/snapshots/{}", escaped(volume), escaped(id));
        self.call_json(Call::bare(Method::DELETE, path).waiting(DELETE_TIME)).await
    }

    /// Restores a volume from a snapshot or a backup, and streams the progress (`POST /v1/volumes/{name}/restore`).
    ///
    /// The last line is [`TransferLine::Restored`] or [`TransferLine::Failed`]. Dropping the stream abandons the restore.
    pub async fn restore_from(&self, volume: &str, body: &RestoreBody) -> Result<Lines<TransferLine>, Error> {
        self.follow(Call::with(Method::POST, format!("/v1/volumes/{}/restore", escaped(volume)), body)).await
    }
}
