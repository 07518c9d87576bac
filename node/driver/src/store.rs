//! The ledger on disk: one redb file and its write-ahead log, read completely at startup and written by one thread.
//!
//! The writer takes jobs in the brain's order and writes all queued jobs as one batch. A job that needs an
//! acknowledgement (own records, or one with a token) is written immediately. Other peers' records wait briefly for a
//! batch, because they can be fetched again if lost. Every batch is atomic and durable, so the files always hold a prefix
//! of the jobs.
//!
//! If the disk is full, jobs stay queued and unacknowledged until there is space. If the queue fills too, the peer
//! exits; other peers still have the records that it had received from them.
//!
//! Opening verifies the whole file, and any later read is verified too; see [`rialto_storage::database`].
//!
//! `tables` defines the row formats, `batch` encodes writes, `log` chooses between the log and the database, and
//! `writer` is the thread. No redb type leaves this module.

mod batch;
#[cfg(test)]
mod faults;
mod log;
mod tables;
mod writer;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::Builder;
use rialto_protocol::Restored;
use rialto_protocol::ledger::record::{Draft, Signature};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_storage::atomic_file::sync_parent;
use rialto_storage::database::{Database, OpenError};
use tokio::sync::mpsc;

use log::Log;
pub use writer::Writer;

/// The size of redb's page cache. It can be small, because the brain keeps everything in memory.
const CACHE_BYTES: usize = 2 << 20;

/// The file's mode. It is private because it contains the environment variables of apps.
const MODE: u32 = 0o600;

/// Signs a 32-byte hash with this peer's key.
pub type Sign = Arc<dyn Fn(&[u8; 32]) -> Signature + Send + Sync>;

/// The reason why the ledger could not be read or written.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StoreError {
    #[error("cannot open the ledger {path}: {reason}")]
    Open { path: PathBuf, reason: String },
    #[error("cannot read the ledger: {0}")]
    Read(String),
    #[error("cannot write the ledger: {0}")]
    Write(String),
    #[error(
        "the ledger is corrupt: {table} {key}: {reason}; restore the data directory, or move it away and join \
             as a new machine"
    )]
    Corrupt { table: &'static str, key: String, reason: String },
    #[error(
        "the ledger has schema {found}, but this version supports schema {known}; run the newer version that wrote it"
    )]
    Schema { found: u64, known: u64 },
}

/// The reason why an existing ledger could not be opened.
#[derive(Debug)]
pub enum OpenFailure {
    /// The file fails verification, for this cause.
    Damaged(String),
    Other(StoreError),
}

/// A unit of work for the writer.
#[derive(Debug)]
pub enum Job {
    /// Own records, still unsigned, and the local state that is written with them.
    Commit { commit: u64, drafts: Vec<Draft>, local: Vec<Local> },
    /// Other peers' records. A token requests an acknowledgement.
    Store { ops: Vec<StoreOp>, token: Option<u64> },
}

/// The writer's report that a job is durable. Reports arrive in job order.
#[derive(Debug)]
pub enum Done {
    Committed {
        commit: u64,
        signatures: Vec<Signature>,
    },
    Stored {
        token: u64,
    },
    /// The disk has failed, and nothing more will be written.
    Failed(StoreError),
}

/// Creates a ledger under a temporary name and renames it, so that a crash never leaves an unreadable ledger.
fn make(path: &Path, contents: &Restored) -> Result<(), Box<dyn std::error::Error>> {
    let making = path.with_extension("making");
    match fs::remove_file(&making) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error.into()),
        _ => {}
    }
    File::options().write(true).create_new(true).mode(MODE).open(&making)?;
    let database = Database::from(Builder::new().set_cache_size(CACHE_BYTES).create(&making)?);
    tables::prepare(&database)?;
    tables::fill(&database, contents)?;
    drop(database);
    File::open(&making)?.sync_all()?;
    fs::rename(&making, path)?;
    Ok(sync_parent(path)?)
}

fn reopen(path: &Path) -> Result<Database, OpenError> {
    Database::open(path, CACHE_BYTES)
}

/// An open ledger whose writer has not started.
#[derive(Debug)]
pub struct Store {
    database: Database,
    log: Log,
    /// The path for reopening the file.
    path: Option<PathBuf>,
}

impl Store {
    /// Opens the ledger file, creating it if necessary, and reads all its contents.
    pub fn open(path: &Path) -> Result<(Store, Restored), StoreError> {
        let failed = |reason: String| StoreError::Open { path: path.into(), reason };
        if !path.exists() {
            Self::replace(path, &Restored::default())?;
        }
        Self::open_existing(path).map_err(|failure| match failure {
            OpenFailure::Damaged(cause) => failed(format!("it is damaged: {cause}")),
            OpenFailure::Other(error) => error,
        })
    }

    /// Like [`Store::open`], but creates no file, and tells damage from other failures.
    #[doc(hidden)]
    pub fn open_existing(path: &Path) -> Result<(Store, Restored), OpenFailure> {
        let database = reopen(path).map_err(|error| match error {
            OpenError::Damaged(cause) => OpenFailure::Damaged(cause),
            other => OpenFailure::Other(StoreError::Open { path: path.into(), reason: other.to_string() }),
        })?;
        // An existing file may be readable by other users.
        if let Err(error) = fs::set_permissions(path, Permissions::from_mode(MODE)) {
            tracing::warn!(path = %path.display(), %error, "cannot restrict the ledger's permissions; other users of this machine may be able to read it");
        }
        let restored = Self::read(&database, || log::read_beside(path))?;
        Ok((Store { database, log: Log::beside(path), path: Some(path.to_owned()) }, restored))
    }

    /// Atomically creates or replaces a ledger file that is not open.
    #[doc(hidden)]
    pub fn replace(path: &Path, contents: &Restored) -> Result<(), StoreError> {
        make(path, contents).map_err(|error| StoreError::Open { path: path.into(), reason: error.to_string() })
    }

    /// Whether only release 0a461c7 has written the file. It may then hold damaged records under valid checksums.
    #[doc(hidden)]
    pub fn is_legacy(&self) -> bool {
        self.database.is_legacy()
    }

    /// Reads the contents, after recovering the writes that are only in the log.
    fn read(
        database: &Database,
        read_log: impl FnOnce() -> Result<Vec<u8>, OpenError>,
    ) -> Result<Restored, OpenFailure> {
        tables::prepare(database).map_err(OpenFailure::Other)?;
        log::recover(database, read_log)?;
        tables::read(database).map_err(OpenFailure::Other)
    }

    /// Starts the writer thread, which reports durable jobs on `done`. The channel can be unbounded, because each job
    /// yields at most one report and the job queue is bounded.
    pub fn start(self, sign: Sign, done: mpsc::UnboundedSender<Done>) -> Writer {
        Writer::start(self, sign, done)
    }
}
