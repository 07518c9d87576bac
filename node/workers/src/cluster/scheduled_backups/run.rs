//! Takes the scheduled backups for which it is this machine's turn.

use std::path::Path;

use rialto_node_backups::restic::Target;
use rialto_node_runner::Failure;
use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::model::cluster_backup::{BackupChange, ClusterBackupPolicy, SECRET, Saved};

use super::{Keys, next_turn, record, report};
use crate::Context;
use crate::http::error::{Problem, sentence};

/// Runs until the brain stops.
pub async fn serve(context: &Context) -> Result<(), Failure> {
    loop {
        let policy = next_turn(context, |view| view.backup_turn().map(|turn| (turn.delay_ms, turn.policy))).await?;
        // This fails if an administrator has just ended the backups.
        if record(context, BackupChange::Begin).await.is_err() {
            continue;
        }
        let result = back_up(context, &policy).await.map_err(|problem| sentence(&problem));
        match &result {
            Ok(saved) => tracing::info!(to = policy.to, id = saved.id, bytes = saved.bytes, "backed up the cluster"),
            Err(error) => tracing::warn!(to = policy.to, error, "cannot back up the cluster"),
        }
        report(context, BackupChange::End(result)).await?;
    }
}

async fn back_up(context: &Context, policy: &ClusterBackupPolicy) -> Result<Saved, Problem> {
    let keys = context.secrets.read(SECRET.into()).await?.and_then(|json| serde_json::from_slice::<Keys>(&json).ok());
    let keys =
        keys.ok_or_else(|| Problem::invalid("the passphrase is missing").hint("run `rialto backups enable` again"))?;
    let target = Target::parse(&policy.to).map_err(Problem::invalid)?;
    let restic = keys.open(&target).await?;
    // A new repository in an unmounted directory would put the backups on the disk that they should protect.
    if let Some(dir) = target.of_cluster().directory()
        && tokio::fs::try_exists(Path::new(dir).join("config")).await.is_ok_and(|exists| !exists)
    {
        let problem = Problem::new(ErrorCode::NotFound, format!("there is no repository at {dir}"));
        return Err(problem.hint("mount the directory on every machine that allows it"));
    }
    restic.prepare().await?;
    let host = context.host.upgrade().ok_or_else(Problem::going_down)?;
    let (saved, missing) = host.store_cluster(&restic, keys.passphrase, policy.images).await?;
    let warning = if missing.is_empty() {
        // Each cluster has its own tag, so a restored one never displaces the backups of the lost one.
        restic.forget(&policy.keep, true).await.err().map(|error| format!("older backups were not removed: {error}"))
    } else {
        Some(format!("it lacks {}, which no reachable machine has, so older backups stay", listed(missing)))
    };
    Ok(Saved::new(&saved.id, saved.bytes, warning.as_deref()))
}
