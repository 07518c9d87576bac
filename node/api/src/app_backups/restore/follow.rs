//! Shows the progress and the end of a restore. It only reads the record, so any peer can do it, and at any time.

use std::sync::Arc;
use std::time::Duration;

use rialto_protocol::api::{ErrorCode, listed};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::restore::{Release, Restore, Withdrawal};
use rialto_recovery::api::{RESTORE_VERDICT, RecoveryLine};
use tokio::time::{Instant, sleep};

use super::LOOK_INTERVAL;
use crate::Shared;
use crate::app_backups::Audience;
use crate::app_backups::steps::conflict;
use crate::http::error::Problem;

/// How long a client waits for a stalled restore. That is enough for the restart of a peer.
const STALL_PATIENCE: Duration = Duration::from_secs(45);

pub(super) fn how_to_follow(api: &Shared, app: &str) -> String {
    format!("`{} app restore {app} --follow` shows its result", cli_for(api.namespace()))
}

/// Follows a restore, and fails unless it has restored and started the app.
pub(super) async fn restored(
    api: &Shared,
    app: &str,
    id: ChangeId,
    audience: &Audience,
) -> Result<RecoveryLine, Problem> {
    let restore = until_released(api, app, id, audience).await?;
    let failed = |code, reason: &str| Problem::new(code, format!("cannot restore {app}: {reason}")).at(RESTORE_VERDICT);

    // The volumes that the other restore has created may have taken the place of this one's.
    if let Some(rival) = &restore.rival {
        let text = format!("warning: {rival} restored {app} at the same time, so its volumes may not agree");
        audience.note(format!("{text}; restore it again")).await;
    }

    match &restore.release {
        _ if restore.is_in_conflict() && restore.is_aborted => {
            let reason = "some peers have gone back while others have finished it";
            Err(failed(ErrorCode::Conflict, reason).hint("the volumes may not agree, so restore it again"))
        }
        Some(Release::Started(_)) => Ok(RecoveryLine::Restored { undo: undo(api, app, &restore, audience).await }),
        Some(Release::NotStarted(error)) => {
            let undo = undo(api, app, &restore, audience).await.map(|undo| format!("; `{undo}` undoes this"));
            let hint = format!("{app} has the restored data, but stays stopped{}", undo.unwrap_or_default());
            Err(failed(ErrorCode::Conflict, error).hint(hint))
        }
        _ => {
            let reason = restore.end.as_ref().and_then(|end| end.reason.as_deref()).unwrap_or_default();
            let code = restore.withdrawal.as_ref().and_then(|Withdrawal { code, .. }| *code);
            Err(failed(code.unwrap_or(ErrorCode::Conflict), reason).hint(state_after(api, app, &restore)))
        }
    }
}

/// Follows a restore that a user has cancelled, and fails if that came too late.
pub(super) async fn cancellation(
    api: &Shared,
    app: &str,
    id: ChangeId,
    audience: &Audience,
) -> Result<RecoveryLine, Problem> {
    let restore = until_released(api, app, id, audience).await?;
    match restore.release {
        Some(Release::WentBack | Release::Forced(_)) => {
            Ok(RecoveryLine::Cancelled { outcome: state_after(api, app, &restore) })
        }
        _ => Err(conflict(format!("the restore of {app} had already replaced all volumes"))
            .at(RESTORE_VERDICT)
            .hint(how_to_follow(api, app))),
    }
}

/// Passes on the notes of a restore until it has let go of its app.
async fn until_released(api: &Shared, app: &str, id: ChangeId, audience: &Audience) -> Result<Arc<Restore>, Problem> {
    let mut shown = Default::default();
    let mut stalled_since = None;
    loop {
        let asked = app.to_string();
        let found = api.read(move |view| {
            let restore = view.restore_of(&asked).filter(|restore| restore.id == id)?;
            let wait = view.restore_wait(&asked, &restore);
            Some((restore, wait))
        });
        let Some((restore, wait)) = found.await? else {
            let problem = conflict(format!("another restore of {app} has taken the place of this one"));
            return Err(problem.at(RESTORE_VERDICT).hint(how_to_follow(api, app)));
        };

        for (_, note) in restore.notes.difference(&shown) {
            audience.note(note).await;
        }
        shown = restore.notes.clone();
        if !restore.holds_app() {
            return Ok(restore);
        }

        let text = format!("the restore of {app} {}", wait.text);
        match stalled_since {
            _ if !wait.is_stalled => stalled_since = None,
            None => {
                audience.note(format!("warning: {text}")).await;
                stalled_since = Some(Instant::now());
            }
            Some(since) if since.elapsed() > STALL_PATIENCE => {
                let cli = cli_for(api.namespace());
                let hint = format!(
                    "it continues when it can, and {app} stays stopped until then; another `{cli} app restore` takes its place, \
                     and `{cli} app cancel {app} --force` ends it"
                );
                return Err(Problem::new(ErrorCode::TimedOut, text).at(RESTORE_VERDICT).hint(hint));
            }
            Some(_) => {}
        }

        tokio::select! {
            () = sleep(LOOK_INTERVAL) => {}
            () = audience.left() => return Err(Problem::going_down()),
        }
    }
}

/// The state of an app whose restore has gone back, or was ended by force.
fn state_after(api: &Shared, app: &str, restore: &Restore) -> String {
    match (&restore.release, &restore.before) {
        (Some(Release::WentBack), Some(_)) => format!("{app} has the same data and revision as before"),
        (Some(Release::WentBack), None) => format!("{app} was not started"),
        _ => format!("{}; `{} start {app}` starts {app} as it is", restore.data(), cli_for(api.namespace())),
    }
}

/// The command that undoes a restore. If none can give all volumes their earlier data, this says so instead.
async fn undo(api: &Shared, app: &str, restore: &Restore, audience: &Audience) -> Option<String> {
    let cli = cli_for(api.namespace());
    let revision = restore.before.as_ref().and_then(|before| before.revision.as_ref());
    let revision = revision.filter(|_| restore.source.changes_revision());

    match restore.undo_snapshots() {
        Ok(snapshots) if snapshots.is_empty() => revision.map(|id| format!("{cli} rollback {app} --revision {id}")),
        Ok(snapshots) => {
            let revision = revision.map(|id| format!(" --revision {id}")).unwrap_or_default();
            Some(format!("{cli} app restore {app} --from {}{revision}", snapshots.join(",")))
        }
        // Nothing was replaced.
        Err(_) if restore.volumes.iter().all(|volume| volume.former.is_none()) => None,
        Err(lacking) => {
            let lacking = listed(lacking.into_iter().map(String::from));
            audience
                .note(format!(
                    "warning: this restore has no undo, because no snapshot has the earlier data of {lacking}"
                ))
                .await;
            for volume in &restore.volumes {
                let Some(kept) = &volume.kept else { continue };
                audience.note(format!("the earlier data of volume {} is in snapshot {kept}", volume.name)).await;
            }
            None
        }
    }
}
