//! Takes one backup of a volume of this machine, and records its start and its outcome in the ledger.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use rialto_node_backups::restic::{Cause, Restic, Saved, Target};
use rialto_node_base::pool::Pool;
use rialto_protocol::api::{ErrorCode, VolumeBackupLine};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::backup_record::{BackupEvent, StoredBackup};
use rialto_protocol::model::backup_task::BackupTask;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::steward::repository::{FIRST, REQUESTED};
use rialto_protocol::view::BackupJob;
use tokio::sync::{Mutex as Turn, Notify, watch};
use tokio::time::{Instant, timeout};

use super::source::{self, Source};
use super::task::{Data, Plan, credentials};
use super::upkeep::Verdict;
use super::{dump, upkeep};
use crate::Scoped;
use crate::http::error::{Problem, sentence};

/// How long a record may take to become durable.
const RECORD_TIMEOUT: Duration = Duration::from_secs(60);

/// The first step of a backup.
pub const OPENING: &str = "opening the repository";

/// The latest line about a running backup.
pub type Progress = watch::Sender<VolumeBackupLine>;

/// A requested backup that has succeeded. It is kept only while other requests wait for its volume.
pub(super) struct Requested {
    began: Instant,
    saved: VolumeBackupLine,
}

/// The backups that run on this machine.
pub struct Jobs {
    /// By stored name. A volume has one backup at a time.
    turns: Mutex<BTreeMap<String, Weak<Turn<Option<Requested>>>>>,
    /// These also bound the work of all namespaces together.
    pub(super) writers: Pool,
    pub(super) readers: Pool,
    /// Notified when a requested backup has ended its turn.
    pub(super) ended: Arc<Notify>,
}

impl Default for Jobs {
    fn default() -> Self {
        let writers = Pool::new(SystemKind::BackupWriter.tasks_max());
        let readers = Pool::new(SystemKind::BackupReader.tasks_max());
        Self { turns: Mutex::default(), writers, readers, ended: Arc::default() }
    }
}

impl Jobs {
    pub(super) fn turn_of(&self, stored: &str) -> Arc<Turn<Option<Requested>>> {
        let mut turns = self.turns.lock().unwrap_or_else(PoisonError::into_inner);
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(stored).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(stored.into(), Arc::downgrade(&turn));
        turn
    }
}

pub fn step(step: &str, bytes: u64, total_bytes: u64) -> VolumeBackupLine {
    VolumeBackupLine::Progress { step: step.into(), bytes, total_bytes }
}

/// Reads the current settings of a volume of this machine.
pub async fn find(scoped: &Scoped, stored: &str) -> Result<BackupJob, Problem> {
    let name = stored.to_string();
    let found = scoped.read(move |view| view.backup_job(&name)).await?;
    found.map_err(|why| {
        Problem::new(ErrorCode::Conflict, format!("cannot back up volume {}: {why}", unqualify(stored).1))
    })
}

/// Takes a backup that a user has asked for. A running one has older data than the request, so it waits for that. All
/// requests that have waited share the next backup.
pub async fn run_requested(scoped: &Scoped, stored: &str, progress: &Progress) -> Result<VolumeBackupLine, Problem> {
    let asked_at = Instant::now();
    let mut admitted = std::pin::pin!(async {
        (scoped.backups.turn_of(stored).lock_owned().await, scoped.backups.writers.take(scoped.namespace()).await)
    });
    let (mut turn, _permit) = match timeout(Duration::ZERO, &mut admitted).await {
        Ok(admission) => admission,
        Err(_) => {
            progress.send_replace(step("waiting for other backups", 0, 0));
            admitted.await
        }
    };

    let result = match &*turn {
        Some(other) if other.began >= asked_at => Ok(other.saved.clone()),
        _ => {
            let began = Instant::now();
            let result = async { attempt(scoped, &find(scoped, stored).await?, true, None, progress).await? }.await;
            *turn = result.as_ref().ok().map(|saved| Requested { began, saved: saved.clone() });
            result
        }
    };
    drop(turn);
    scoped.backups.ended.notify_one();
    result
}

