//! Takes, lists and reads the backups of a volume in its restic repository.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use rialto_client::{Client, Error, Lines};
use rialto_protocol::api::{VolumeBackupLine, VolumeBackupRow, VolumeBackupStatus};

use super::cp::receive;
use crate::exit::{Exit, Failure};
use crate::live_view::LiveView;
use crate::output::{Output, one_line, report};
use crate::{human, table};

/// The time between two lines about one step.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Takes a backup, and shows its progress.
pub async fn back_up(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let mut view = io::stderr().is_terminal().then(LiveView::default);
    let last = follow(client.back_up_volume(name).await?, &mut view).await;
    view.iter_mut().for_each(|view| view.draw(&[]));
    match last? {
        Some(VolumeBackupLine::Failed(body)) => Err(Error::Refused(body).into()),
        Some(VolumeBackupLine::Saved { id, repository, bytes, added_bytes, warning }) => {
            let (size, added) = (human::bytes(bytes), human::bytes(added_bytes));
            report(format!("backed up volume {name} to {repository} as {id}: {size}, of which {added} are new"));
            warning.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
            let saved = serde_json::json!({
                "id": id, "repository": repository, "bytes": bytes, "added_bytes": added_bytes, "warning": warning,
            });
            out.data(&saved, || format!("{id}\n"))
        }
        _ => Err(Failure::new(Exit::Failed, "lost the connection to the volume's machine")
            .hint("`rialto status` shows how the backup ended")),
    }
}

/// Shows the progress. Without a terminal, it prints a line for each step and then one at intervals. Returns the last line.
async fn follow(
    mut lines: Lines<VolumeBackupLine>,
    view: &mut Option<LiveView>,
) -> Result<Option<VolumeBackupLine>, Failure> {
    let (mut shown, mut printed) = (String::new(), Instant::now());
    loop {
        let (step, bytes, total_bytes) = match lines.next().await? {
            Some(VolumeBackupLine::Progress { step, bytes, total_bytes }) => (one_line(&step), bytes, total_bytes),
            last => return Ok(last),
        };
        match view {
            Some(view) => view.draw(&[progress(&step, bytes, total_bytes)]),
            None if step != shown || printed.elapsed() > LINE_INTERVAL => {
                report(progress(&step, bytes, total_bytes));
                printed = Instant::now();
            }
            None => {}
        }
        shown = step;
    }
}

fn progress(step: &str, bytes: u64, total_bytes: u64) -> String {
    match (bytes, total_bytes) {
        (0, 0) => step.into(),
        (_, 0) => format!("{step}: {}", human::bytes(bytes)),
        _ => format!("{step}: {} of {}", human::bytes(bytes), human::bytes(total_bytes.max(bytes))),
    }
}

pub async fn list(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let answer = client.volume_backups(name).await?;
    let (repository, backups) = (&answer.data.repository, &answer.data.backups);
    if let Some(warning) = &answer.data.warning {
        report(format!("warning: {}", one_line(warning)));
    }
    if backups.is_empty() {
        report(format!("no backups in {repository} yet; take one with `rialto backups create --volume {name}`"));
        return out.data(backups, String::new);
    }
    report(format!("repository {repository}"));
    let newest = backups.iter().rfind(|backup| !backup.of_other_cluster).and_then(|backup| backup.volume_id.as_ref());
    let row = |backup: &VolumeBackupRow| {
        vec![
            backup.id.clone(),
            human::time(&backup.taken_at),
            human::age(&backup.taken_at, answer.as_of).unwrap_or_default(),
            if backup.dump { "dump" } else { "files" }.into(),
            backup.bytes.map(human::bytes).unwrap_or_default(),
            match backup {
                _ if backup.of_other_cluster => "of another cluster",
                _ if backup.volume_id.as_ref() != newest => "of an earlier volume",
                _ if backup.requested => "requested",
                _ => "",
            }
            .into(),
        ]
    };
    let header = ["ID", "TAKEN", "AGE", "CONTENT", "SIZE", "NOTE"];
    out.data(backups, || table::table(&header, &["NOTE"], &backups.iter().map(row).collect::<Vec<_>>()))
}

/// Writes a stored dump to stdout.
pub async fn dump(client: &Client, name: &str, id: &str) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write a dump to a terminal; redirect stdout"));
    }
    let (mut reader, _writer) = client.volume_dump_session(name, id).await?;
    // A closed pipe is a failure too, because the dump is then incomplete.
    let unwritable = |error: io::Error| io::Error::other(format!("cannot write the dump to stdout: {error}"));
    receive(&mut reader, |bytes| std::future::ready(io::stdout().write_all(&bytes).map_err(unwritable))).await?;
    Ok(io::stdout().flush().map_err(unwritable)?)
}

/// The age and the state of a volume's backup, such as `3h old (failed)`.
pub fn summary(backup: &VolumeBackupStatus) -> String {
    let age = backup.age_ms.map_or("none yet".into(), |ms| format!("{} old", human::seconds(ms / 1_000)));
    let states = [
        (backup.running, "running"),
        (backup.failed, "failed"),
        (backup.overdue, "overdue"),
        (backup.outdated, "outdated"),
    ];
    let states: Vec<&str> = states.into_iter().filter(|(applies, _)| *applies).map(|(_, state)| state).collect();
    if states.is_empty() { age } else { format!("{age} ({})", states.join(", ")) }
}

/// Orders backups by how much they need attention, the worst first.
pub fn worst_first(backups: &[VolumeBackupStatus]) -> Vec<&VolumeBackupStatus> {
    let mut sorted: Vec<_> = backups.iter().collect();
    sorted.sort_by_key(|backup| (!backup.failed, !backup.overdue, backup.age_ms.is_some()));
    sorted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_without_a_backup_comes_after_the_failures_and_before_the_others() {
        let mut backups = vec![VolumeBackupStatus::default(); 3];
        backups[0].age_ms = Some(0);
        backups[2].age_ms = Some(0);
        backups[2].failed = true;
        assert_eq!(worst_first(&backups), [&backups[2], &backups[1], &backups[0]]);
    }

    #[test]
    fn a_summary_has_the_age_and_each_problem() {
        let mut backup = VolumeBackupStatus::default();
        assert_eq!(summary(&backup), "none yet");
        (backup.age_ms, backup.failed, backup.overdue) = (Some(3 * 3_600_000), true, true);
        assert_eq!(summary(&backup), "3h old (failed, overdue)");
    }
}
