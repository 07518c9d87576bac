//! Memory surges of ordinary tasks on a machine that spare tasks have filled.
//!
//! Lab machines share the host's memory, so this one gets a real limit. Its peer runs in the cgroups that systemd would
//! give it, and the cgroup of its tasks has the limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::unit::CGROUPS;
use super::{Lab, LabError, Machine, Result, until};

/// The machine offers all of its memory, so nothing but evictions stands between a surge and the limit.
const MEMORY_BYTES: u64 = 512 << 20;
/// A surge starts when this much is in use.
const FULL_BYTES: u64 = MEMORY_BYTES / 10 * 7;
const FILL_TIMEOUT: Duration = Duration::from_secs(120);

/// More spare tasks than fit.
const FILLER: &str = "name: filler
services:
  hold:
    image: host
    command: [sh, -c, 'dd if=/dev/zero bs=44M count=1 | sleep 9999']
    stop_grace_period: 0s
    deploy: {replicas: 12, resources: {reservations: {cpus: '0.01', memory: 46m}}}
    x-rialto: {tier: spare}
";
/// Takes three quarters of the memory as fast as the kernel provides it. It reserves less, so the peer cannot foresee that.
const SURGE: [&str; 8] = ["run", "host", "--", "dd", "if=/dev/zero", "of=/dev/null", "bs=384M", "count=1"];

/// The memory cgroup of the tasks of a lab's first machine.
#[derive(Debug)]
pub struct Surges {
    cgroup: PathBuf,
    is_v2: bool,
}

/// The outcome of one surge.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Surge {
    /// The part of the machine's memory that was in use before it.
    pub filled: f64,
    pub was_killed: bool,
    /// Whether the machine reached its limit, at which a task waits for the kernel to free memory.
    pub has_stalled: bool,
}

impl Surges {
    /// Limits the first machine, creates a cluster on it, and deploys the spare app `filler`.
    pub fn prepare(lab: &mut Lab) -> Result<Self> {
        let (folder, is_v2) = (lab.folder(), Path::new(CGROUPS).join("cgroup.controllers").exists());
        let surges = Self { cgroup: lab.use_task_unit("memory")?, is_v2 };
        let limited = surges.limit().and_then(|()| fs::write(folder.join("filler.yaml"), FILLER));
        limited.map_err(LabError::io("limiting the machine's memory"))?;
        lab.machine_mut(0).set_flags(&["--memory", &format!("{}m", MEMORY_BYTES >> 20)]);
        lab.found_with(1)?;
        lab.machine(0).done(&["deploy", "--detach", "-f", &folder.join("filler.yaml").to_string_lossy()])?;
        Ok(surges)
    }

    /// Waits until spare tasks fill the machine, and then runs one surge.
    pub fn run(&self, machine: &Machine) -> Result<Surge> {
        let is_full = || match self.number(if self.is_v2 { "anon" } else { "total_rss" }, "memory.stat") {
            bytes if bytes >= FULL_BYTES => Ok(bytes),
            bytes => Err(format!("{} MiB in use", bytes >> 20)),
        };
        let (bytes, _) = until("spare tasks to fill the machine", FILL_TIMEOUT, is_full)?;
        let (stalls, output) = (self.stalls(), machine.cli(&SURGE)?);
        let was_killed = output.code == 128 + 9;
        if !was_killed {
            output.ok()?;
        }
        Ok(Surge { filled: bytes as f64 / MEMORY_BYTES as f64, was_killed, has_stalled: self.stalls() > stalls })
    }

    fn limit(&self) -> std::io::Result<()> {
        // A peer removes the empty parents of its tasks' cgroups.
        fs::create_dir_all(self.cgroup.join("keep"))?;
        if self.is_v2 {
            fs::write(Path::new(CGROUPS).join("cgroup.subtree_control"), "+memory")?;
        }
        let (limit, swap) =
            if self.is_v2 { ("memory.max", "memory.swap.max") } else { ("memory.limit_in_bytes", "memory.swappiness") };
        // The file may be missing without swap.
        fs::write(self.cgroup.join(swap), "0").ok();
        fs::write(self.cgroup.join(limit), MEMORY_BYTES.to_string())
    }

    /// How often an allocation has met the limit.
    fn stalls(&self) -> u64 {
        if self.is_v2 { self.number("max", "memory.events.local") } else { self.number("", "memory.failcnt") }
    }

    /// Reads the number that follows `name` in a file of the cgroup.
    fn number(&self, name: &str, file: &str) -> u64 {
        let text = fs::read_to_string(self.cgroup.join(file)).unwrap_or_default();
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0)
    }
}
