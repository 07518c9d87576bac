//! The tasks that use a volume, which must die with its mount.
//!
//! The list is on disk, so that it outlives both the daemon and the copy's process. Its files are empty, so that it also
//! works on a full disk.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use nix::libc;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::process::Pidfd;

use crate::layout::Layout;

/// How long a task may take to create its cgroup.
const START_TIME_MAX: Duration = Duration::from_secs(600);
/// How often to kill the processes that a task has forked meanwhile.
const KILL_ROUNDS: usize = 20;
/// Stands for `/` in a file's name.
const SLASH: &str = "%";

pub(crate) struct Tasks(PathBuf);

impl Tasks {
    pub fn of(layout: &Layout) -> Self {
        Self(layout.tasks())
    }

    /// Adds a task's cgroup, and forgets those of ended tasks.
    pub fn add(&self, cgroup: &str) -> io::Result<()> {
        let cgroup = cgroup.trim_matches('/');
        if cgroup.contains(SLASH) || cgroup.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("{cgroup:?} is not the cgroup of a task")));
        }
        let hierarchies = Hierarchies::find()?;
        for (file, cgroup) in self.list() {
            let added = fs::metadata(&file).and_then(|file| file.modified()).unwrap_or(SystemTime::UNIX_EPOCH);
            let may_start = added.elapsed().is_ok_and(|age| age < START_TIME_MAX);
            if !may_start && !hierarchies.paths(&cgroup).any(|path| path.exists()) {
                let _ = fs::remove_file(file);
            }
        }
        fs::create_dir_all(&self.0)?;
        File::create(self.0.join(cgroup.replace('/', SLASH))).map(drop)
    }

    /// Returns whether the cgroup of any task has a process.
    pub fn are_running(&self) -> bool {
        self.list().any(|(_, cgroup)| is_running(&cgroup))
    }

    pub fn kill(&self) {
        self.list().for_each(|(_, cgroup)| kill(&cgroup));
    }

    fn list(&self) -> impl Iterator<Item = (PathBuf, String)> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries.filter_map(|entry| Some((entry.path(), entry.file_name().to_str()?.replace(SLASH, "/"))))
    }
}

pub(crate) fn is_running(cgroup: &str) -> bool {
    Hierarchies::find().is_ok_and(|hierarchies| !hierarchies.processes(cgroup).is_empty())
}

/// Sends SIGKILL to all processes of a task. It does not wait, because they may be blocked on the volume.
pub(crate) fn kill(cgroup: &str) {
    let Ok(hierarchies) = Hierarchies::find() else { return };
    let mut killed = BTreeSet::new();
    for _ in 0..KILL_ROUNDS {
        let mut found = hierarchies.processes(cgroup);
        found.retain(|pid| killed.insert(*pid));
        if found.is_empty() {
            return;
        }
        for process in found.into_iter().flat_map(Pidfd::of) {
            let _ = process.signal(libc::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_that_would_include_other_processes_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let tasks = Tasks(dir.path().join("tasks"));
        for cgroup in ["", "/", "a/..", "a//b", ".", "a%b"] {
            assert_eq!(tasks.add(cgroup).unwrap_err().kind(), io::ErrorKind::InvalidInput, "{cgroup}");
        }
        tasks.add("/rialto/peer/task").unwrap();
        assert_eq!(tasks.list().map(|(_, cgroup)| cgroup).collect::<Vec<_>>(), ["rialto/peer/task"]);
    }
}
