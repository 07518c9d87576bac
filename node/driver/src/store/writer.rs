//! The store's writer thread, which makes batches of jobs durable.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use redb::Builder;
use redb::backends::InMemoryBackend;
use rialto_node_base::instruments::COMMITS;
use rialto_node_base::reserve::{self, Purpose};
use tokio::sync::mpsc;

use super::batch::Batch;
use super::{Done, Job, Sign, Store, StoreError};

/// Maximum number of queued groups of jobs. When the queue is full, the brain blocks, and so do its callers.
const QUEUE_MAX: usize = 4_096;
/// Maximum time that the brain blocks on a full queue. Exiting is better than being unresponsive and unstoppable.
const QUEUE_FULL_MAX: Duration = Duration::from_secs(10);
/// A batch with this many jobs takes no further ones.
const GROUP_JOBS_MAX: usize = 1_024;
/// How long a job that needs no acknowledgement waits to be batched with others.
const LINGER: Duration = Duration::from_millis(250);
/// The log stops being active after this long without a job.
const LOG_IDLE: Duration = Duration::from_secs(5);

/// Retry interval while the disk is full.
const FULL_DISK_RETRY: Duration = Duration::from_millis(500);
/// How long after a deletion has begun the writes may use the whole reserve. It covers a default grace period.
const DELETING_FOR: Duration = Duration::from_secs(15);

/// The handle to the writer thread. Dropping it writes the remaining jobs, if there is disk space, and joins the
/// thread.
pub struct Writer {
    jobs: Option<SyncSender<Vec<Job>>>,
    thread: Option<JoinHandle<()>>,
    /// Makes the thread stop waiting for disk space.
    quit: Arc<AtomicBool>,
    /// When the last deletion began.
    deleted_at: Arc<Mutex<Option<Instant>>>,
    /// A weak reference to the thread's report channel, so that the channel closes with the thread.
    done: mpsc::WeakUnboundedSender<Done>,
}

impl Writer {
    pub(super) fn start(store: Store, sign: Sign, done: mpsc::UnboundedSender<Done>) -> Self {
        let (jobs, queue) = sync_channel(QUEUE_MAX);
        let quit = Arc::new(AtomicBool::new(false));
        let weak = done.downgrade();
        let deleted_at = Arc::new(Mutex::new(None));
        let work = Work { store, sign, done, quit: quit.clone(), deleted_at: deleted_at.clone() };
        let thread = std::thread::Builder::new()
            .name("store".into())
            .stack_size(512 << 10)
            .spawn(move || work.run(&queue))
            .expect("the thread can be spawned");
        Self { jobs: Some(jobs), thread: Some(thread), quit, deleted_at, done: weak }
    }

    /// Notes that something is being deleted. On a full disk, the writes that record it and those that are queued
    /// before them may use the whole reserve.
    pub(crate) fn note_deletion(&self) {
        *self.deleted_at.lock().unwrap_or_else(PoisonError::into_inner) = Some(Instant::now());
    }

    /// Queues a job, blocking for a limited time if the queue is full. After a reported failure it does nothing.
    pub fn write(&mut self, job: Job) {
        self.write_together(vec![job]);
    }

    /// Like [`Writer::write`], for jobs that belong in one batch.
    pub(crate) fn write_together(&mut self, mut group: Vec<Job>) {
        if group.is_empty() {
            return;
        }
        let until = Instant::now() + QUEUE_FULL_MAX;
        while let Some(jobs) = &self.jobs {
            match jobs.try_send(group) {
                Ok(()) | Err(TrySendError::Disconnected(_)) => return,
                Err(TrySendError::Full(back)) if Instant::now() < until => group = back,
                Err(TrySendError::Full(_)) => {
                    // Other peers' records are fetched again after a restart.
                    self.jobs = None;
                    let error = "the write queue is full because the disk is full or too slow";
                    let failed = Done::Failed(StoreError::Write(error.into()));
                    return drop(self.done.upgrade().map(|done| done.send(failed)));
                }
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.quit.store(true, Ordering::Relaxed);
        self.jobs = None;
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the store's writer thread panicked");
        }
    }
}

struct Work {
    store: Store,
    sign: Sign,
    done: mpsc::UnboundedSender<Done>,
    quit: Arc<AtomicBool>,
    deleted_at: Arc<Mutex<Option<Instant>>>,
}

impl Work {
    fn run(mut self, queue: &Receiver<Vec<Job>>) {
        while let Some(group) = gather(queue, self.store.log.is_active()) {
            let (mut batch, is_idle) = (Batch::default(), group.is_empty());
            let reports: Vec<Done> = group.into_iter().filter_map(|job| self.encode(job, &mut batch)).collect();
            let activate = !reports.is_empty() || self.store.log.is_active() && !is_idle;
            match COMMITS.record(Instant::now(), self.write(&batch, activate)) {
                Ok(()) => reports.into_iter().for_each(|report| drop(self.done.send(report))),
                Err(error) => return drop(self.done.send(Done::Failed(StoreError::Write(error)))),
            }
        }
        let Store { database, mut log, .. } = self.store;
        if log.is_active()
            && let Err(error) = log.checkpoint(&database, &Batch::default(), false)
        {
            tracing::warn!(%error, "cannot empty the ledger's write-ahead log; the next start does that");
        }
        log.remove();
    }

