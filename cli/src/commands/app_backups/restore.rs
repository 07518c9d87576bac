//! `rialto app restore` and `rialto app cancel`. The cluster does the work, so the command may lose its peer and follow the restore again.

use std::time::Duration;

use rialto_client::{Client, Error, Lines};
use rialto_protocol::model::snapshots::REPLACED_HOURS;
use rialto_protocol::wire::PROTOCOL_V6;
use rialto_recovery::api::{AppRestoreBody, CancelRestoreBody, RESTORE_VERDICT, RecoveryLine};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{follow, interrupted, place_of, refusal};
use crate::args::RestoreApp;
use crate::commands::change::{Awaited, Before, Subject};
use crate::commands::deadline::Deadline;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::prompt;

/// How long the command tries to reach a peer again, and the pause between its attempts.
const RECONNECT_TIME: Duration = Duration::from_secs(30);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

pub async fn restore(client: &Client, out: Output, asked: RestoreApp) -> Result<(), Failure> {
    let RestoreApp { app, from, revision, place, dry_run, yes, detach, background, follow: is_follow, timeout } = asked;
    let is_recorded = records_restores(client).await?;
    if !is_recorded && (background || is_follow) {
        return Err(too_old("follow a restore or run it in the background"));
    }

    let mut body = AppRestoreBody::default();
    body.from = Some(from);
    body.revision = revision;
    body.place = place_of(place);
    body.reports_id = is_recorded;
    if dry_run || !is_follow && prompt::is_interactive() && !yes {
        body.dry_run = true;
        let RecoveryLine::Planned { from } = follow(client.restore_app(&app, &body).await, true).await? else {
            return Err(interrupted("nothing was changed"));
        };
        if dry_run {
            return out.data(&json!({ "from": from }), String::new);
        }
        prompt::confirm(&format!("stop {app} and replace its data?"), yes)?;

        // A newer backup must not take the place of the confirmed one.
        body.from = Some(from);
        body.dry_run = false;
    }

    let lines = if is_follow { client.follow_restore(&app, None).await } else { client.restore_app(&app, &body).await };
    let mut progress = Progress { client, app: &app, is_recorded, id: None, shown: Vec::new() };
    let outcome = progress.follow(lines.map_err(refusal)?, background).await?;
    let id = progress.id;

    let Outcome::Restored { undo } = outcome else {
        report(format!("follow it with `rialto app restore {app} --follow`"));
        return out.data(&json!({ "change": id }), String::new);
    };
    report(format!("restored {app}"));
    if let Some(undo) = &undo {
        // A restore that the user follows may have ended long ago.
        let since = if is_follow { " from its end" } else { "" };
        report(format!("for {REPLACED_HOURS} hours{since}, `{}` undoes this", one_line(undo)));
    }
    out.data(&json!({ "undo": undo, "change": id }), String::new)?;
    if detach {
        return Ok(());
    }

    let wait = async |deadline: &Deadline| {
        let before = Before::read(client, &app).await;
        // An older peer records no restore.
        let subject = id.as_deref().map_or(Subject::Definition, Subject::Change);
        let awaited = Awaited { subject, names: std::slice::from_ref(&app), before: &before };
        awaited.wait(client, deadline).await.end
    };
    Deadline::enforce(timeout, wait).await
}

pub async fn cancel_restore(
    client: &Client,
    out: Output,
    app: &str,
    (force, yes): (bool, bool),
) -> Result<(), Failure> {
    if !records_restores(client).await? {
        return Err(too_old("cancel a restore"));
    }
    if force && prompt::is_interactive() {
        prompt::confirm(&format!("end the restore of {app}, although its volumes may not agree?"), yes)?;
    }

    let mut body = CancelRestoreBody::default();
    body.force = force;
    let RecoveryLine::Cancelled { outcome } = follow(client.cancel_restore(app, &body).await, true).await? else {
        return Err(interrupted(how_to_follow(app)));
    };
    report(format!("cancelled the restore of {app}: {}", one_line(&outcome)));
    out.data(&json!({ "outcome": outcome }), String::new)
}

/// An older peer performs a restore within the request, and refuses the field that asks for its ID.
async fn records_restores(client: &Client) -> Result<bool, Error> {
    Ok(client.version().await?["protocol"].as_u64() >= Some(PROTOCOL_V6.into()))
}

fn too_old(action: &str) -> Failure {
    Failure::new(Exit::Refused, format!("this peer's version cannot {action}"))
        .hint("ask a peer that is upgraded, or upgrade rialtod on this one")
}

fn how_to_follow(app: &str) -> String {
    format!("the cluster continues by itself; `rialto app restore {app} --follow` shows the result")
}

enum Outcome {
    /// The restore goes on in the background.
    Accepted,
    Restored {
        undo: Option<String>,
    },
}

/// What the command has seen of a restore.
struct Progress<'a> {
    client: &'a Client,
    app: &'a str,
    /// Whether the peer records restores, so that this one continues without the command.
    is_recorded: bool,
    /// `None` until the cluster has recorded the restore.
    id: Option<String>,
    /// The last notes. A new stream begins with some of them.
    shown: Vec<String>,
}

impl Progress<'_> {
    const SHOWN_MAX: usize = 32;

    async fn follow(&mut self, mut lines: Lines<RecoveryLine>, background: bool) -> Result<Outcome, Failure> {
        let mut repeated = Vec::new();
        let mut lost_at = None;
        loop {
            match lines.next().await {
                Ok(Some(RecoveryLine::Accepted { id })) => {
                    if self.id.replace(id.clone()).is_none() {
                        report(format!("change {}", one_line(&id)));
                    }
                    if background {
                        return Ok(Outcome::Accepted);
                    }
                }
                Ok(Some(RecoveryLine::Note(note))) if repeated.contains(&note) => {}
                Ok(Some(RecoveryLine::Note(note))) => {
                    report(one_line(&note));
                    self.shown.push(note);
                    self.shown.drain(..self.shown.len().saturating_sub(Self::SHOWN_MAX));
                    lost_at = None;
                }
                Ok(Some(RecoveryLine::Restored { undo })) => return Ok(Outcome::Restored { undo }),
                Ok(Some(RecoveryLine::Failed(body)))
                    if self.id.is_none() || body.place.as_deref() == Some(RESTORE_VERDICT) =>
                {
                    return Err(Error::Refused(body).into());
                }
                Ok(Some(RecoveryLine::Failed(_)) | None) | Err(_) => {
                    lines = self.reconnect(*lost_at.get_or_insert_with(Instant::now)).await?;
                    repeated.clone_from(&self.shown);
                }
                Ok(Some(_)) => {}
            }
        }
    }

    async fn reconnect(&self, lost_at: Instant) -> Result<Lines<RecoveryLine>, Failure> {
        let app = self.app;
        if !self.is_recorded {
            return Err(interrupted(format!("if {app} stays stopped, repeat the restore")));
        }
        let Some(id) = &self.id else {
            return Err(interrupted(format!("`rialto status` shows whether the restore of {app} has begun")));
        };

        while lost_at.elapsed() < RECONNECT_TIME {
            sleep(RECONNECT_PAUSE).await;
            if let Ok(lines) = self.client.follow_restore(app, Some(id)).await {
                return Ok(lines);
            }
        }
        Err(interrupted(how_to_follow(app)))
    }
}
