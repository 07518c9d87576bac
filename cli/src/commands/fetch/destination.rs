//! The local directory that receives the outputs of a run, with one directory for each task.
//!
//! A task's directory appears whole or not at all. A note in `.rialto` says which attempt it holds. A repeated fetch
//! therefore skips what it has, and never replaces a directory that came from elsewhere.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use tempfile::TempDir;

/// Holds the notes and the downloads in progress.
const NOTES: &str = ".rialto";

/// The start of the name of a scratch directory.
const SCRATCH: &str = ".fetching-";

/// The directory of a download in progress. It is deleted on drop, and locked until then.
pub struct Scratch {
    _dir: TempDir,
    _lock: File,
}

/// The place of one task's output.
pub struct Destination {
    pub dir: PathBuf,
    notes: PathBuf,
    note: PathBuf,
    task: String,
    claim: String,
}

impl Destination {
    /// The place of an attempt below `parent`. The cluster has chosen `index`.
    pub fn new(parent: &Path, index: &str, task: &str, claim: &str) -> io::Result<Self> {
        if !is_visible_name(index) {
            return Err(io::Error::other(format!("{index} cannot be the name of a directory")));
        }
        let notes = parent.join(NOTES);
        Ok(Self { dir: parent.join(index), note: notes.join(index), notes, task: task.into(), claim: claim.into() })
    }

    /// Whether the directory holds this attempt already. Fails if it holds anything but an output of this task.
    pub fn is_current(&self) -> io::Result<bool> {
        if fs::symlink_metadata(&self.dir).is_err() {
            return Ok(false);
        }
        let note = fs::read_to_string(&self.note).unwrap_or_default();
        let mut words = note.split(' ');
        match words.next().zip(words.next()) {
            Some((task, claim)) if task == self.task => Ok(claim == self.claim),
            _ => Err(io::Error::other(format!(
                "{} exists, and is not from this run; name another directory",
                self.dir.display()
            ))),
        }
    }

    /// Creates a scratch directory, and returns it with the empty directory in it that takes the download.
    pub fn prepare(&self) -> io::Result<(Scratch, PathBuf)> {
        fs::create_dir_all(&self.notes)?;
        let scratch = tempfile::Builder::new().prefix(SCRATCH).tempdir_in(&self.notes)?;
        let lock = File::open(scratch.path())?;
        // On a file system without locks, no other fetch deletes the directory either.
        let _ = lock.try_lock();

        let download = scratch.path().join("new");
        fs::create_dir(&download)?;
        Ok((Scratch { _dir: scratch, _lock: lock }, download))
    }

    /// Puts a complete download in the place of the directory.
    pub fn commit(&self, download: &Path, success_id: Option<&str>) -> io::Result<()> {
        // In this order, an interruption never leaves a directory with the wrong note.
        if fs::symlink_metadata(&self.dir).is_ok() {
            fs::rename(&self.dir, download.with_file_name("old"))?;
        }
        fs::write(&self.note, format!("{} {} {}", self.task, self.claim, success_id.unwrap_or_default()))?;
        fs::rename(download, &self.dir)
    }
}

/// Deletes the downloads that interrupted fetches have left below `parent`.
pub fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent.join(NOTES)).into_iter().flatten().flatten() {
        let is_scratch = entry.file_name().to_string_lossy().starts_with(SCRATCH);
        if is_scratch && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// The directory below `parent` to which an earlier fetch has brought this success, if it still exists.
pub fn fetched_before(parent: &Path, index: &str, success_id: &str) -> Option<PathBuf> {
    if !is_visible_name(index) {
        return None;
    }
    let note = fs::read_to_string(parent.join(NOTES).join(index)).ok()?;
    let dir = parent.join(index);
    (note.split(' ').nth(2) == Some(success_id) && dir.is_dir()).then_some(dir)
}

/// The directory for an output whose path in the container is `path`, if the user names none.
pub fn default_parent(path: &str) -> PathBuf {
    path.rsplit('/').next().filter(|name| is_visible_name(name)).unwrap_or("out").into()
}

fn is_visible_name(name: &str) -> bool {
    let is_name = matches!(Path::new(name).components().next(), Some(Component::Normal(_)));
    is_name && !name.starts_with('.') && !name.contains('/')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_attempt_of_the_same_task_is_replaced() {
        let parent = tempfile::tempdir().unwrap();
        let place = |task: &str, claim: &str| Destination::new(parent.path(), "1", task, claim).unwrap();
        for claim in ["first", "second"] {
            let destination = place("a.run.1", claim);
            assert!(!destination.is_current().unwrap());

            let (_scratch, download) = destination.prepare().unwrap();
            fs::write(download.join(claim), "").unwrap();
            destination.commit(&download, Some(claim)).unwrap();
            assert!(destination.is_current().unwrap());
        }

        assert!(parent.path().join("1/second").exists() && !parent.path().join("1/first").exists());
        assert!(place("b.run.1", "other").is_current().is_err());

        let is_fetched = |success_id: &str| fetched_before(parent.path(), "1", success_id).is_some();
        assert!(is_fetched("second") && !is_fetched("first"));
        fs::remove_dir_all(parent.path().join("1")).unwrap();
        assert!(!is_fetched("second"));
    }

    #[test]
    fn only_an_interrupted_download_is_deleted() {
        let parent = tempfile::tempdir().unwrap();
        let destination = Destination::new(parent.path(), "1", "a.run.1", "claim").unwrap();
        let (_scratch, download) = destination.prepare().unwrap();
        let abandoned = parent.path().join(".rialto/.fetching-abandoned");
        fs::create_dir_all(abandoned.join("new")).unwrap();

        remove_abandoned(parent.path());
        assert!(download.exists() && !abandoned.exists());
    }

    #[test]
    fn names_from_the_cluster_stay_in_the_directory() {
        for index in ["", "..", "/a", "a/b", ".rialto"] {
            assert!(Destination::new(Path::new("out"), index, "a.run.1", "claim").is_err(), "{index}");
        }
        assert_eq!(
            ["/project/plots", "/a/.git", "/.."].map(default_parent),
            ["plots", "out", "out"].map(PathBuf::from)
        );
    }
}
