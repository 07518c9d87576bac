//! Keeps the log of a task for the log forwarder when the task's directory is removed.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rialto_storage::unless_absent;

use super::dir::TaskDir;
use super::log_file::is_empty;

/// The directory, beside that of the tasks, in which the logs wait. It exists only while the cluster has a receiver.
pub fn handover_dir(tasks: &Path) -> PathBuf {
    tasks.with_file_name("unforwarded")
}

/// Links an ended task's log and plan into [`handover_dir`], if that exists. The forwarder deletes them.
pub fn hand_over(dir: &TaskDir) -> io::Result<()> {
    let (Some(tasks), Some(claim)) = (dir.path().parent(), dir.path().file_name()) else { return Ok(()) };
    let target = handover_dir(tasks).join(claim);
    if !handover_dir(tasks).exists() || target.exists() || is_empty(dir.path()) || !dir.path().join("log").exists() {
        return Ok(());
    }
    // The forwarder must see all files or none.
    let draft = target.with_extension("new");
    let _ = fs::remove_dir_all(&draft);
    fs::create_dir(&draft)?;
    let link = |name: &str| unless_absent(fs::hard_link(dir.path().join(name), draft.join(name)));
    let linked = ["plan.json", "log.1", "log"].into_iter().try_for_each(link);
    linked.and_then(|()| fs::rename(&draft, target)).inspect_err(|_| drop(fs::remove_dir_all(&draft)))
}
