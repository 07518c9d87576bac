//! The Raft log on disk. A dedicated thread commits all queued writes in one redb transaction.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::mpsc;

use redb::{Builder, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use rialto_locks::consensus::{Saved, TICK_MS, Writes};
use rialto_locks::{Config, Input, Output, Replica, Store};
use rialto_storage::database::{Database, OpenError, keep_damaged};
use rialto_storage::unless_absent;
use tokio::sync::mpsc::UnboundedSender;

/// The name of the log file.
pub const FILE: &str = "locks.redb";

const META: TableDefinition<&str, &[u8]> = TableDefinition::new("meta");
const ENTRIES: TableDefinition<u64, &[u8]> = TableDefinition::new("entries");
const HARD: &str = "hard";
const SNAPSHOT: &str = "snapshot";
const EPOCH: &str = "epoch";
/// The epoch of a cluster's first group, and of a node that knows no group yet.
const FIRST_EPOCH: u64 = 1;
/// The size of redb's page cache. It is small because the log is read only once, at startup.
const CACHE_BYTES: usize = 1 << 20;
/// Only the owner may read the file, because it holds the values that apps store.
const MODE: u32 = 0o600;
/// The maximum number of writes per transaction.
const GROUP_MAX: usize = 1024;

/// An error from reading or writing the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum LogError {
    #[error("cannot open the lock group's log {path}: {reason}")]
    Open { path: PathBuf, reason: String },
    #[error("cannot write the lock group's log: {0}")]
    Write(String),
    #[error("the lock group's log {FILE} is damaged: {0}")]
    Damaged(String),
}

pub enum LogCommand {
    Write(Writes),
    /// Replaces the whole log with this epoch and state.
    Replace(u64, Saved),
}

/// The open log file.
pub struct Log {
    database: Database,
    /// The epoch of the current writes.
    epoch: u64,
}

fn failed(error: impl std::fmt::Display) -> LogError {
    LogError::Write(error.to_string())
}

/// Creates the log of a new group in `dir`, with `node` as the first voter. Replaces any existing log.
pub fn bootstrap(dir: &Path, node: u64) -> Result<(), LogError> {
    bootstrap_with(dir, node, &Store::default())
}

/// Like [`bootstrap`], for a group that starts with the contents of `store`.
pub fn bootstrap_with(dir: &Path, node: u64, store: &Store) -> Result<(), LogError> {
    make(&dir.join(FILE), Some(Replica::founding(node, store)))
}

/// Checks that the replica of `node` can be restored from the log in `dir`. Damage is [`LogError::Damaged`].
pub fn verify(dir: &Path, node: u64) -> Result<(), LogError> {
    let (_, epoch, saved) = Log::open(dir)?;
    let restored = Replica::restore(Config { node, epoch, seed: 0 }, &saved);
    restored.map(drop).map_err(|error| LogError::Damaged(error.to_string()))
}

/// Whether the log in `dir` of a group's only voter holds keys that clients have stored without a lease.
pub fn has_keys(dir: &Path, node: u64) -> Result<bool, LogError> {
    /// More than the longest election timeout.
    const TICKS: u64 = 50;
    if !dir.join(FILE).exists() {
        return Ok(false);
    }
    let (_, epoch, saved) = Log::open(dir)?;
    let restored = Replica::restore(Config { node, epoch, seed: 0 }, &saved);
    let mut replica = restored.map_err(|error| LogError::Damaged(error.to_string()))?;
    // The stored commit index may lag, so let the replica elect itself and apply its whole log.
    for now_ms in (0..TICKS).map(|tick| tick * TICK_MS) {
        replica.handle(now_ms, Input::Tick);
        for output in replica.flush(now_ms) {
            if let Output::Write(writes) = output {
                replica.handle(now_ms, Input::Persisted { epoch, number: writes.number });
            }
        }
    }
    let stored = replica.store().backup();
    // Values have a reserved prefix, but they are clients' data.
    let own = stored.keys().iter().filter(|one| {
        one.key.starts_with(crate::reserved::PREFIX.as_bytes())
            && !one.key.starts_with(crate::values::PREFIX.as_bytes())
    });
    Ok(stored.key_count() > own.count())
}

/// Replaces the damaged log in `dir` with an empty one, and returns the new path of the damaged file. A replica with an
/// empty log does not vote until a leader has refilled it.
pub fn set_aside(dir: &Path) -> Result<PathBuf, LogError> {
    let path = dir.join(FILE);
    let kept = keep_damaged(&path).map_err(|error| LogError::Open { path: path.clone(), reason: error.to_string() })?;
    make(&path, None).map(|()| kept)
}

/// Creates a log under a temporary name and then renames it, so that a crash never leaves a partial log file.
fn make(path: &Path, saved: Option<Saved>) -> Result<(), LogError> {
    let making = path.with_extension("making");
    let open_failed = |error: std::io::Error| LogError::Open { path: path.into(), reason: error.to_string() };
    unless_absent(fs::remove_file(&making)).map_err(open_failed)?;
    File::options().write(true).create_new(true).mode(MODE).open(&making).map_err(open_failed)?;
    let mut log = Log { database: Builder::new().create(&making).map_err(failed)?.into(), epoch: FIRST_EPOCH };
    log.commit(&[LogCommand::Replace(FIRST_EPOCH, saved.unwrap_or_default())])?;
    drop(log);
    let dir = path.parent().unwrap_or(path);
    fs::rename(&making, path).and_then(|()| File::open(dir)?.sync_all()).map_err(open_failed)
}

