//! Shows a snapshot to the task that backs it up.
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

use crate::mounts::{Mounted, Source};

const SOURCES: &str = "backup-sources";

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

/// Withdraws the offers of an earlier run of the daemon.
pub fn clear(data: &Path) {
    for link in fs::read_dir(data.join(SOURCES)).into_iter().flatten().flatten() {
        let _ = fs::remove_file(link.path());
    }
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
