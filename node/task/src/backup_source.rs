//! Shows a snapshot to the task that backs it up, or a scratch directory to the task that reads a backup.
//!
//! A task's specification names no snapshot. The daemon creates a symlink in `DATA/backup-sources` that is named after
//! the task's app, so a user cannot ask for such a mount.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rialto_data::model::TaskSpec;
use rialto_data::model::backup_task::BackupTask;
use rialto_data::model::namespace::qualify;
use rialto_node_base::sys::remove_tree::remove_tree;

use crate::mounts::{Mounted, Source};
use crate::volumes::DATA;

const SOURCES: &str = "backup-sources";
/// The extension of the link to a scratch directory, and the start of the name of such a directory.
const SCRATCH: &str = ".scratch";

/// The offer of a directory to one backup task. Dropping it withdraws the offer.
pub struct OfferedSource(PathBuf);

impl OfferedSource {
    /// Offers `directory` to the backup task of an app that starts on the machine with the data directory `data`.
    pub fn new(data: &Path, namespace: &str, app: &str, directory: &Path) -> io::Result<Self> {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(data.join(SOURCES))?;
        let link = link_of(data, namespace, app);
        symlink(directory.canonicalize()?, &link).map(|()| Self(link))
    }
}

/// A directory that restic fills with a backup. It is laid out like a volume's. Dropping it deletes it.
pub struct Scratch(PathBuf);

impl Scratch {
    /// The path in the container of a directory for restic's cache. The files go to [`BackupTask::DATA`].
    pub const CACHE: &str = "/cache";

    /// Creates one in the data directory `data`. No other may have the name.
    pub fn new(data: &Path, name: &str) -> io::Result<Self> {
        let scratch = Self(data.join(SOURCES).join(format!("{SCRATCH}-{name}")));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(scratch.data())?;
        fs::DirBuilder::new().mode(0o700).create(cache_of(&scratch.0))?;
        Ok(scratch)
    }

    pub fn root(&self) -> &Path {
        &self.0
    }

    /// The directory with the backup's files. A task can change its content, but cannot replace it.
    pub fn data(&self) -> PathBuf {
        self.0.join(DATA)
    }

    /// Offers the directory to the backup task of an app, for writing.
    pub fn offer(&self, data: &Path, namespace: &str, app: &str) -> io::Result<OfferedSource> {
        OfferedSource::new(data, namespace, &format!("{app}{SCRATCH}"), &self.0)
    }

    /// Deletes the files now. It blocks.
    pub fn clear(&self) -> io::Result<()> {
        remove_tree(&self.data())
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        delete_in_background(std::mem::take(&mut self.0));
    }
}

fn cache_of(scratch: &Path) -> PathBuf {
    scratch.join("cache")
}

/// After a failure, the next start deletes the rest.
fn delete_in_background(dir: PathBuf) {
    let _ = std::thread::Builder::new().name("rialto-delete".into()).spawn(move || remove_tree(&dir));
}

impl Drop for OfferedSource {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// An empty directory, which stands for a volume that no task has used.
pub fn empty(data: &Path) -> io::Result<PathBuf> {
    let path = data.join(SOURCES).join(".empty");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).map(|()| path)
}

/// Withdraws the offers of an earlier run of the daemon, and deletes its scratch directories.
pub fn clear(data: &Path) {
    for entry in fs::read_dir(data.join(SOURCES)).into_iter().flatten().flatten() {
        if fs::remove_file(entry.path()).is_err() && entry.file_name().to_string_lossy().starts_with(SCRATCH) {
            delete_in_background(entry.path());
        }
    }
}

/// The writable mounts of the scratch directory that is offered to a task, if any.
pub fn scratch_mounts(data: &Path, task: &TaskSpec) -> Vec<Mounted> {
    if task.container.options().backup.is_none() {
        return Vec::new();
    }
    let app = &task.task.app;
    let Ok(root) = fs::read_link(link_of(data, &app.namespace, &format!("{}{SCRATCH}", app.name))) else {
        return Vec::new();
    };
    let mount = |from, at: &str| Mounted { from, at: at.into(), read_only: false, fill: false, source: Source::Own };
    vec![mount(root.join(DATA), BackupTask::DATA), mount(cache_of(&root), Scratch::CACHE)]
}

/// The read-only mount of the directory that is offered to a task, if any.
pub fn mount(data: &Path, task: &TaskSpec) -> Option<Mounted> {
    task.container.options().backup.as_ref()?;
    let from = fs::read_link(link_of(data, &task.task.app.namespace, &task.task.app.name)).ok()?;
    Some(Mounted { from, at: BackupTask::DATA.into(), read_only: true, fill: false, source: Source::Own })
}

fn link_of(data: &Path, namespace: &str, app: &str) -> PathBuf {
    data.join(SOURCES).join(qualify(namespace, app))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_backup_task_of_the_named_app_gets_the_mount() {
        let data = tempfile::tempdir().unwrap();
        let task = |namespace: &str, is_marked: bool| {
            let mut task = TaskSpec::default();
            (task.task.app.namespace, task.task.app.name) = (namespace.into(), "backup-1".into());
            if is_marked {
                task.container =
                    BackupTask::app(1, "m1", "h".into(), None).services[BackupTask::SERVICE].container.clone();
            }
            mount(data.path(), &task)
        };
        let offer = OfferedSource::new(data.path(), "team", "backup-1", data.path()).unwrap();
        assert!(task("team", true).unwrap().read_only);
        assert_eq!((task("team", false), task("default", true)), (None, None));
        drop(offer);
        assert_eq!(task("team", true), None);
    }
}
