//! Stores the logs of tasks in `DATA/logs`, and keeps them within their time and their budget.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rialto_data::base::ids::ClaimId;
use rialto_node_base::host::{is_disk_full, is_disk_low};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_task::dir::TaskDir;
use rialto_node_task::log_file::{self, LogFile};
use rialto_storage::atomic_file::{self, Durability};

use crate::block::Block;
use crate::index::{Entry, Index, Name};
use crate::label::{Label, Scope};

/// A shared file is deleted as a whole, so it is closed at this size or this age. With a small budget or a short
/// retention, it is closed at a fraction of those.
const SHARED_BYTES_MAX: u64 = 4 << 20;
const SHARED_AGE_MAX_MS: u64 = 3_600_000;
const SHARED_PART: u64 = 16;
/// The archive uses this fraction of its budget while the disk is short of space.
const LOW_DISK_PART: u64 = 10;

/// The machine's settings for the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long a log stays. With `None`, only the budget limits it.
    pub keep_ms: Option<u64>,
    pub budget_bytes: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { keep_ms: Some(7 * 86_400_000), budget_bytes: 2 << 30 }
    }
}

/// One namespace's part of the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Usage {
    pub scope: Scope,
    pub bytes: u64,
    /// The compressed bytes that were deleted before their time or not stored, since the daemon started.
    pub dropped_bytes: u64,
}

/// The compressed logs on this machine. Clones share it.
#[derive(Clone)]
pub struct Archive(Arc<Shared>);

struct Shared {
    root: PathBuf,
    tasks: PathBuf,
    retention: Retention,
    /// Loaded on first use, so that a large archive does not delay the daemon's start.
    index: OnceLock<Mutex<Index>>,
    /// Held while logs are stored, so that no file has two writers.
    storing: Mutex<()>,
    /// Limits the warnings to the first of a series of failures.
    is_failing: AtomicBool,
}

impl Archive {
    /// Refers to the archive in a data directory. `tasks` is the parent of the task directories.
    pub fn new(data: &Path, tasks: PathBuf, retention: Retention) -> Self {
        let (root, index, storing, is_failing) = (data.join("logs"), OnceLock::new(), Mutex::new(()), false.into());
        Self(Arc::new(Shared { root, tasks, retention, index, storing, is_failing }))
    }

    /// Whether the machine archives any output.
    pub fn is_enabled(&self) -> bool {
        self.0.retention.keep_ms != Some(0)
    }

    /// Whether anything has ever been stored.
    pub fn exists(&self) -> bool {
        self.0.root.exists()
    }

    /// Stores the closed files of a running task's log.
    pub fn store_closed_files(&self, claim: ClaimId) {
        self.store(claim, false);
    }

    /// Stores the rest of an ended task's log. Call it before the task's directory is deleted.
    pub fn store_ended(&self, claim: ClaimId) {
        self.store(claim, true);
    }

    fn store(&self, claim: ClaimId, has_ended: bool) {
        let dir = self.tasks().join(claim.hex());
        if log_file::is_empty(&dir) {
            return;
        }
        let Some(label) = self.label(claim).filter(|label| self.is_enabled() && !label.is_internal) else {
            return log_file::open_all(&dir).iter().flatten().for_each(|file| log_file::release(&dir, file.base));
        };
        let result = self.store_files(claim, &label, has_ended);
        let was_failing = self.0.is_failing.swap(result.is_err(), Ordering::Relaxed);
        if let (Err(error), false) = (result, was_failing) {
            tracing::warn!(%error, task = label.task, "cannot archive the task's log");
        }
    }

    fn store_files(&self, claim: ClaimId, label: &Label, has_ended: bool) -> io::Result<()> {
        let _only_writer = self.0.storing.lock().unwrap_or_else(PoisonError::into_inner);
        let dir = self.tasks().join(claim.hex());
        let mut files = log_file::open_all(&dir)?;
        let end = files.last().map_or(Ok(0), LogFile::end)?;
        let is_whole = matches!(&files[..], [only] if only.base == 0);
        if !has_ended {
            files.pop();
        }
        let mut result = Ok(());
        for file in files {
            // One damaged file must not cost the others.
            result = result.and(self.store_file(claim, label, &file, is_whole));
            log_file::release(&dir, file.base);
        }
        let mut index = self.index();
        if let Some((bytes_max, files)) = label.bytes_max.zip(index.0.get(&label.scope)) {
            let mut parts: Vec<u64> = files.parts_of(claim).map(|(position, _)| position).collect();
            // The newest two parts are the size of the log in the task's directory, which already follows the limit.
            parts.truncate(parts.len().saturating_sub(if has_ended { 2 } else { 0 }));
            for position in parts.into_iter().filter(|position| end.saturating_sub(*position) > bytes_max) {
                self.delete(&mut index, &label.scope, Name::Part(claim, position));
            }
        }
        self.keep_budget(&mut index);
        result
    }

