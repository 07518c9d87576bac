//! The calls for volumes.

use hyper::Method;
use rialto_protocol::api::{
    Envelope, PromoteBody, VolumeBackupLine, VolumeBackups, VolumeBody, VolumeDetails, VolumeList, VolumeMoveBody,
    VolumeMoveRow, VolumeMoves, VolumeRow, Volumes,
};

use super::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

impl Client {
    /// Lists the volumes (`GET /v1/volumes`).
    pub async fn volumes(&self) -> Result<Envelope<Volumes>, Error> {
        self.call_json(Call::get("/v1/volumes")).await
    }

    /// Like [`Client::volumes`], with each volume's copies, snapshots and backups.
    pub async fn volume_list(&self) -> Result<Envelope<VolumeList>, Error> {
        self.call_json(Call::get("/v1/volumes")).await
    }

    /// Returns the active volume of this name, or the copy on `machine` (`GET /v1/volumes/{name}`).
    pub async fn volume(&self, name: &str, machine: Option<&str>) -> Result<Envelope<VolumeRow>, Error> {
        let mut query = Query::new(format!("/v1/volumes/{}", escaped(name)));
        query.add("machine", machine);
        self.call_json(Call::get(query.0)).await
    }

    /// Creates a volume on `machine`, by default on the connected peer's (`POST /v1/volumes`).
    pub async fn make_volume(&self, name: &str, machine: Option<&str>) -> Result<Envelope<VolumeRow>, Error> {
        let body = VolumeBody { name: name.into(), machine: machine.map(Into::into) };
        self.call_json(Call::with(Method::POST, "/v1/volumes", &body)).await
    }

    /// Like [`Client::make_volume`], for a volume that a deploy is about to give copies. `size` is in bytes, and 0
    /// selects the default.
    #[doc(hidden)]
    pub async fn make_block_volume(
        &self,
        name: &str,
        machine: Option<&str>,
        size: u64,
    ) -> Result<Envelope<VolumeRow>, Error> {
        let body = VolumeBody { name: name.into(), machine: machine.map(Into::into) };
        self.call_json(Call::with(Method::POST, format!("/v1/volumes?block_size={size}"), &body)).await
    }

    /// Deletes a volume and its data (`DELETE /v1/volumes/{name}`). `force` deletes it even if an app refers to it.
    pub async fn remove_volume(
        &self,
        name: &str,
        machine: Option<&str>,
        force: bool,
    ) -> Result<Envelope<VolumeRow>, Error> {
        let mut query = Query::new(format!("/v1/volumes/{}", escaped(name)));
        query.add("machine", machine);
        query.add("force", force.then_some("true"));
        self.call_json(Call::bare(Method::DELETE, query.0)).await
    }

    /// Abandons a volume whose machine is down (`POST /v1/volumes/{name}/release`).
    pub async fn release_volume(&self, name: &str) -> Result<Envelope<VolumeRow>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/volumes/{}/release", escaped(name)))).await
    }

    /// Backs a volume up to its repository, and streams the progress (`POST /v1/volumes/{name}/backups`).
    pub async fn back_up_volume(&self, name: &str) -> Result<crate::Lines<VolumeBackupLine>, Error> {
        self.follow(Call::bare(Method::POST, format!("/v1/volumes/{}/backups", escaped(name)))).await
    }

    /// Lists the backups in a volume's repository (`GET /v1/volumes/{name}/backups`).
    pub async fn volume_backups(&self, name: &str) -> Result<Envelope<VolumeBackups>, Error> {
        let path = format!("/v1/volumes/{}/backups", escaped(name));
        self.call_json(Call::get(path).waiting(crate::session::REPOSITORY_TIME)).await
    }

    /// Asks a copy of a block volume to become its primary (`POST /v1/volumes/{name}/promote`).
    pub async fn promote_volume(&self, name: &str, body: &PromoteBody) -> Result<Envelope<VolumeDetails>, Error> {
        self.call_json(Call::with(Method::POST, format!("/v1/volumes/{}/promote", escaped(name)), body)).await
    }

    /// Starts to verify the copies of a block volume (`POST /v1/volumes/{name}/scrub`).
    pub async fn scrub_volume(&self, name: &str) -> Result<Envelope<VolumeDetails>, Error> {
        self.call_json(Call::bare(Method::POST, format!("/v1/volumes/{}/scrub", escaped(name)))).await
    }

    /// Starts to move a volume (`POST /v1/volumes/{name}/move`). Without `to`, the volume's machine chooses the target.
    pub async fn move_volume(&self, name: &str, to: Option<&str>) -> Result<Envelope<VolumeMoveRow>, Error> {
        let body = VolumeMoveBody::new(to.map(Into::into));
        self.call_json(Call::with(Method::POST, format!("/v1/volumes/{}/move", escaped(name)), &body)).await
    }

    /// Lists the current and recent moves (`GET /v1/volume-moves`).
    pub async fn volume_moves(&self) -> Result<Envelope<VolumeMoves>, Error> {
        self.call_json(Call::get("/v1/volume-moves")).await
    }

    /// Returns a move with its progress (`GET /v1/volume-moves/{id}`).
    pub async fn volume_move(&self, id: &str) -> Result<Envelope<VolumeMoveRow>, Error> {
        self.call_json(Call::get(format!("/v1/volume-moves/{}", escaped(id)))).await
    }

    /// Cancels a move (`DELETE /v1/volume-moves/{id}`).
    pub async fn cancel_move(&self, id: &str) -> Result<Envelope<VolumeMoveRow>, Error> {
        self.call_json(Call::bare(Method::DELETE, format!("/v1/volume-moves/{}", escaped(id)))).await
    }
}
