//! The store's writer thread, which batches jobs into durable transactions.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use redb::Builder;
use redb::backends::InMemoryBackend;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::{Signature, Stored};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_storage::database::Database;
use tokio::sync::mpsc;

use super::tables::Tables;
use super::{Done, Job, Sign, StoreError};
use crate::instruments::COMMITS;

/// Maximum number of queued jobs. When the queue is full, the brain blocks, and so do its callers.
const QUEUE_JOBS_MAX: usize = 4_096;
/// Maximum time that the brain blocks on a full queue. Exiting is better than being unresponsive and unstoppable.
const QUEUE_FULL_MAX: Duration = Duration::from_secs(10);
/// Maximum number of jobs per transaction.
const GROUP_JOBS_MAX: usize = 1_024;
/// How long a job that needs no acknowledgement waits to be batched with others.
const LINGER: Duration = Duration::from_millis(250);

/// Retry interval while the disk is full.
const FULL_DISK_RETRY: Duration = Duration::from_millis(500);

/// The handle to the writer thread. Dropping it writes the remaining jobs, if there is disk space, and joins the
/// thread.
pub struct Writer {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
    /// Makes the thread stop waiting for disk space.
    quit: Arc<AtomicBool>,
    /// A weak reference to the thread's report channel, so that the channel closes with the thread.
    done: mpsc::WeakUnboundedSender<Done>,
}

impl Writer {
    pub(super) fn start(
        database: Database,
        path: Option<PathBuf>,
        sign: Sign,
        done: mpsc::UnboundedSender<Done>,
    ) -> Self {
        let (jobs, queue) = sync_channel(QUEUE_JOBS_MAX);
        let quit = Arc::new(AtomicBool::new(false));
        let weak = done.downgrade();
        let work = Work { database, path, sign, done, quit: quit.clone() };
        let thread = std::thread::Builder::new()
            .name("store".into())
            .stack_size(512 << 10)
            .spawn(move || work.run(&queue))
            .expect("the thread can be spawned");
        Self { jobs: Some(jobs), thread: Some(thread), quit, done: weak }
    }

    /// Queues a job, blocking for a limited time if the queue is full. After a reported failure it does nothing.
    pub fn write(&mut self, mut job: Job) {
        let until = Instant::now() + QUEUE_FULL_MAX;
        while let Some(jobs) = &self.jobs {
            match jobs.try_send(job) {
                Ok(()) | Err(TrySendError::Disconnected(_)) => return,
                Err(TrySendError::Full(back)) if Instant::now() < until => job = back,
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
    database: Database,
    path: Option<PathBuf>,
    sign: Sign,
    done: mpsc::UnboundedSender<Done>,
    quit: Arc<AtomicBool>,
}

/// A signed job, which can be written repeatedly until it succeeds.
enum Ready {
    Commit { commit: u64, frames: Vec<Sealed>, local: Vec<Local> },
    Store { ops: Vec<StoreOp>, token: Option<u64> },
}

/// A signed frame of own records. The owner is complete through `last`.
struct Sealed {
    owner: PeerId,
    last: u64,
    signature: Signature,
    records: Vec<Arc<Stored>>,
}

impl Work {
    fn run(mut self, queue: &Receiver<Job>) {
        while let Some(group) = gather(queue) {
            let group: Vec<Ready> = group.into_iter().map(|job| self.ready(job)).collect();
            match COMMITS.record(Instant::now(), self.write(&group)) {
                Ok(()) => group.into_iter().filter_map(Ready::report).for_each(|report| drop(self.done.send(report))),
                Err(error) => return drop(self.done.send(Done::Failed(StoreError::Write(error)))),
            }
        }
    }

    fn ready(&self, job: Job) -> Ready {
        match job {
            Job::Commit { commit, drafts, local } => {
                let frames = drafts.into_iter().map(|draft| {
                    let (owner, last) = (draft.owner, draft.prev + draft.records.len() as u64);
                    let signature = (self.sign)(&draft.to_sign());
                    Sealed { owner, last, signature, records: draft.seal(signature).1 }
                });
                Ready::Commit { commit, frames: frames.collect(), local }
            }
            Job::Store { ops, token } => Ready::Store { ops, token },
        }
    }

    /// Writes a batch of jobs in one durable transaction, waiting for disk space if necessary.
    fn write(&mut self, group: &[Ready]) -> Result<(), String> {
        let mut error = match transact(&self.database, group) {
            Err(error) if is_full(&error) => error.to_string(),
            other => return other.map_err(|error| error.to_string()),
        };
        let Some(path) = self.path.clone() else { return Err(error) };
        tracing::error!(%error, "the ledger's disk is full; no write is acknowledged until space is freed");
        while !self.quit.load(Ordering::Relaxed) {
            std::thread::sleep(FULL_DISK_RETRY);
            match self.again(&path, group) {
                Ok(()) => {
                    tracing::info!("the ledger's disk has free space again");
                    return Ok(());
                }
                Err(failed) if is_full(&failed) => error = failed.to_string(),
                Err(failed) => return Err(failed.to_string()),
            }
        }
        Err(error)
    }

    /// Reopens the database, as redb requires after a failed write, and retries the batch. Retrying is idempotent.
    fn again(&mut self, path: &Path, group: &[Ready]) -> Result<(), redb::Error> {
        // Close the file first, because it is locked while open.
        self.database = Builder::new().create_with_backend(InMemoryBackend::new())?.into();
        self.database = super::reopen(path)?;
        transact(&self.database, group)
    }
}

fn is_full(error: &redb::Error) -> bool {
    use std::io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error, redb::Error::Io(error) if matches!(error.kind(), StorageFull | QuotaExceeded))
}

fn transact(database: &Database, group: &[Ready]) -> Result<(), redb::Error> {
    let transaction = database.begin_write()?;
    {
        let mut tables = Tables::open(&transaction)?;
        for job in group {
            match job {
                Ready::Commit { frames, local, .. } => {
                    for Sealed { owner, last, records, .. } in frames {
                        records.iter().try_for_each(|stored| tables.put(stored))?;
                        tables.reach(owner, *last)?;
                    }
                    local.iter().try_for_each(|local| tables.local(local))?;
                }
                Ready::Store { ops, .. } => ops.iter().try_for_each(|op| tables.apply(op))?,
            }
        }
    }
    database.commit(transaction)
}

impl Ready {
    /// Returns the report to send once the job is durable.
    fn report(self) -> Option<Done> {
        match self {
            Ready::Commit { commit, frames, .. } => {
                let signatures = frames.into_iter().map(|frame| frame.signature).collect();
                Some(Done::Committed { commit, signatures })
            }
            Ready::Store { token, .. } => token.map(|token| Done::Stored { token }),
        }
    }
}

/// Collects the next batch of jobs. Returns `None` when the queue is closed.
fn gather(queue: &Receiver<Job>) -> Option<Vec<Job>> {
    let first = queue.recv().ok()?;
    let mut awaited = is_awaited(&first);
    let mut group = vec![first];
    let until = Instant::now() + LINGER;
    while group.len() < GROUP_JOBS_MAX {
        let wait = if awaited { Duration::ZERO } else { until.saturating_duration_since(Instant::now()) };
        match queue.recv_timeout(wait) {
            Ok(job) => {
                awaited |= is_awaited(&job);
                group.push(job);
            }
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => break,
        }
    }
    Some(group)
}

fn is_awaited(job: &Job) -> bool {
    matches!(job, Job::Commit { .. } | Job::Store { token: Some(_), .. })
}