/// Backs up the files of several volumes from one moment, even if they have a `dump`. Returns one line for each volume,
/// in the order of their stored names.
pub async fn run_together(
    scoped: &Scoped,
    stored: &BTreeSet<String>,
    progress: &Progress,
) -> Result<Vec<VolumeBackupLine>, Problem> {
    let mut turns = Vec::new();
    for name in stored {
        turns.push(scoped.backups.turn_of(name).lock_owned().await);
    }
    let _permit = scoped.backups.writers.take(scoped.namespace()).await;
    let result = async {
        let mut jobs = Vec::new();
        for name in stored {
            let mut job = find(scoped, name).await?;
            job.dump.clear();
            jobs.push(job);
        }
        let volumes: Vec<_> = jobs.iter().map(|job| job.volume.clone()).collect();
        let mut lines = Vec::new();
        for (job, source) in jobs.iter().zip(source::take(scoped, &volumes, progress).await?) {
            lines.push(attempt(scoped, job, true, Some(source), progress).await??);
        }
        Ok(lines)
    };
    let result = result.await;
    drop(turns);
    scoped.backups.ended.notify_one();
    result
}

/// Takes a backup if one is still due. The caller holds the volume's turn. It fails only if it records nothing.
pub(super) async fn run_scheduled(scoped: &Scoped, stored: &str) -> Result<(), Problem> {
    let _permit = scoped.backups.writers.take(scoped.namespace()).await;
    let job = find(scoped, stored).await?;
    if job.is_unfinished {
        let message = "it was interrupted, because its peer stopped or the volume changed machines";
        record(scoped, &job, BackupEvent::Failed(message.into())).await?;
    } else if job.due_in_ms == 0 {
        // The record has the outcome.
        let _ = attempt(scoped, &job, false, None, &watch::Sender::new(step("", 0, 0))).await?;
    }
    Ok(())
}

/// Runs one attempt between its two records. The outer error is that of a record, and the inner one that of the backup.
async fn attempt(
    scoped: &Scoped,
    job: &BackupJob,
    is_requested: bool,
    source: Option<Source>,
    progress: &Progress,
) -> Result<Result<VolumeBackupLine, Problem>, Problem> {
    let is_retry = job.is_retry && !is_requested;
    record(scoped, job, BackupEvent::Started { to: job.target.to_string(), is_retry }).await?;
    let result = tokio::select! {
        result = back_up(scoped, job, is_requested, source, progress) => result,
        () = scoped.closing.cancelled() => return Err(Problem::going_down()),
    };
    let (saved, Verdict { checked, warning }) = match result {
        Ok(stored) => stored,
        Err(problem) => {
            let (namespace, volume, error) = (scoped.namespace(), unqualify(&job.volume.name).1, sentence(&problem));
            tracing::warn!(namespace, volume, %error, "cannot back up a volume");
            record(scoped, job, BackupEvent::Failed(error)).await?;
            let mut body = problem.into_body();
            body.message = format!("cannot back up volume {volume} on {}: {}", scoped.machine, body.message);
            return Ok(Err(body.into()));
        }
    };
    let Saved { id, bytes, added_bytes, .. } = saved;
    let mut stored = StoredBackup::default();
    (stored.id, stored.bytes, stored.is_dump) = (id.clone(), bytes, !job.dump.is_empty());
    (stored.to, stored.secret, stored.warning) = (job.target.to_string(), job.secret.clone(), warning.clone());
    stored.checked = checked;
    record(scoped, job, BackupEvent::Succeeded(stored)).await?;
    let repository = job.target.of_volume(&job.volume.name).to_string();
    Ok(Ok(VolumeBackupLine::Saved { id, repository, bytes, added_bytes, warning }))
}

