//! Removes one of this machine's volumes from the ledger and from the disk, also when that disk is full.

use std::io;
use std::pin::pin;
use std::time::Duration;

use rialto_node_base::background;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::event::Request;
use tokio::time::timeout;

use crate::Shared;
use crate::cluster::disk;
use crate::http::error::Problem;

/// How long a request waits for a volume's data to be deleted. Deletion then continues in the background, and the
/// deletion mark lets it resume after a restart.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval at which a removal that is not durable yet checks the disk.
const DISK_INTERVAL: Duration = Duration::from_secs(2);

/// Removes a volume. The removal continues if the client leaves, so that a removed volume never keeps its data.
pub(crate) async fn remove(api: &Shared, id: VolumeId, force: bool) -> Result<(), Problem> {
    background::spawn(remove_here(api.clone(), id, force)).await.unwrap_or_else(|_| Err(Problem::going_down()))
}

async fn remove_here(api: Shared, id: VolumeId, force: bool) -> Result<(), Problem> {
    // The peer may crash between removing the record and deleting the data. The mark lets the next start finish. The
    // brain refuses a volume that is in use, and a mark for it would only drain the reserve of a full disk.
    if api.read(move |view| view.volume_user(&id).is_none()).await? {
        api.containers.mark_volume(id, true).await.map_err(undeletable)?;
    }
    if let Err(refused) = remove_record(&api, id, force).await {
        api.containers.mark_volume(id, false).await.map_err(undeletable)?;
        return Err(refused);
    }
    timeout(DELETE_TIMEOUT, api.containers.remove_volume(id)).await.unwrap_or(Ok(())).map_err(undeletable)
}

/// Waits until the removal is durable. If the brain has accepted it and a full disk has no reserve left to record it,
/// the data goes first.
async fn remove_record(api: &Shared, id: VolumeId, force: bool) -> Result<(), Problem> {
    let mut request = pin!(api.request(Request::VolumeRemove { id, force }));
    loop {
        if let Ok(reply) = timeout(DISK_INTERVAL, &mut request).await {
            return reply.map(drop);
        }
        let is_accepted = api.read(move |view| view.own_volumes().iter().all(|volume| volume.id != id)).await?;
        if is_accepted && disk::fault(api).await.is_some() {
            api.containers.remove_volume(id).await.map_err(undeletable)?;
            return request.await.map(drop);
        }
    }
}

fn undeletable(error: io::Error) -> Problem {
    Problem::new(ErrorCode::Internal, format!("cannot delete the volume's data: {error}"))
}
