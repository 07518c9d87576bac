//! `rialto snapshot` and `rialto volume restore --from`.

use std::time::{Duration, Instant};

use rialto_client::{Client, Error, Lines};
use rialto_protocol::api::{RestoreBody, SnapshotRow, SnapshotSummary, TransferLine};

use super::deploy::paths::progress_bar;
use crate::args::Snapshot;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{human, table};

/// The interval between progress messages where no bar can be shown.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// How long the connected peer may take to learn of a change, and the interval between lookups.
const SPREAD_TIME: Duration = Duration::from_secs(10);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

pub async fn snapshot(client: &Client, out: Output, command: Snapshot) -> Result<(), Failure> {
    match command {
        Snapshot::Create { volume } => take(client, out, &volume).await,
        Snapshot::Ls { volume } => list(client, out, &volume).await,
        Snapshot::Rm { volume, ids } => delete(client, out, &volume, &ids).await,
    }
}

pub async fn take(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let Some(TransferLine::Snapshot(row)) = follow(client.take_snapshot(name).await?, name).await? else {
        return Err(interrupted("`rialto snapshot ls` shows whether it was taken"));
    };
    wait_until(client, name, &row.id, true).await;
    report(format!("took a snapshot of volume {} on {}", row.volume, row.machine));
    out.data(&row, || format!("{}\n", row.id))
}

pub async fn delete(client: &Client, out: Output, name: &str, ids: &[String]) -> Result<(), Failure> {
    let mut deleted = Vec::new();
    for id in ids {
        let row = client.delete_snapshot(name, id).await?.data;
        wait_until(client, name, id, false).await;
        report(format!("deleted snapshot {id} of volume {}", row.volume));
        deleted.push(row);
    }
    out.data(&deleted, String::new)
}

pub async fn list(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let listed = client.snapshots(name).await?;
    let rows = listed.data.snapshots;
    if rows.is_empty() {
        report(format!("volume {name} has no snapshots; take one with `rialto snapshot create {name}`"));
        return out.data(&rows, String::new);
    }
    let cells = |row: &SnapshotRow| {
        let age = human::age(&row.taken_at, listed.as_of).unwrap_or_default();
        let note = if row.is_given_up { "of a released volume" } else { "" };
        let (taken, size) = (human::time(&row.taken_at), human::bytes(row.bytes));
        vec![row.id.clone(), taken, age, row.origin.clone(), size, row.machine.clone(), note.into()]
    };
    let header = ["ID", "TAKEN", "AGE", "ORIGIN", "SPACE", "MACHINE", "NOTE"];
    out.data(&rows, || table::table(&header, &["NOTE"], &rows.iter().map(cells).collect::<Vec<_>>()))
}

pub async fn restore(client: &Client, name: &str, body: &RestoreBody) -> Result<(), Failure> {
    const ATOMIC: &str = "the volume changes only once all data has arrived";
    let last = follow(client.restore_from(name, body).await?, name).await.map_err(|failure| Failure {
        message: format!("cannot restore volume {name}: {}", failure.message),
        ..failure
    })?;
    let Some(TransferLine::Restored { machine }) = last else { return Err(interrupted(ATOMIC)) };
    super::volume_restore::wait_until_listed(client, name, &machine).await;
    report(format!("restored volume {name} on {machine}"));
    Ok(())
}

/// A volume's cell in `volume ls`.
pub fn summary(snapshots: &SnapshotSummary) -> String {
    let failed = if snapshots.failure.is_some() { ", last failed" } else { "" };
    format!("{} ({}){failed}", snapshots.count, human::bytes(snapshots.bytes))
}

fn interrupted(hint: &str) -> Failure {
    Failure::new(Exit::Failed, "lost the connection to the volume's machine").hint(hint)
}

/// Shows the notes and the progress of a stream. Returns its last line, or `None` if it ends without one.
async fn follow(mut lines: Lines<TransferLine>, name: &str) -> Result<Option<TransferLine>, Failure> {
    let (bar, mut reported) = (progress_bar(name, 0), Instant::now());
    let last = loop {
        match lines.next().await {
            Ok(Some(TransferLine::Note(note))) => bar.suspend(|| report(one_line(&note))),
            Ok(Some(TransferLine::Progress { done, total })) => {
                bar.set_length(total);
                bar.set_position(done);
                if bar.is_hidden() && reported.elapsed() >= REPORT_INTERVAL {
                    report(format!("copied {} of about {}", human::bytes(done), human::bytes(total)));
                    reported = Instant::now();
                }
            }
            Ok(Some(TransferLine::Failed(body))) => break Err(Error::Refused(body)),
            last => break last,
        }
    };
    bar.finish_and_clear();
    Ok(last?)
}

/// Lets the connected peer learn that a snapshot exists or is gone, so that the next command agrees.
async fn wait_until(client: &Client, name: &str, id: &str, is_listed: bool) {
    let began = Instant::now();
    while began.elapsed() < SPREAD_TIME {
        match client.snapshots(name).await {
            Ok(listed) if listed.data.snapshots.iter().any(|row| row.id == id) != is_listed => {
                tokio::time::sleep(LOOKUP_INTERVAL).await;
            }
            _ => return,
        }
    }
}
