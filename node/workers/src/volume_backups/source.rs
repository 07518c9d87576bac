//! Takes the snapshots that backups read.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_backups::snapshots::{OpenSnapshot, Progress as Copied, Snapshots};
use rialto_node_task::backup_source;
use rialto_node_task::transfer::on_thread;
use rialto_node_task::volumes::VolumeStore;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::model::Volume;
use tokio::time::{Instant, sleep};

use super::job::{Progress, step};
use crate::Scoped;
use crate::http::error::Problem;

/// How often the progress of a snapshot is read.
const POLL: Duration = Duration::from_millis(250);
/// How long a snapshot may go without progress, as that of a blocked mirror does.
const STALL_MAX: Duration = Duration::from_secs(3_600);

/// The directory with a volume's files, and the snapshot that holds them. An unused volume needs none.
pub struct Source {
    pub data: PathBuf,
    pub snapshot: Option<OpenSnapshot>,
}

pub async fn take_one(scoped: &Scoped, volume: &Volume, progress: &Progress) -> Result<Source, Problem> {
    let mut taken = take(scoped, std::slice::from_ref(volume), progress).await?;
    taken.pop().ok_or_else(|| failed(io::Error::other("none was taken")))
}

/// Returns the files of each volume, all from one moment.
pub async fn take(scoped: &Scoped, volumes: &[Volume], progress: &Progress) -> Result<Vec<Source>, Problem> {
    let unsupported = || Problem::new(ErrorCode::NotSupported, "this peer cannot take snapshots");
    let snapshots = scoped.snapshots.as_ref().ok_or_else(unsupported)?;

    // A restore may have begun while the repository was opened.
    let names: Vec<String> = volumes.iter().map(|volume| volume.name.clone()).collect();
    if let Some(reason) = scoped.read(move |view| names.iter().find_map(|name| view.volume_hold(name))).await? {
        return Err(Problem::new(ErrorCode::Conflict, reason));
    }

    let mut empties = Vec::new();
    for volume in volumes {
        empties.push(empty_if_unused(scoped, snapshots, volume).await.map_err(failed)?);
    }
    let used = volumes.iter().zip(&empties).filter(|(_, empty)| empty.is_none());
    let used: Vec<Volume> = used.map(|(volume, _)| volume.clone()).collect();
    let mut taken = watch(snapshots, &used, progress).await.map_err(failed)?.into_iter();
    let source = |empty: Option<PathBuf>| match empty {
        Some(data) => Some(Source { data, snapshot: None }),
        None => taken.next().map(|snapshot| Source { data: snapshot.data(), snapshot: Some(snapshot) }),
    };
    Ok(empties.into_iter().map_while(source).collect())
}

async fn empty_if_unused(scoped: &Scoped, snapshots: &Snapshots, volume: &Volume) -> io::Result<Option<PathBuf>> {
    let snapshots = snapshots.clone();
    let data = scoped.data.clone();
    let id = volume.id;
    on_thread(move || match snapshots.is_unused(id) && !VolumeStore::open(&data)?.is_missing(id) {
        true => backup_source::empty(&data).map(Some),
        false => Ok(None),
    })
    .await
}

/// Takes the snapshots, and reports their progress.
async fn watch(snapshots: &Snapshots, volumes: &[Volume], progress: &Progress) -> io::Result<Vec<OpenSnapshot>> {
    let copied = Arc::new(Copied::default());
    let mut taking = std::pin::pin!(snapshots.take_together(volumes, copied.clone()));
    let mut advanced = (0, Instant::now());
    loop {
        let (bytes, total_bytes) = copied.read();
        if bytes != advanced.0 {
            advanced = (bytes, Instant::now());
        } else if advanced.1.elapsed() > STALL_MAX {
            return Err(io::Error::other("it has made no progress for an hour; see `rialto volume ls`"));
        }
        progress.send_replace(step("taking a snapshot", bytes, total_bytes));
        tokio::select! {
            taken = &mut taking => return taken,
            () = sleep(POLL) => {}
        }
    }
}

fn failed(error: io::Error) -> Problem {
    Problem::new(ErrorCode::Conflict, format!("cannot take a snapshot: {error}"))
}
