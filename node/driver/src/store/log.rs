//! The ledger's write-ahead log, and its writes that are not in the database yet.
//!
//! A database transaction rewrites about ten pages, however little it changes. While the log is *active*, an
//! acknowledged batch costs only one entry in it. A *checkpoint* then moves many batches to the database in one
//! transaction. The same transaction names the log's next series, or records that the log is no longer active.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use redb::backends::FileBackend;
use rialto_storage::atomic_file::sync_parent;
use rialto_storage::database::{Database, OpenError};
use rialto_storage::write_ahead_log::{self, WriteAheadLog};

use super::batch::Batch;
use super::{MODE, OpenFailure, StoreError, tables};

/// The size of the log's file. It bounds the memory of the logged writes and the duration of a checkpoint.
const FILE_BYTES: u64 = 2 << 20;
/// A larger batch goes straight to the database, because writing it twice would cost more than a transaction.
const BATCH_BYTES_MAX: usize = 256 << 10;

/// The writer's side of the log.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// Where the file is created when it is first needed.
    path: Option<PathBuf>,
    file: Option<WriteAheadLog>,
    /// The writes since the last checkpoint. `None` while the log is not active.
    logged: Option<Batch>,
}

fn path_beside(ledger: &Path) -> PathBuf {
    ledger.with_extension("wal")
}

impl Log {
    /// The log of the ledger at this path.
    pub fn beside(ledger: &Path) -> Self {
        Self { path: Some(path_beside(ledger)), ..Self::default() }
    }

    #[cfg(test)]
    pub fn with_file(file: WriteAheadLog) -> Self {
        Self { file: Some(file), ..Self::default() }
    }

    pub fn is_active(&self) -> bool {
        self.logged.is_some()
    }

    /// Makes a batch durable in the log. Returns `false` if it needs a checkpoint instead.
    pub fn append(&mut self, batch: &Batch) -> io::Result<bool> {
        let (Some(file), Some(logged)) = (&mut self.file, &mut self.logged) else { return Ok(false) };
        if batch.0.len() > BATCH_BYTES_MAX || !file.has_room(batch.0.len()) {
            return Ok(false);
        }
        file.append(&batch.0)?;
        logged.0.extend_from_slice(&batch.0);
        Ok(true)
    }

    /// Writes the logged batches and `batch` to the database. With `activate`, the log takes the next batches.
    pub fn checkpoint(&mut self, database: &Database, batch: &Batch, activate: bool) -> Result<(), redb::Error> {
        let series = activate.then(|| self.next_series()).flatten();
        tables::write(database, self.logged.iter().chain([batch]), series)?;
        self.logged = series.zip(self.file.as_mut()).map(|(series, file)| {
            file.begin(series);
            Batch(Vec::with_capacity(FILE_BYTES as usize))
        });
        Ok(())
    }

    /// Deletes the file, unless the database depends on it.
    pub fn remove(self) {
        if let Some(path) = self.path.filter(|_| self.logged.is_none()) {
            // A file that remains is overwritten before its next use.
            let _ = fs::remove_file(path);
        }
    }

    /// Returns `None` if the file cannot be created. Every batch is then a transaction.
    fn next_series(&mut self) -> Option<u64> {
        if let (None, Some(path)) = (&self.file, &self.path) {
            let created = create(path).inspect_err(|error| {
                tracing::debug!(%error, "cannot create the ledger's write-ahead log");
                let _ = fs::remove_file(path);
            });
            self.file = created.ok();
        }
        self.file.as_ref().and(rialto_node_base::identity::random().ok()).map(u64::from_le_bytes)
    }
}

fn create(path: &Path) -> Result<WriteAheadLog, redb::Error> {
    let file = File::options().read(true).write(true).create(true).truncate(true).mode(MODE).open(path)?;
    let log = WriteAheadLog::create(Box::new(FileBackend::new(file)?), FILE_BYTES)?;
    sync_parent(path)?;
    Ok(log)
}

/// Reads the log file of the ledger at this path.
pub(super) fn read_beside(ledger: &Path) -> Result<Vec<u8>, OpenError> {
    fs::read(path_beside(ledger)).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => OpenError::Damaged("it is missing".into()),
        _ => OpenError::from(error),
    })
}

/// Moves the logged writes to the database, if the log was active when the last run ended.
pub(super) fn recover(
    database: &Database,
    read_file: impl FnOnce() -> Result<Vec<u8>, OpenError>,
) -> Result<(), OpenFailure> {
    let Some(series) = tables::log_series(database).map_err(OpenFailure::Other)? else { return Ok(()) };
    let logged = read_file().and_then(|file| write_ahead_log::read(&file, series)).map_err(|error| match error {
        OpenError::Damaged(cause) => OpenFailure::Damaged(format!("its write-ahead log is unusable ({cause})")),
        other => OpenFailure::Other(StoreError::Read(other.to_string())),
    })?;
    let written = tables::write(database, [&Batch(logged)], None);
    written.map_err(|error| OpenFailure::Other(StoreError::Write(error.to_string())))
}
