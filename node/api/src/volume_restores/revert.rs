//! Returns a block volume to one of its own snapshots. That happens in place, so it works however full the volume is.

use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame};
use rialto_protocol::view::{RestorePlan, SnapshotAt};
use tokio::io::{duplex, split};

use super::{Client, destination, prepare_undo, record, renew_process, wait_until_unused};
use crate::Shared;
use crate::http::error::Problem;
use crate::tasks::session_client::SessionClient;
use crate::volume_snapshots::{failed, snapshots};

pub(super) fn is_possible(api: &Shared, plan: &RestorePlan, found: &SnapshotAt) -> bool {
    let id = found.at.volume.id;
    let is_own = !found.is_superseded_copy && plan.existing.as_ref().is_some_and(|volume| volume.id == id);
    is_own && snapshots(api).is_ok_and(|all| all.is_block(id))
}

pub(super) enum Outcome {
    /// `kept` is the ID of the snapshot that keeps the replaced data.
    Reverted { kept: Option<String> },
    /// Nothing has changed, because the volume's process is outdated and cannot be replaced now.
    Unsupported,
}

pub(super) async fn revert(
    api: &Shared,
    plan: &RestorePlan,
    found: &SnapshotAt,
    note: impl Fn(String),
) -> Result<Outcome, Problem> {
    let volume = destination(api, plan).await?;
    let stored = volume.name.clone();
    if let Some(reason) = api.read(move |view| view.transit_reason(&stored)).await? {
        return Err(Problem::new(ErrorCode::Conflict, reason));
    }
    let (outer, inner) = duplex(FRAME_BYTES_MAX);
    let (input, output) = split(inner);
    let work = async {
        let mut client = Client { input, output, kept: None, is_user: false };
        wait_until_unused(api, volume.id, &mut client).await?;
        renew_process(api, &volume).await?;
        if !snapshots(api)?.can_revert(volume.id) {
            return Ok(Outcome::Unsupported);
        }

        for warning in &plan.warnings {
            client.note(format!("warning: {warning}")).await?;
        }
        let room = super::room::left_under_limit(api).await?;
        let undo = prepare_undo(api, plan, &volume, room, &mut client).await?;
        let row = found.row();
        client
            .note(format!("returning volume {} to snapshot {}, taken at {}", row.volume, row.id, row.taken_at))
            .await?;
        let reverted = snapshots(api)?.revert(volume.id, &row.id).await;
        if let Some(undo) = undo {
            // A return that has failed may continue at the next mount.
            undo.finish(false).await;
        }
        reverted.map_err(|error| failed(&format!("return to snapshot {}", row.id), &error))?;
        record(api, plan, volume.id).await.map(|()| Outcome::Reverted { kept: client.kept })
    };
    let pass_notes = async {
        let mut notes = SessionClient::new(Box::new(outer));
        while let Ok(Frame::ErrorOutput(bytes)) = notes.receive().await {
            note(String::from_utf8_lossy(&bytes).trim_end().to_owned());
        }
    };
    tokio::join!(work, pass_notes).0
}
