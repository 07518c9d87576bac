//! What follows a backup of a volume or of the cluster: a check of the repository, and the deletion of old backups.

use std::time::Duration;

use rialto_node_backups::restic::{Backup, Cause, Error, Restic, Saved};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::backup_record::Checked;
use rialto_protocol::steward::repository::{Check, Listed};
use tokio::time::timeout;

use crate::http::error::Problem;

/// How long a check or a deletion may take. restic reports its status even while it hangs.
const STEP_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);

/// What is known of a repository in which no damage was found.
pub struct Verdict {
    pub checked: Checked,
    /// Why the check could not finish.
    pub warning: Option<String>,
}

/// Checks the repository if that is due. Damage is an error, because the new backup may refer to the damaged data.
pub async fn check(
    restic: &Restic,
    saved: &Saved,
    check: Check,
    is_requested: bool,
    now: u64,
) -> Result<Verdict, Problem> {
    let Some((part, parts)) = check.part(saved.bytes, is_requested) else {
        return Ok(Verdict { checked: check.last(), warning: None });
    };
    match in_time(restic.check(part, parts)).await {
        Ok(()) => Ok(Verdict { checked: check.last().next(now), warning: None }),
        Err(error) if error.cause == Cause::Damaged => {
            Err(Problem::new(ErrorCode::Conflict, format!("backup {} may not restore, because {error}", saved.id)))
        }
        Err(error) => {
            let warning = format!("the backup is stored, but its repository was not checked: {error}");
            Ok(Verdict { checked: check.last(), warning: Some(warning) })
        }
    }
}

/// Deletes the backups at the positions that `expired` selects. Returns why they remain, if they do.
pub async fn prune(restic: &Restic, expired: impl FnOnce(&[Listed<'_>]) -> Vec<usize>) -> Option<String> {
    let pruning = async {
        let backups = restic.inventory().await?.backups;
        let doomed: Vec<&Backup> = expired(&listed(&backups)).into_iter().map(|at| &backups[at]).collect();
        restic.delete(&doomed).await
    };
    let error = in_time(pruning).await.err()?;
    Some(format!("the backup is stored, but the old ones remain: {error}"))
}

/// The backups as the decisions of `protocol` take them.
pub fn listed(backups: &[Backup]) -> Vec<Listed<'_>> {
    backups.iter().map(|backup| Listed::new(backup.at, &backup.tags)).collect()
}

async fn in_time(step: impl Future<Output = Result<(), Error>>) -> Result<(), Error> {
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(|_| Err(Error::other("restic took more than 12 hours")))
}
