//! Takes the scheduled backups for which it is this machine's turn.

use rialto_node_backups::restic::{Cause, Target};
use rialto_node_runner::Failure;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::cluster_backup::{BackupChange, Saved};
use rialto_protocol::steward::repository::{REQUESTED, expired_of_cluster};
use rialto_protocol::view::BackupTurn;

use super::{Keys, next_turn, record, report};
use crate::Context;
use crate::http::error::{Problem, sentence};
use crate::volume_backups::upkeep::{self, Verdict};

/// Runs until the brain stops.
pub async fn serve(context: &Context) -> Result<(), Failure> {
    loop {
        let turn = next_turn(context, |view| view.backup_turn().map(|turn| (turn.delay_ms, turn))).await?;
        let policy = &turn.policy;
        // This fails if an administrator has just ended the backups.
        if record(context, BackupChange::Begin).await.is_err() {
            continue;
        }
        let result = back_up(context, &turn).await.map_err(|problem| sentence(&problem));
        match &result {
            Ok(saved) => tracing::info!(to = policy.to, id = saved.id, bytes = saved.bytes, "backed up the cluster"),
            Err(error) => tracing::warn!(to = policy.to, error, "cannot back up the cluster"),
        }
        report(context, BackupChange::End(result)).await?;
    }
}

async fn back_up(context: &Context, turn: &BackupTurn) -> Result<Saved, Problem> {
    let policy = &turn.policy;
    let keys = Keys::stored(context).await?;
    let target = Target::parse(&policy.to).map_err(Problem::invalid)?;
    let restic = keys.open(&target).await?;
    // A new repository in an unmounted directory would put the backups on the disk that they should protect.
    restic.open().await.map_err(|error| match error.cause {
        Cause::NoRepository if target.directory().is_some() => {
            Problem::new(ErrorCode::NotFound, error.message).hint("mount the directory on every machine that allows it")
        }
        Cause::NoRepository => Problem::new(ErrorCode::NotFound, error.message)
            .hint("if its backups are lost for good, `rialto backups enable` creates a new one"),
        _ => error.into(),
    })?;
    let cluster = context.read(|view| view.cluster_id()).await.map_err(|_| Problem::going_down())?;
    let tags = if turn.is_requested { format!("{},{REQUESTED}", cluster.hex()) } else { cluster.hex() };
    let host = context.host.upgrade().ok_or_else(Problem::going_down)?;
    let (saved, missing) = host.store_cluster(&restic, &tags, keys.passphrase, policy.images).await?;
    let now = context.read(|view| view.cluster_time()).await.map_err(|_| Problem::going_down())?;
    let Verdict { checked, mut warning } = upkeep::check(&restic, &saved, turn.check, turn.is_requested, now).await?;
    if !missing.is_empty() {
        warning = Some(format!("it lacks {}, which no reachable machine has, so older backups stay", listed(missing)));
    }
    if !turn.is_requested && !policy.keep.is_empty() && warning.is_none() {
        warning = upkeep::prune(&restic, |backups| expired_of_cluster(cluster, backups, &policy.keep, now)).await;
    }
    let mut result = Saved::new(&saved.id, saved.bytes, warning.as_deref());
    result.checked = checked;
    Ok(result)
}