impl Log {
    /// Opens the log, creating it if it is missing. Also returns its epoch and contents.
    pub fn open(dir: &Path) -> Result<(Self, u64, Saved), LogError> {
        let path = dir.join(FILE);
        // If the check fails, a log may exist and must not be overwritten.
        if matches!(path.try_exists(), Ok(false)) {
            make(&path, None)?;
        }
        // An existing file may have wider permissions.
        if let Err(error) = fs::set_permissions(&path, Permissions::from_mode(MODE)) {
            tracing::warn!(path = %path.display(), %error, "cannot restrict the permissions of the lock group's log; other local users may be able to read it");
        }
        let database = Database::open(&path, CACHE_BYTES).map_err(|error| match error {
            OpenError::Damaged(cause) => LogError::Damaged(cause),
            other => LogError::Open { path, reason: other.to_string() },
        })?;
        let (epoch, saved) = read(&database).map_err(|error| LogError::Damaged(error.to_string()))?;
        Ok((Self { database, epoch }, epoch, saved))
    }

    /// Checks that the log is writable by committing an empty transaction.
    pub fn check_writable(dir: &Path) -> Result<(), LogError> {
        let (mut log, ..) = Self::open(dir)?;
        log.commit(&[LogCommand::Write(Writes { must_sync: true, ..Writes::default() })])
    }

    /// Starts the writer thread. After each commit, it sends the epoch and the highest write number to `done`. It exits
    /// when a commit fails, because a replica must not acknowledge data that it cannot store.
    pub fn start(mut self, commands: mpsc::Receiver<LogCommand>, done: UnboundedSender<(u64, u64)>) {
        let write = move || {
            while let Ok(first) = commands.recv() {
                let mut group = vec![first];
                group.extend(commands.try_iter().take(GROUP_MAX));
                if let Err(error) = self.commit(&group) {
                    tracing::error!(%error, "this peer is out of the lock group until its log is writable again; check the disk of the \
                         data directory");
                    return;
                }
                // Write numbers restart after a replacement.
                let number = group.iter().fold(0, |highest, command| match command {
                    LogCommand::Write(writes) => writes.number.max(highest),
                    LogCommand::Replace(..) => 0,
                });
                if done.send((self.epoch, number)).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new().name("locks-log".into()).spawn(write).expect("cannot spawn the lock log thread");
    }

    fn commit(&mut self, group: &[LogCommand]) -> Result<(), LogError> {
        let mut transaction = self.database.begin_write().map_err(failed)?;
        let is_lazy = |command: &LogCommand| matches!(command, LogCommand::Write(writes) if !writes.must_sync && writes.snapshot.is_none());
        let is_durable = !group.iter().all(is_lazy);
        if !is_durable {
            // The next durable commit also syncs this one.
            transaction.set_durability(Durability::None).map_err(failed)?;
        }
        {
            let mut meta = transaction.open_table(META).map_err(failed)?;
            let mut entries = transaction.open_table(ENTRIES).map_err(failed)?;
            for command in group {
                let writes = match command {
                    LogCommand::Write(writes) => writes,
                    LogCommand::Replace(epoch, saved) => {
                        meta.retain(|_, _| false).map_err(failed)?;
                        meta.insert(EPOCH, epoch.to_be_bytes().as_slice()).map_err(failed)?;
                        self.epoch = *epoch;
                        &Writes {
                            hard: saved.hard.clone(),
                            snapshot: saved.snapshot.clone(),
                            reset: true,
                            ..Writes::default()
                        }
                    }
                };
                for (key, value) in [(HARD, &writes.hard), (SNAPSHOT, &writes.snapshot)] {
                    if let Some(value) = value {
                        meta.insert(key, value.as_slice()).map_err(failed)?;
                    }
                }
                if writes.reset {
                    entries.retain(|_, _| false).map_err(failed)?;
                }
                if let Some((first, _)) = writes.entries.first() {
                    entries.retain_in(*first.., |_, _| false).map_err(failed)?;
                }
                for (index, entry) in &writes.entries {
                    entries.insert(index, entry.as_slice()).map_err(failed)?;
                }
                if writes.trim_to > 0 {
                    entries.retain_in(..=writes.trim_to, |_, _| false).map_err(failed)?;
                }
            }
        }
        if is_durable {
            self.database.commit(transaction).map_err(failed)
        } else {
            transaction.commit().map_err(failed)
        }
    }
}

fn read(database: &Database) -> Result<(u64, Saved), Box<dyn std::error::Error>> {
    let transaction = database.begin_read()?;
    let meta = transaction.open_table(META)?;
    let get = |key: &str| Ok::<_, redb::StorageError>(meta.get(key)?.map(|value| value.value().to_vec()));
    let epoch = get(EPOCH)?.and_then(|bytes| bytes.try_into().ok()).map_or(FIRST_EPOCH, u64::from_be_bytes);
    let mut entries = BTreeMap::new();
    for entry in transaction.open_table(ENTRIES)?.iter()? {
        let (index, bytes) = entry?;
        entries.insert(index.value(), bytes.value().to_vec());
    }
    Ok((epoch, Saved { hard: get(HARD)?, snapshot: get(SNAPSHOT)?, entries }))
}
