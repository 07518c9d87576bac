//! Returns a plain volume to the snapshot of its replaced data without a copy, so it works however full the disk is.
//!
//! That spends the snapshot, so only the restore of an app does it, when it goes back.

use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::view::RestorePlan;

use super::{destination, record};
use crate::Shared;
use crate::http::error::Problem;
use crate::volume_snapshots::{failed, snapshots};

/// The volume of `plan`, if it is a plain volume of this machine.
fn local_plain(api: &Shared, plan: &RestorePlan) -> Option<VolumeId> {
    let id = plan.existing.as_ref()?.id;
    let is_plain = plan.peer == api.me && snapshots(api).is_ok_and(|all| !all.is_block(id));
    is_plain.then_some(id)
}

/// Gives a volume the data of its snapshot `kept`. A repetition changes nothing. Returns `false` if the volume is not a
/// plain volume of this machine.
pub(crate) async fn put_back(api: &Shared, plan: &RestorePlan, kept: &str) -> Result<bool, Problem> {
    let Some(id) = local_plain(api, plan) else { return Ok(false) };
    destination(api, plan).await?;

    let action = format!("return volume {} to snapshot {kept}", plan.name);
    snapshots(api)?.put_back(id, kept).await.map_err(|error| failed(&action, &error))?;
    record(api, plan, id).await?;
    Ok(true)
}

/// Reverses [`put_back`], if that has spent the snapshot `kept`.
pub(crate) async fn set_aside(api: &Shared, plan: &RestorePlan, kept: &str) -> Result<(), Problem> {
    let Some(id) = local_plain(api, plan) else { return Ok(()) };
    let action = format!("keep the earlier data of volume {} in snapshot {kept}", plan.name);
    snapshots(api)?.set_aside(id, kept).await.map_err(|error| failed(&action, &error))
}
