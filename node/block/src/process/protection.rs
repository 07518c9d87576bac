//! Keeps the process working when memory is short.
//!
//! The kernel frees memory by writing to the volume, so this process must neither wait for such writes nor be killed for
//! memory. Two of the measures need `CAP_SYS_RESOURCE`, which a peer in a container may lack.

use std::fs;
use std::io;

use nix::libc;
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::delegation;
use tracing::{info, warn};

use super::memory::Memory;

/// From `linux/prctl.h`.
const PR_SET_IO_FLUSHER: libc::c_int = 57;

/// Later threads inherit all of it.
pub(super) fn apply(cgroup: &str) -> io::Result<Memory> {
    // SAFETY: the call takes only an integer.
    unsafe { libc::umask(0o022) };
    if let Err(error) = join(&Hierarchies::find()?, cgroup) {
        warn!(%error, "the copy's process stays in the daemon's cgroup");
    }
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes only integers.
    let is_flusher = unsafe { libc::prctl(PR_SET_IO_FLUSHER, on, unused, unused, unused) } == 0;
    let memory = Memory::lock();
    let measures = [
        ("PR_SET_IO_FLUSHER", is_flusher),
        ("protection from the OOM killer", fs::write("/proc/self/oom_score_adj", "-1000").is_ok()),
        ("locked memory", memory.is_locked),
    ];
    let refused: Vec<&str> = measures.into_iter().filter(|(_, is_applied)| !is_applied).map(|(name, _)| name).collect();
    if !refused.is_empty() {
        info!("the copy's process lacks the capabilities for {}", refused.join(" and "));
    }
    Ok(memory)
}

fn join(hierarchies: &Hierarchies, cgroup: &str) -> io::Result<()> {
    delegation::enter(hierarchies, cgroup)?;
    hierarchies.hold(cgroup)?;
    // A new cpuset of cgroup v1 has no CPUs, and so takes no process.
    let mut paths = hierarchies.paths(cgroup).filter(|path| !path.join("cpuset.effective_cpus").exists());
    paths.try_for_each(|path| fs::write(path.join("cgroup.procs"), "0"))
}