/// Stores a backup and checks the repository. Only a scheduled backup then applies the retention. Without a `source`, it
/// takes its own snapshot.
async fn back_up(
    scoped: &Scoped,
    job: &BackupJob,
    is_requested: bool,
    source: Option<Source>,
    progress: &Progress,
) -> Result<(Saved, Verdict), Problem> {
    progress.send_replace(step(OPENING, 0, 0));
    let repository = job.target.of_volume(&job.volume.name);
    let stored = job.volume.name.clone();
    let lineage = scoped.read(move |view| view.backup_lineage(&stored)).await?;
    let mut tags = vec![job.volume.id.hex(), lineage.tag()];
    if is_requested {
        tags.push(REQUESTED.into());
    } else if job.is_early {
        tags.push(FIRST.into());
    }
    let tag = tags.join(",");
    let credentials = credentials(scoped, &job.secret, &repository).await?;
    let places = (job.target.clone(), repository.clone());
    let machine = scoped.read(move |view| view.restic_machine((&places.0, &places.1), None, true)).await?;
    let machine = machine.map_err(|message| Problem::new(ErrorCode::Denied, message))?;
    require_mounted(scoped, job, &repository).await?;
    let plan =
        Plan { machine, repository: &repository, credentials: &credentials, read_only: false, creates_directory: true };
    let mut restic: Restic = plan.start(scoped, None, ()).await?;
    match if job.has_repository { restic.open().await } else { restic.prepare().await } {
        Err(error) if error.cause == Cause::NoRepository => return Err(vanished(&repository)),
        opened => opened?,
    }
    let saved = if job.dump.is_empty() {
        // A snapshot pauses the volume's tasks, so it follows the check of the target. Only a new task can mount it.
        drop(restic);
        let Source { data, snapshot } = match source {
            Some(source) => source,
            None => source::take_one(scoped, &job.volume, progress).await?,
        };
        let taken_at = snapshot.as_ref().map(|open| open.snapshot.taken_at);
        restic = plan.start(scoped, Some(Data::ReadOnly(&data)), snapshot).await?;
        let saved = restic.back_up_as_of(BackupTask::DATA, &tag, taken_at, |done| {
            progress.send_replace(step("saving the files", done.bytes, done.total_bytes));
        });
        saved.await?
    } else {
        dump::store(scoped, job, &restic, &tag, progress).await?
    };
    progress.send_replace(step("checking the repository", 0, 0));
    let now = scoped.read(|view| view.cluster_time()).await?;
    let mut verdict = upkeep::check(&restic, &saved, job.check, is_requested, now).await?;

    // A restore that has begun meanwhile may read any of the old backups. The next scheduled one deletes them.
    let stored = job.volume.name.clone();
    let is_restoring = scoped.read(move |view| view.volume_hold(&stored).is_some()).await?;
    if !is_requested && !is_restoring && !job.keep.is_empty() && verdict.warning.is_none() {
        verdict.warning =
            upkeep::prune(&restic, |backups| lineage.expired(backups, &job.keep, job.spares_predecessors, now)).await;
    }
    Ok((saved, verdict))
}

/// Fails if a directory has lost its repositories, as the mount point of a NAS does. Nothing may be created there, or
/// the backups would go to the disk that they should protect.
async fn require_mounted(scoped: &Scoped, job: &BackupJob, repository: &Target) -> Result<(), Problem> {
    if repository.directory().is_none() || !is_absent(repository).await {
        return Ok(());
    }
    if job.has_repository {
        return Err(vanished(repository));
    }
    let asked = job.clone();
    let neighbours = scoped.read(move |view| view.neighbouring_repositories(&asked)).await?;
    for neighbour in &neighbours {
        if !is_absent(neighbour).await {
            return Ok(());
        }
    }
    neighbours.first().map_or(Ok(()), |neighbour| Err(vanished(neighbour)))
}

/// Whether a repository is a directory of this machine that does not exist.
async fn is_absent(repository: &Target) -> bool {
    let Some(directory) = repository.directory() else { return false };
    tokio::fs::try_exists(Path::new(directory).join("config")).await.is_ok_and(|exists| !exists)
}

fn vanished(repository: &Target) -> Problem {
    let problem = Problem::new(ErrorCode::NotFound, format!("{repository} had a repository, and has none now"));
    problem.hint("mount it or put it back; if its backups are lost for good, create a new one with `restic init`")
}

async fn record(scoped: &Scoped, job: &BackupJob, event: BackupEvent) -> Result<(), Problem> {
    let request = ClientRequest::VolumeBackup { name: job.volume.name.clone(), event };
    let late = |_| {
        let message =
            format!("{} cannot record the backup, because its disk is full or does not respond", scoped.machine);
        Problem::new(ErrorCode::TimedOut, message)
    };
    timeout(RECORD_TIMEOUT, scoped.handle.submit(request)).await.map_err(late)??;
    Ok(())
}
