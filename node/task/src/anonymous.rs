//! Keeps the anonymous volumes of replicas across their tasks, in `DATA/executor/volumes/ID`.
//!
//! Each such directory has the file `task`, which names the replica, and one volume for each path in the container.
//!
//! A deletion has three steps: the caller nominates a replica, confirms with the brain that it has no task here, and
//! deletes. A task that starts after the confirmation cancels the nomination, so its volumes never vanish under it.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use rialto_data::base::ids::TaskId;
use rialto_data::model::volume_scan::anonymous_id;

use crate::dir::TaskDir;
use crate::mounts::{Source, alone, clear};
use crate::volumes::DATA;

const TASK: &str = "task";
/// A directory gets this extension before it is deleted, so that no task finds a part of it.
const GOING: &str = "going";

/// The directories that may be deleted. The lock keeps a deletion from starting while a task's directory is created.
fn nominated() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    static NOMINATED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    NOMINATED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The directory `DATA/executor/volumes`.
#[derive(Clone, Debug)]
pub struct AnonymousVolumes(PathBuf);

impl AnonymousVolumes {
    /// Refers to the store in a data directory. It is created with its first volume.
    pub fn at(data: &Path) -> Self {
        Self(data.join("executor/volumes"))
    }

    /// The directory with all anonymous volumes of a replica.
    pub fn dir(&self, task: &TaskId) -> PathBuf {
        self.0.join(anonymous_id(task).hex())
    }

    /// Returns the `data` of the replica's volume at a path in the container, and creates it if necessary.
    pub fn make(&self, task: &TaskId, at: &str) -> io::Result<PathBuf> {
        let mut nominated = nominated();
        nominated.remove(&self.dir(task));
        let data = self.place(task, at)?.join(DATA);
        fs::create_dir_all(&data).map(|()| data)
    }

    /// Creates the replica's directory, and returns the path of one volume in it.
    fn place(&self, task: &TaskId, at: &str) -> io::Result<PathBuf> {
        let dir = self.dir(task);
        if owner(&dir).is_none() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            fs::write(dir.join(TASK), serde_json::to_vec(task)?)?;
        }
        let parts: Vec<&str> = at.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
        Ok(dir.join(&blake3::hash(parts.join("/").as_bytes()).to_hex()[..16]))
    }

    /// Takes over the volumes that an older version has put in the directory of a running task. Its mounts follow.
    pub fn take_over(&self, task: &TaskId, from: &TaskDir) -> io::Result<()> {
        let mounts = from.read_plan().map(|plan| plan.mounts).unwrap_or_default();
        for mounted in mounts.iter().filter(|one| one.source == Source::Volume && one.from.is_dir()) {
            if let Some(volume) = mounted.from.parent().filter(|volume| volume.starts_with(from.volumes())) {
                fs::rename(volume, self.place(task, &mounted.at)?)?;
            }
        }
        Ok(())
    }

    /// The replicas that have volumes here.
    pub fn tasks(&self) -> BTreeSet<TaskId> {
        self.entries().filter(|dir| dir.extension().is_none()).filter_map(|dir| owner(&dir)).collect()
    }

    /// Completes earlier deletions, and then makes these replicas the only candidates for the next one.
    pub fn nominate(&self, tasks: &[TaskId]) -> io::Result<()> {
        self.finish_deletions()?;
        let mut nominated = nominated();
        nominated.retain(|dir| !dir.starts_with(&self.0));
        nominated.extend(tasks.iter().map(|task| self.dir(task)));
        Ok(())
    }

    /// Deletes the volumes of these replicas, if they are still nominated and no process uses them.
    pub fn delete(&self, tasks: &[TaskId]) -> io::Result<()> {
        tasks.iter().try_for_each(|task| self.set_aside(task)).and(self.finish_deletions())
    }

    fn finish_deletions(&self) -> io::Result<()> {
        self.entries().filter(|dir| dir.extension().is_some()).try_for_each(|dir| clear(&dir))
    }

    fn set_aside(&self, task: &TaskId) -> io::Result<()> {
        let (dir, mut nominated) = (self.dir(task), nominated());
        if !nominated.remove(&dir) {
            return Ok(());
        }
        let volumes = fs::read_dir(&dir)?.flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
        let locks: Option<Vec<_>> = volumes.map(|volume| alone(&volume)).collect::<io::Result<_>>()?;
        locks.map_or(Ok(()), |_held| fs::rename(&dir, dir.with_extension(GOING)))
    }

    fn entries(&self) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.path())
    }
}

fn owner(dir: &Path) -> Option<TaskId> {
    serde_json::from_slice(&fs::read(dir.join(TASK)).ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_finds_its_volumes_until_they_are_deleted() {
        let data = tempfile::tempdir().unwrap();
        let store = AnonymousVolumes::at(data.path());
        let [first, second] = ["1", "2"].map(|slot| TaskId { slot: slot.into(), ..TaskId::default() });
        let made = store.make(&first, "/db/data").unwrap();
        fs::write(made.join("rows"), "1").unwrap();
        assert!(store.make(&first, "/db/data/").unwrap().join("rows").exists());
        for (task, at) in [(&first, "/db"), (&second, "/db/data")] {
            assert!(!store.make(task, at).unwrap().join("rows").exists());
        }
        let user = alone(made.parent().unwrap()).unwrap();
        let delete = |tasks: &[TaskId]| store.nominate(tasks).and_then(|()| store.delete(tasks)).unwrap();
        delete(&[first.clone(), second]);
        assert_eq!(store.tasks(), BTreeSet::from([first.clone()]));
        drop(user);
        delete(&[first]);
        assert_eq!(store.entries().count(), 0);
    }

    #[test]
    fn a_start_during_a_deletion_keeps_its_data() {
        let data = tempfile::tempdir().unwrap();
        let (store, tasks) = (AnonymousVolumes::at(data.path()), [TaskId::default()]);
        let rows = store.make(&tasks[0], "/db").unwrap().join("rows");
        fs::write(&rows, "1").unwrap();
        store.nominate(&tasks).unwrap();
        // The task has its directory, and its shim has not locked it yet.
        store.make(&tasks[0], "/db").unwrap();
        store.delete(&tasks).unwrap();
        assert!(rows.exists());
    }
}
