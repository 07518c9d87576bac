//! `rialto job fetch` and `rialto job discard`: downloads or deletes the output directories of a run.
//!
//! `destination` guards the local directory, and `unpack` extracts an archive.

mod destination;
mod unpack;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use futures::stream::{self, StreamExt};
use rialto_client::{Client, Error};
use rialto_operations::outputs::{StoredOutput, TaskOutput};
use rialto_protocol::api::listed;
use serde::Serialize;
use tokio::sync::mpsc;

use super::cp::ChunkReader;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::human;
use crate::output::{Output, one_line, report, report_unanswered};
use destination::{Destination, default_parent, fetched_before, remove_abandoned};

/// The number of outputs that are downloaded at once.
const DOWNLOADS_MAX: usize = 4;
/// The number of chunks that are buffered between a download and the thread that extracts it.
const CHUNKS_MAX: usize = 8;
/// Why the output of a failed or cancelled task is left out. A script must not take it for a result.
const UNSUCCESSFUL: &str = "the task did not succeed; --partial fetches what it has written";

/// What became of one task's output.
#[derive(Serialize)]
struct Fetched {
    task: String,
    machine: Option<String>,
    succeeded: bool,
    /// The local directory, if it holds the output now.
    path: Option<String>,
    error: Option<String>,
}

pub async fn fetch(
    client: &Client,
    out: Output,
    name: &str,
    dir: Option<PathBuf>,
    partial: bool,
) -> Result<Exit, Failure> {
    let outputs = client.outputs(name).await.map_err(of_older_peer)?.data;
    report_unanswered(&outputs.unanswered);
    let path = outputs.tasks.iter().find_map(|task| task.output.as_ref()).map_or("", |output| output.path.as_str());
    let parent = dir.unwrap_or_else(|| default_parent(path));
    remove_abandoned(&parent);

    // One missing output does not keep the others from being fetched.
    let downloads = stream::iter(&outputs.tasks).map(|task| fetch_task(client, task, &parent, partial));
    let all: Vec<Fetched> = downloads.buffered(DOWNLOADS_MAX).collect().await;

    // A thousand tasks may have the same cause.
    let mut causes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut failed = Vec::new();
    let mut missing = 0_u64;
    for fetched in &all {
        match &fetched.error {
            Some(error) => {
                causes.entry(error.as_str()).or_default().push(fetched.task.clone());
                missing += 1;
            }
            None if !fetched.succeeded => failed.push(fetched.task.clone()),
            None => {}
        }
    }
    for (cause, tasks) in causes {
        report(one_line(&format!("rialto: cannot fetch {}: {cause}", listed(tasks))));
    }
    if outputs.may_be_outdated {
        let machines = listed(outputs.unanswered.iter().cloned());
        report(one_line(&format!(
            "rialto: a later run of {name} may be on a machine that does not answer: {machines}"
        )));
    }
    if !failed.is_empty() {
        report(one_line(&format!("warning: these outputs are of tasks that did not succeed: {}", listed(failed))));
    }

    let total = all.len() as u64;
    report(one_line(&format!(
        "fetched {} of {} to {}",
        total - missing,
        human::count(total, "output"),
        parent.display()
    )));
    out.data(&all, String::new)?;
    Ok(if missing == 0 && !outputs.may_be_outdated { Exit::Done } else { Exit::Failed })
}

pub async fn discard(client: &Client, out: Output, name: &str) -> Result<Exit, Failure> {
    let discarded = client.discard_outputs(name).await.map_err(of_older_peer)?.data;
    if discarded.deleted == 0 && discarded.in_use == 0 && discarded.unanswered.is_empty() {
        return Err(Failure::new(Exit::NotFound, format!("{name} has no outputs")));
    }

    report(format!("deleted {}", human::count(discarded.deleted, "output")));
    if discarded.in_use > 0 {
        report(format!("rialto: kept {} of running tasks", human::count(discarded.in_use, "output")));
    }
    report_unanswered(&discarded.unanswered);
    out.data(&discarded, String::new)?;
    Ok(if discarded.in_use == 0 && discarded.unanswered.is_empty() { Exit::Done } else { Exit::Failed })
}

fn of_older_peer(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version keeps no outputs", "upgrade the cluster")
}

async fn fetch_task(client: &Client, task: &TaskOutput, parent: &Path, partial: bool) -> Fetched {
    let result = match &task.output {
        Some(_) if !task.succeeded && !partial => Err(UNSUCCESSFUL.to_string()),
        Some(output) => {
            download(client, task, output, parent).await.map_err(|error| format!("from {}: {error}", output.machine))
        }
        // A pool may delete a machine as soon as its outputs are fetched.
        None => {
            let earlier = task.success_id.as_deref().and_then(|id| fetched_before(parent, &task.index, id));
            earlier.ok_or_else(|| task.error.clone().unwrap_or_else(|| "it has no output".into()))
        }
    };
    Fetched {
        task: task.task.clone(),
        machine: task.output.as_ref().map(|output| output.machine.clone()),
        succeeded: task.succeeded || task.success_id.is_some(),
        path: result.as_ref().ok().map(|dir| dir.display().to_string()),
        error: result.err(),
    }
}

/// Brings an output to its directory below `parent`, unless it is there already. Returns that directory.
async fn download(client: &Client, task: &TaskOutput, output: &StoredOutput, parent: &Path) -> io::Result<PathBuf> {
    // Another run with the same name must not replace these results, which may be the last copy.
    let owner = format!("{}#{}#{}", task.task, output.generation, output.revision);
    let destination = Destination::new(parent, &task.index, &owner, &output.claim)?;
    if destination.is_current()? {
        return Ok(destination.dir);
    }

    // An output counts as fetched once its machine has sent it, so find an unwritable directory first.
    let (_scratch, new) = destination.prepare()?;
    let mut archive = client.download_output(output).await.map_err(io::Error::other)?;
    let (send, chunks) = mpsc::channel::<Vec<u8>>(CHUNKS_MAX);
    let to = new.clone();
    let unpacking = tokio::task::spawn_blocking(move || unpack::unpack(ChunkReader::new(chunks), &to));

    let received = loop {
        let chunk = match archive.next().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break Ok(()),
            Err(error) => break Err(io::Error::other(error)),
        };
        // The channel closes only after an error of the extraction, which is reported below.
        if send.send(chunk.to_vec()).await.is_err() {
            break Ok(());
        }
    };
    drop(send);
    let unpacked = unpacking.await.map_err(io::Error::other)?;
    received.and(unpacked)?;

    destination.commit(&new, task.success_id.as_deref())?;
    Ok(destination.dir)
}
