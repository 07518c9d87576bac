//! Kills a spare task when its machine is short of memory, and records that this is why it ended.
//!
//! The record is an empty file in the task's directory, so it survives a restart of the daemon.

use std::fs::File;

use nix::libc;
use nix::sched::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};
use nix::unistd::Pid;
use rialto_data::model::options::Tier;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::memory::MemoryMeter;
use rialto_node_base::sys::process::Pidfd;

use super::dir::{Plan, TaskDir};

const MARK: &str = "evicted";

impl Plan {
    pub fn is_spare(&self) -> bool {
        self.container.options().tier == Tier::Spare
    }
}

/// Records that a task is killed for its machine's memory. If that fails, the kill counts as the task's failure.
pub fn mark(dir: &TaskDir) {
    let _ = File::create(dir.path().join(MARK));
}

pub fn is_marked(dir: &TaskDir) -> bool {
    dir.path().join(MARK).exists()
}

/// Returns whether the kernel has just killed a process of the task for memory. Marks a spare task whose own limit was not
/// the cause. Call it before the task's cgroup is removed.
pub fn note_oom_kill(dir: &TaskDir, plan: &Plan, hierarchies: &Hierarchies) -> bool {
    let was_killed = super::reservation::has_recent_kill(dir, hierarchies.oom_kills(&plan.cgroup));
    if was_killed && plan.is_spare() && has_lost_process(hierarchies, &plan.cgroup) {
        mark(dir);
    }
    was_killed
}

/// Whether the kernel has killed a process in `cgroup` for the machine's memory, and not at the cgroup's own limit.
pub fn has_lost_process(hierarchies: &Hierarchies, cgroup: &str) -> bool {
    hierarchies.oom_kills(cgroup) > 0
        && MemoryMeter::of(hierarchies).is_some_and(|meter| !meter.has_reached_limit(cgroup))
}

/// Kills a task's processes and frees their memory on the calling thread. On a busy machine, an idle process would wait
/// long for the CPU time to free it itself.
pub fn kill(dir: &TaskDir, hierarchies: &Hierarchies, cgroup: &str) {
    let pids = hierarchies.processes(cgroup);
    let init = dir.read_shim_info().ok().and_then(|shim_info| shim_info.init?.open());
    let _held: Vec<HeldBack> = pids.iter().filter_map(|pid| HeldBack::new(*pid)).collect();
    // The first process dies first. It could otherwise outlive its children and exit with success.
    if let Some(init) = &init {
        let _ = init.signal(libc::SIGKILL);
    }
    for process in init.into_iter().chain(pids.into_iter().flat_map(Pidfd::of)) {
        if process.signal(libc::SIGKILL).is_ok() {
            process.release_memory();
        }
    }
}

/// Confines a process to the caller's CPU, where an idle process cannot run until the caller waits. On another CPU it
/// could begin its exit and then lose that CPU. From then on, no other process can free its memory.
struct HeldBack {
    pid: Pid,
    allowed: CpuSet,
}

impl HeldBack {
    fn new(pid: i32) -> Option<Self> {
        let (pid, mut here) = (Pid::from_raw(pid), CpuSet::new());
        here.set(sched_getcpu().ok()?).ok()?;
        let allowed = sched_getaffinity(pid).ok()?;
        sched_setaffinity(pid, &here).ok().map(|()| Self { pid, allowed })
    }
}

impl Drop for HeldBack {
    fn drop(&mut self) {
        let _ = sched_setaffinity(self.pid, &self.allowed);
    }
}
