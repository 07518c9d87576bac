//! Tells a machine's faults from a task's own, for a start that failed before the task's program ran.
//!
//! The reason of a machine's fault begins with [`MACHINE_FAULT`]. It is text because it crosses the shim, the container
//! library's processes and the task's directory. A step that takes no input from the task marks all its errors with
//! [`of_machine`]. In any other step, only a shortage of the machine counts, so an unknown error fails the task at once.

use std::fmt::Display;

use nix::errno::Errno;
use nix::sys::statvfs::statvfs;
use rialto_data::wire::MACHINE_FAULT;
use rialto_node_images::NO_SPACE;
use rialto_node_task::dir::{Plan, TaskDir};

/// The errors of a machine that is short of processes, descriptors, memory or space, or whose disk fails.
const SHORTAGES: [Errno; 7] =
    [Errno::EAGAIN, Errno::EMFILE, Errno::ENFILE, Errno::ENOMEM, Errno::ENOBUFS, Errno::ENOSPC, Errno::EIO];

/// Below these, a task's own limits can keep its container from being created.
const PIDS_MIN: u64 = 8;
const MEMORY_BYTES_MIN: u64 = 16 << 20;
const FILES_MIN: u64 = 256;

/// A disk with less free space counts as full.
const FREE_BYTES_MIN: u64 = 16 << 20;

/// Marks a reason as the machine's fault.
pub fn of_machine(reason: impl Display) -> String {
    format!("{MACHINE_FAULT}{}", reason.to_string().replace(MACHINE_FAULT, ""))
}

/// Moves a mark to the front, after callers have added their context.
pub fn settle(reason: String) -> String {
    if reason.contains(MACHINE_FAULT) { of_machine(reason) } else { reason }
}

/// Marks a reason if it names a shortage.
pub fn if_shortage(reason: String) -> String {
    let is_shortage = SHORTAGES.iter().any(|errno| names(&reason, *errno)) || reason.contains(NO_SPACE);
    if is_shortage { of_machine(reason) } else { settle(reason) }
}

/// Judges a failure to prepare the task's mounts. A full volume or a small tmpfs is the task's own.
pub fn of_mounts(dir: &TaskDir, reason: String) -> String {
    if names(&reason, Errno::ENOSPC) && !is_disk_full(dir) { reason } else { if_shortage(reason) }
}

/// Judges a failure to create the container, in which the task's own limits already apply.
pub fn of_container(plan: &Plan, reason: String) -> String {
    let ulimits = &plan.container.ulimits;
    let has_tight_limit = plan.limits.pids < PIDS_MIN
        || plan.limits.memory_bytes.is_some_and(|bytes| bytes < MEMORY_BYTES_MIN)
        || ulimits.get("nofile").is_some_and(|limit| limit.soft < FILES_MIN)
        || ["nproc", "as", "data"].iter().any(|name| ulimits.contains_key(*name));
    if has_tight_limit {
        return reason;
    }

    // The kernel refuses a limit's value with these two errors. Any other means that the cgroup is broken or gone.
    let is_refused = names(&reason, Errno::EINVAL) || names(&reason, Errno::ERANGE);
    if reason.contains(&plan.cgroup) && !is_refused { of_machine(reason) } else { if_shortage(reason) }
}

/// Whether the disk with this directory is out of space or of inodes.
pub fn is_disk_full(dir: &TaskDir) -> bool {
    statvfs(dir.path()).is_ok_and(|disk| {
        // Some file systems count no inodes.
        let lacks_inodes = disk.files() > 0 && disk.files_available() == 0;
        lacks_inodes || disk.blocks_available().saturating_mul(disk.fragment_size()) < FREE_BYTES_MIN
    })
}

/// Whether a text contains an error in the form of the standard library or in that of `nix`.
fn names(text: &str, errno: Errno) -> bool {
    text.contains(&format!("(os error {})", errno as i32)) || text.contains(&errno.to_string())
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    #[test]
    fn only_shortages_and_marked_steps_are_the_machines_fault() {
        let cases = [
            (format!("cannot fork: {}", Errno::EAGAIN), true),
            (format!("image a: {}", io::Error::from(Errno::ENOSPC)), true),
            (format!("pre_start step 1 cannot start: {}", of_machine("no bridge")), true),
            (format!("bind mount /EIO: {}", io::Error::from(Errno::ENOENT)), false),
            ("pre_start step 1 exited with code 28".into(), false),
        ];
        for (reason, is_machines) in cases {
            let judged = if_shortage(reason);
            assert_eq!(judged.rfind(MACHINE_FAULT), is_machines.then_some(0), "{judged}");
        }
    }
}