    /// Signs a job and adds it to a batch. Returns the report to send once the batch is durable.
    fn encode(&self, job: Job, batch: &mut Batch) -> Option<Done> {
        match job {
            Job::Commit { commit, drafts, local } => {
                let mut signatures = Vec::with_capacity(drafts.len());
                for draft in drafts {
                    let (frame, records) = draft.sign(&*self.sign);
                    records.iter().for_each(|stored| batch.put(stored));
                    batch.reach(&frame.owner, frame.last());
                    signatures.push(frame.signature);
                }
                local.iter().for_each(|local| batch.local(local));
                Some(Done::Committed { commit, signatures })
            }
            Job::Store { ops, token } => {
                ops.iter().for_each(|op| batch.apply(op));
                token.map(|token| Done::Stored { token })
            }
        }
    }

    /// Makes a batch durable, waiting for disk space if necessary. With `activate`, the log is active afterwards.
    fn write(&mut self, batch: &Batch, activate: bool) -> Result<(), String> {
        let Store { database, log, .. } = &mut self.store;
        let written = match activate.then(|| log.append(batch)) {
            Some(Ok(true)) => Ok(()),
            Some(Err(error)) => Err(error.into()),
            _ => log.checkpoint(database, batch, activate),
        };
        let mut error = match written {
            Err(error) if is_full(&error) => error.to_string(),
            other => return other.map_err(|error| error.to_string()),
        };
        let Some(path) = self.store.path.clone() else { return Err(error) };
        let mut has_waited = false;
        while !self.quit.load(Ordering::Relaxed) {
            if !reserve::draw(&path, self.purpose()) {
                if !std::mem::replace(&mut has_waited, true) {
                    tracing::error!(%error, "the ledger's disk is full; no write is acknowledged until space is freed");
                }
                std::thread::sleep(FULL_DISK_RETRY);
            }
            match self.again(&path, batch) {
                Ok(()) => {
                    if has_waited {
                        tracing::info!("the ledger's disk has free space again");
                    }
                    return Ok(());
                }
                Err(failed) if is_full(&failed) => error = failed.to_string(),
                Err(failed) => return Err(failed.to_string()),
            }
        }
        Err(error)
    }

    fn purpose(&self) -> Purpose {
        let deleted_at = *self.deleted_at.lock().unwrap_or_else(PoisonError::into_inner);
        if deleted_at.is_some_and(|at| at.elapsed() < DELETING_FOR) { Purpose::Deletion } else { Purpose::Other }
    }

    /// Reopens the database, as redb requires after a failed write, and retries the batch. Retrying is idempotent.
    fn again(&mut self, path: &Path, batch: &Batch) -> Result<(), redb::Error> {
        // Close the file first, because it is locked while open.
        self.store.database = Builder::new().create_with_backend(InMemoryBackend::new())?.into();
        self.store.database = super::reopen(path)?;
        self.store.log.checkpoint(&self.store.database, batch, false)
    }
}

fn is_full(error: &redb::Error) -> bool {
    matches!(error, redb::Error::Io(error) if reserve::lacks_space(error))
}

/// Collects the next group of jobs. Returns `None` when the queue is closed, and no jobs if an active log has become idle.
fn gather(queue: &Receiver<Vec<Job>>, is_log_active: bool) -> Option<Vec<Job>> {
    let mut group = match is_log_active.then(|| queue.recv_timeout(LOG_IDLE)) {
        Some(Err(RecvTimeoutError::Timeout)) => return Some(Vec::new()),
        Some(received) => received.ok()?,
        None => queue.recv().ok()?,
    };
    let mut awaited = group.iter().any(is_awaited);
    let until = Instant::now() + LINGER;
    while group.len() < GROUP_JOBS_MAX {
        let wait = if awaited { Duration::ZERO } else { until.saturating_duration_since(Instant::now()) };
        match queue.recv_timeout(wait) {
            Ok(jobs) => {
                awaited |= jobs.iter().any(is_awaited);
                group.extend(jobs);
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    Some(group)
}

fn is_awaited(job: &Job) -> bool {
    matches!(job, Job::Commit { .. } | Job::Store { token: Some(_), .. })
}