    fn store_file(&self, claim: ClaimId, label: &Label, file: &LogFile, is_whole: bool) -> io::Result<()> {
        let (scope, name) = (&label.scope, Name::Part(claim, file.base));
        if self.index().0.get(scope).is_some_and(|files| files.entries().contains_key(&name)) {
            return Ok(());
        }
        let (outputs, end) = file.read()?;
        if outputs.is_empty() {
            return Ok(());
        }
        let bytes = Block::new(claim, &label.task, file.base..end, &outputs).encode()?;
        let written = self.create_directory(scope).and_then(|()| match is_whole {
            true => self.append(scope, &bytes),
            false => self.write_part(scope, name, &bytes),
        });
        if written.is_err() {
            self.index().0.entry(scope.clone()).or_default().dropped_bytes += bytes.len() as u64;
        }
        written
    }

    fn create_directory(&self, scope: &Scope) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(self.0.root.join(scope.directory()))?;
        if is_disk_full(&self.0.root) { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
    }

    fn write_part(&self, scope: &Scope, name: Name, bytes: &[u8]) -> io::Result<()> {
        let path = self.path(scope, name);
        atomic_file::replace(&path, &path.with_extension("new"), bytes, Durability::OldOrNew)?;
        let entry = Entry { bytes: bytes.len() as u64, written_ms: wall_ms() };
        self.index().0.entry(scope.clone()).or_default().insert(name, entry);
        Ok(())
    }

    /// Adds a block to a shared file. It does not sync, because a machine may finish hundreds of tasks per second.
    fn append(&self, scope: &Scope, bytes: &[u8]) -> io::Result<()> {
        let (Retention { keep_ms, budget_bytes }, now) = (self.0.retention, wall_ms());
        let age_max = keep_ms.map_or(SHARED_AGE_MAX_MS, |ms| SHARED_AGE_MAX_MS.min(ms / SHARED_PART));
        let mut index = self.index();
        let files = index.0.entry(scope.clone()).or_default();
        let size = |number: u64| files.entries().get(&Name::Shared(number)).map(|entry| entry.bytes);
        let has_room = |bytes: u64| bytes < SHARED_BYTES_MAX.min(budget_bytes / SHARED_PART);
        let open =
            files.appends_to.filter(|begun| now.abs_diff(*begun) <= age_max && size(*begun).is_some_and(has_room));
        let number = open.or_else(|| (now..u64::MAX).find(|number| size(*number).is_none())).unwrap_or(now);
        let (name, before) = (Name::Shared(number), size(number).unwrap_or(0));
        // After a failure, the file may end with a partial block.
        files.appends_to = None;
        let mut file = File::options().append(true).create(true).open(self.path(scope, name))?;
        let written = file.write_all(bytes);
        let added = if written.is_ok() { bytes.len() as u64 } else { 0 };
        files.insert(name, Entry { bytes: before + added, written_ms: now });
        files.appends_to = written.is_ok().then_some(number);
        written
    }

    /// Deletes the logs that are too old or exceed the budget, and those of the scopes that `is_removed` selects.
    pub fn sweep(&self, now_ms: u64, is_removed: impl Fn(&Scope) -> bool) {
        let _only_writer = self.0.storing.lock().unwrap_or_else(PoisonError::into_inner);
        let mut index = self.index();
        let is_old =
            |entry: &Entry| self.0.retention.keep_ms.is_some_and(|ms| entry.written_ms.saturating_add(ms) <= now_ms);
        for scope in index.0.keys().cloned().collect::<Vec<_>>() {
            let is_removed = is_removed(&scope);
            let due = index.0[&scope].entries().iter().filter(|(_, entry)| is_removed || is_old(entry));
            for name in due.map(|(name, _)| *name).collect::<Vec<_>>() {
                self.delete(&mut index, &scope, name);
            }
            if is_removed {
                index.0.remove(&scope);
                let _ = fs::remove_dir(self.0.root.join(scope.directory()));
            }
        }
        self.keep_budget(&mut index);
    }

    fn keep_budget(&self, index: &mut Index) {
        let budget = self.0.retention.budget_bytes / if is_disk_low(&self.0.root) { LOW_DISK_PART } else { 1 };
        while let Some((scope, name)) = index.surplus(budget) {
            let bytes = self.delete(index, &scope, name);
            index.0.entry(scope).or_default().dropped_bytes += bytes;
        }
    }

    /// Returns the file's size.
    fn delete(&self, index: &mut Index, scope: &Scope, name: Name) -> u64 {
        let path = self.path(scope, name);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, path = %path.display(), "cannot delete an archived log");
        }
        index.0.get_mut(scope).and_then(|files| files.remove(name)).map_or(0, |entry| entry.bytes)
    }

    pub fn usage(&self) -> Vec<Usage> {
        let index = self.index();
        let scopes = index.0.iter();
        scopes
            .map(|(scope, files)| Usage {
                scope: scope.clone(),
                bytes: files.cost(),
                dropped_bytes: files.dropped_bytes,
            })
            .collect()
    }

    pub(crate) fn label(&self, claim: ClaimId) -> Option<Label> {
        Label::of(&TaskDir::at(self.tasks().join(claim.hex())).read_plan().ok()?)
    }

    pub(crate) fn tasks(&self) -> &Path {
        &self.0.tasks
    }

    pub(crate) fn path(&self, scope: &Scope, name: Name) -> PathBuf {
        self.0.root.join(scope.directory()).join(name.to_string())
    }

    pub(crate) fn index(&self) -> MutexGuard<'_, Index> {
        let index = self.0.index.get_or_init(|| Index::load(&self.0.root).into());
        index.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
