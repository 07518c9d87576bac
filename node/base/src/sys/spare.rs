//! Ranks spare tasks below all other work in the kernel's schedulers.
//!
//! The tasks in `…/rialto/PEER` have their spare counterparts in `…/rialto-spare/PEER`. The idle policy of a cgroup
//! holds only against its siblings. As a sibling of `rialto`, this one also yields to the proxy and the tunnel, on which
//! the latency of ordinary tasks depends.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use nix::errno::Errno;
use nix::libc;

use super::cgroup::Hierarchies;

/// The end of the name of the idle cgroup.
pub const SUFFIX: &str = "-spare";
/// The highest `oom_score_adj`.
const OOM_SCORE: &str = "1000";
/// From `linux/ioprio.h`.
const IOPRIO_WHO_PROCESS: libc::c_int = 1;
const IOPRIO_IDLE: libc::c_int = 3 << 13;

/// Returns the parent of a peer's spare tasks, given that of its ordinary tasks.
pub fn parent_beside(prefix: &str) -> String {
    match prefix.trim_matches('/').rsplit_once('/') {
        Some((peers, peer)) => format!("{peers}{SUFFIX}/{peer}"),
        None => format!("{}{SUFFIX}", prefix.trim_matches('/')),
    }
}

/// Gives the existing `cgroup` of a spare task idle CPU priority and the least I/O weight.
pub fn demote_cgroup(hierarchies: &Hierarchies, cgroup: &str) -> io::Result<()> {
    let task = Path::new(cgroup.trim_matches('/'));
    let idle = task.ancestors().find(|path| path.to_string_lossy().ends_with(SUFFIX));
    let idle = idle.ok_or_else(|| io::Error::other(format!("{cgroup} is not the cgroup of a spare task")))?;
    let set = |controller: &str, cgroup: &Path, name: &str, value: &str| {
        let top = hierarchies.of(controller).ok_or(io::ErrorKind::NotFound)?;
        File::options().write(true).open(top.join(cgroup).join(name))?.write_all(value.as_bytes())
    };
    // Each of these files exists only with one cgroup version or I/O scheduler.
    for (controller, cgroup, name, value) in [
        ("io", idle, "io.weight", "1"),
        ("io", idle, "io.bfq.weight", "1"),
        ("blkio", idle, "blkio.bfq.weight", "1"),
        // Unlike a process's I/O class, these also cover writeback, and the task cannot change them.
        ("io", task, "io.prio.class", "idle"),
        ("blkio", task, "blkio.prio.class", "idle"),
        // The task returns to the queue as a whole.
        ("memory", task, "memory.oom.group", "1"),
    ] {
        let _ = set(controller, cgroup, name, value);
    }
    // `cpu.idle` needs Linux 5.15.
    set("cpu", idle, "cpu.idle", "1")
        .or_else(|_| set("cpu", idle, "cpu.weight", "1"))
        .or_else(|_| set("cpu", idle, "cpu.shares", "2"))
}

/// Makes a process and its future children the OOM killer's first victims, and puts them in the idle I/O class.
pub fn demote_process(pid: i32) -> io::Result<()> {
    std::fs::write(format!("/proc/{pid}/oom_score_adj"), OOM_SCORE)?;
    // SAFETY: the call takes only integers.
    match Errno::result(unsafe { libc::syscall(libc::SYS_ioprio_set, IOPRIO_WHO_PROCESS, pid, IOPRIO_IDLE) }) {
        Ok(_) | Err(Errno::ENOSYS) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_idle_cgroup_is_a_sibling_of_that_of_all_peers() {
        assert_eq!(parent_beside("rialto/ab12"), "rialto-spare/ab12");
        assert_eq!(parent_beside("/a.slice/b-tasks.service/rialto/ab12"), "a.slice/b-tasks.service/rialto-spare/ab12");
        assert_eq!(parent_beside("/alone/"), "alone-spare");
    }

    /// Plain files stand in for the kernel's.
    #[test]
    fn a_kernel_without_the_idle_policy_gets_the_least_weight() {
        let root = tempfile::tempdir().unwrap();
        let (hierarchies, idle) = (Hierarchies::unified_at(root.path()), root.path().join("rialto-spare"));
        fs::create_dir(&idle).unwrap();
        fs::write(root.path().join("cgroup.controllers"), "cpu memory\n").unwrap();
        let demote = || demote_cgroup(&hierarchies, "/rialto-spare/peer/task");
        assert!(demote().is_err(), "a spare task never runs at ordinary priority");
        for name in ["cpu.weight", "cpu.idle"] {
            fs::write(idle.join(name), "").unwrap();
            demote().unwrap();
            assert_eq!(fs::read_to_string(idle.join(name)).unwrap(), "1");
        }
        assert!(demote_cgroup(&hierarchies, "/rialto/peer/task").is_err());
    }
}
