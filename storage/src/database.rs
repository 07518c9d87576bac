//! A redb database whose damage is detected instead of returned or turned into a panic.
//!
//! | Damage | Detection |
//! |---|---|
//! | A page changed while the file was closed | Opening verifies redb's checksum of every page in use. |
//! | A page changes while the file is open | `backend` compares each block that it reads with a hash in memory. |
//! | The last commit is damaged | redb takes that for a torn write and reverts the commit. `mark` shows that it was complete. |
//! | A page is so malformed that redb panics while verifying it | `panics` turns the panic into an error. |

mod backend;
mod mark;
mod panics;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::io;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use redb::{Builder, ReadableDatabase, ReadableTable, TableDefinition, TableError, WriteTransaction};

use backend::VerifyingBackend;

use crate::unless_absent;

/// One row, which counts the calls of [`Database::commit`]. Release 0a461c7 neither creates nor changes it.
const COMMITS: TableDefinition<(), u64> = TableDefinition::new("commits");

/// The errors with which Linux reports an unreadable sector or a failed file system checksum: `EIO`, `EBADMSG` and
/// `EUCLEAN`.
const MEDIA_ERRORS: [i32; 3] = [5, 74, 117];

/// The reason why a database could not be opened.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The file's content is not what was written.
    #[error("{0}")]
    Damaged(String),
    /// The file is not accessible: it is in use or forbidden, or its disk is full.
    #[error(transparent)]
    Unavailable(Box<redb::Error>),
}

impl OpenError {
    fn of(error: impl Into<redb::Error>) -> Self {
        use io::ErrorKind::{InvalidData, InvalidInput, UnexpectedEof};
        match error.into() {
            redb::Error::Corrupted(_) => Self::Damaged("a checksum or the header is wrong".into()),
            redb::Error::UpgradeRequired(_) => Self::Damaged("its header has an invalid version".into()),
            redb::Error::Io(error)
                if matches!(error.kind(), InvalidData | InvalidInput | UnexpectedEof)
                    || error.raw_os_error().is_some_and(|number| MEDIA_ERRORS.contains(&number)) =>
            {
                Self::Damaged(format!("reading it failed with \"{error}\""))
            }
            other => Self::Unavailable(Box::new(other)),
        }
    }
}

impl From<io::Error> for OpenError {
    fn from(error: io::Error) -> Self {
        Self::of(error)
    }
}

impl From<OpenError> for redb::Error {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Damaged(cause) => Self::Corrupted(cause),
            OpenError::Unavailable(error) => *error,
        }
    }
}

/// An open database. Begin transactions as in redb, and end durable ones with [`Database::commit`].
#[derive(Debug)]
pub struct Database {
    inner: redb::Database,
    /// The file that holds the commit mark. `None` for a database that was not opened by [`Database::open`].
    file: Option<File>,
    is_legacy: bool,
}

impl Database {
    /// Opens an existing file and verifies all of it. `cache_bytes` is the size of the page cache.
    pub fn open(path: &Path, cache_bytes: usize) -> Result<Self, OpenError> {
        let file = File::options().read(true).write(true).open(path).map_err(OpenError::of)?;
        // redb would initialize an empty file.
        if file.metadata().map_err(OpenError::of)?.len() == 0 {
            return Err(OpenError::Damaged("it is empty".into()));
        }
        let marked = mark::read(&file).unwrap_or(0);
        let backend = file.try_clone().map_err(redb::Error::from).and_then(|file| VerifyingBackend::new(file, path));
        let backend = backend.map_err(OpenError::of)?;
        let verify = || {
            let mut builder = Builder::new();
            builder.set_cache_size(cache_bytes).set_check_integrity_on_open(true);
            let inner = builder.create_with_backend(backend).map_err(OpenError::of)?;
            let commits = count_commits(&inner).map_err(OpenError::of)?;
            Ok((inner, commits))
        };
        let malformed = || Err(OpenError::Damaged("it contains a malformed page".into()));
        let (inner, commits) = panics::catch_silently(verify).unwrap_or_else(malformed)?;
        if commits < marked {
            return Err(OpenError::Damaged(format!("it ends at commit {commits}, but commit {marked} was complete")));
        }
        Ok(Self { inner, file: Some(file), is_legacy: commits == 0 })
    }

    /// Whether no transaction had been committed through this type when the file was opened. Release 0a461c7 verified no
    /// pages, so a file that it wrote may contain damaged rows under valid checksums.
    pub fn is_legacy(&self) -> bool {
        self.is_legacy
    }

    /// Commits a durable transaction. If it is missing later, [`Database::open`] reports damage.
    pub fn commit(&self, transaction: WriteTransaction) -> Result<(), redb::Error> {
        let commits = {
            let mut table = transaction.open_table(COMMITS)?;
            let commits = table.get(())?.map_or(0, |row| row.value()) + 1;
            table.insert((), commits)?;
            commits
        };
        transaction.commit()?;
        // The transaction is durable whether or not this succeeds, and an outdated mark causes no false alarm.
        let _ = self.file.as_ref().map(|file| mark::write(file, commits));
        Ok(())
    }
}

/// Wraps a database that needs no verification, such as a new one.
impl From<redb::Database> for Database {
    fn from(inner: redb::Database) -> Self {
        Self { inner, file: None, is_legacy: false }
    }
}

impl Deref for Database {
    type Target = redb::Database;

    fn deref(&self) -> &redb::Database {
        &self.inner
    }
}

fn count_commits(database: &redb::Database) -> Result<u64, redb::Error> {
    match database.begin_read()?.open_table(COMMITS) {
        Err(TableError::TableDoesNotExist(_)) => Ok(0),
        table => Ok(table?.get(())?.map_or(0, |row| row.value())),
    }
}

/// Gives a damaged file the additional name `FILE.damaged`, so that it can still be examined after it is replaced or
/// removed. An earlier file of that name is deleted. Returns the new name.
pub fn keep_damaged(path: &Path) -> io::Result<PathBuf> {
    let mut kept = path.as_os_str().to_owned();
    kept.push(".damaged");
    // Keep the earlier file if there is nothing to take its place.
    fs::metadata(path)?;
    unless_absent(fs::remove_file(&kept))?;
    fs::hard_link(path, &kept).or_else(|_| fs::copy(path, &kept).map(drop))?;
    Ok(kept.into())
}
