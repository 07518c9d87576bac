//! The backups of a whole app and `rialto app drill`. `restore` has `rialto app restore`.

mod first_backups;
mod restore;

use rialto_client::{Client, Error, Lines};
use rialto_protocol::api::{DrillStatus, listed};
use rialto_recovery::api::{AppBackupRow, BackupPlace, DrillBody, RecoveryLine, VOLUMES};
use serde_json::json;

use super::history;
use crate::args::{self, Drill, Format};
use crate::exit::{Exit, Failure, is_unknown_route};
use crate::output::{Output, one_line, pass, printable, report};
use crate::{human, table};
pub use restore::{cancel_restore, restore};

pub async fn back_up(client: &Client, out: Output, app: &str) -> Result<(), Failure> {
    let hint = format!("`rialto backups ls --app {app}` shows whether the backup was stored");
    let RecoveryLine::Saved { id, repository } = follow(client.back_up_app(app).await, true).await? else {
        return Err(interrupted(hint));
    };
    report(one_line(&format!("backed up {app} to {repository} as {id}")));
    out.data(&json!({ "id": id, "repository": repository }), || format!("{}\n", one_line(&id)))
}

pub async fn list(client: &Client, out: Output, app: &str, place: args::BackupPlace) -> Result<(), Failure> {
    let answer = client.app_backups(app, &place_of(place)).await.map_err(refusal)?;
    answer.data.warnings.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
    let repository = one_line(&answer.data.repository);
    let backups = &answer.data.backups;
    if backups.is_empty() {
        report(format!("no backups in {repository} yet; take one with `rialto backups create --app {app}`"));
        return out.data(backups, String::new);
    }
    report(format!("repository {repository}"));
    let row = |backup: &AppBackupRow| {
        let note = match backup {
            _ if !backup.missing.is_empty() => format!("cannot be restored: lacks {}", listed(backup.missing.clone())),
            _ if backup.of_other_cluster => "of another cluster".into(),
            _ => String::new(),
        };
        let age = human::age(&backup.taken_at, answer.as_of).unwrap_or_default();
        let revision = history::short(&backup.revision).into();
        vec![backup.id.clone(), human::time(&backup.taken_at), age, revision, backup.volumes.join(", "), note]
    };
    let header = ["ID", "TAKEN", "AGE", "REVISION", "VOLUMES", "NOTE"];
    out.data(backups, || table::table(&header, &["NOTE"], &backups.iter().map(row).collect::<Vec<_>>()))
}

pub async fn drill(client: &Client, out: Output, drill: Drill) -> Result<(), Failure> {
    let (app, service) = drill.target.split_once('.').map_or((&*drill.target, None), |(app, one)| (app, Some(one)));
    if drill.from == VOLUMES {
        first_backups::wait(client, app).await;
    }

    let mut body = DrillBody::default();
    body.from = Some(drill.from);
    body.service = service.map(String::from);
    body.command = drill.command;
    body.timeout_ms = drill.timeout.map(|timeout| u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
    let RecoveryLine::Passed { took_ms } = follow(client.drill(app, &body).await, out.format != Format::Json).await?
    else {
        return Err(interrupted("the cluster removes the copy by itself"));
    };
    report(format!("the drill of {app} passed: it was restored and healthy in {}", took(took_ms)));
    out.data(&json!({ "app": app, "took_ms": took_ms }), String::new)
}

/// The time and the duration of an app's last drill that passed, and the state of its drills.
pub fn summary(drill: &DrillStatus) -> String {
    let last = match drill.restored_at.as_deref().zip(drill.took_ms) {
        Some((at, took_ms)) => format!("restored at {}, in {}", human::time(at), took(took_ms)),
        None => "not restored yet".into(),
    };
    match drill {
        DrillStatus { running_on: Some(machine), .. } => format!("{last} (running on {machine})"),
        DrillStatus { cancelled: true, error: None, .. } => format!("{last} (the latest drill was cancelled)"),
        DrillStatus { error: Some(_), .. } => format!("{last} (the latest drill failed)"),
        DrillStatus { next_at: None, age_ms: None, .. } => format!("{last} (waits for the backups of its volumes)"),
        _ => last,
    }
}

fn took(ms: u64) -> String {
    human::seconds(ms.div_ceil(1_000))
}

fn place_of(args::BackupPlace { target, secret }: args::BackupPlace) -> BackupPlace {
    let mut place = BackupPlace::default();
    place.target = target;
    place.secret = secret;
    place
}

/// Shows the notes and the output of a stream. Returns its last line, which is a note if the stream breaks off.
async fn follow(lines: Result<Lines<RecoveryLine>, Error>, has_stdout: bool) -> Result<RecoveryLine, Failure> {
    let mut lines = lines.map_err(refusal)?;
    loop {
        match lines.next().await {
            Ok(Some(RecoveryLine::Note(note))) => report(one_line(&note)),
            Ok(Some(RecoveryLine::Output(text))) => {
                pass(if has_stdout { "stdout" } else { "stderr" }, printable(&text).as_bytes())?;
            }
            Ok(Some(RecoveryLine::Failed(body))) => return Err(Error::Refused(body).into()),
            Ok(Some(last)) => return Ok(last),
            Ok(None) | Err(_) => return Ok(RecoveryLine::Note(String::new())),
        }
    }
}

fn interrupted(hint: impl Into<String>) -> Failure {
    Failure::new(Exit::Failed, "lost the connection to the peer").hint(hint)
}

fn refusal(error: Error) -> Failure {
    if is_unknown_route(&error) {
        let failure = Failure::new(Exit::Refused, "this peer's version cannot back up or restore a whole app");
        return failure.hint("upgrade rialtod on all machines");
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_says_when_the_app_was_restored_and_how_long_that_took() {
        let mut drill = DrillStatus::default();
        assert_eq!(summary(&drill), "not restored yet (waits for the backups of its volumes)");
        (drill.age_ms, drill.took_ms) = (Some(3 * 3_600_000), Some(40_200));
        drill.restored_at = Some("2026-01-01T00:00:00.250Z".into());
        assert_eq!(summary(&drill), "restored at 2026-01-01T00:00:00Z, in 41s");
        drill.error = Some("damaged".into());
        assert_eq!(summary(&drill), "restored at 2026-01-01T00:00:00Z, in 41s (the latest drill failed)");
    }
}
