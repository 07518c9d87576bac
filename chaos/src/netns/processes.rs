//! Finds, signals and measures the processes of a machine.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// The timeout until killed processes are gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The path of a named network namespace.
pub(crate) fn netns_path(name: &str) -> PathBuf {
    Path::new("/run/netns").join(name)
}

/// Lists the processes of the machine with the network namespace `name`. These are the processes in that namespace or
/// in the machine's UTS namespace, and their descendants. Tasks have their own network namespaces.
pub(crate) fn within(name: &str) -> Vec<i32> {
    MachineNamespaces::of(&[name]).processes()
}

/// The namespaces that identify the processes of some machines. One pass over `/proc` serves all of them.
struct MachineNamespaces {
    networks: Vec<PathBuf>,
    /// The UTS namespaces seen so far. The open file keeps the kernel from reusing a namespace's number for another
    /// lab.
    hosts: BTreeMap<PathBuf, File>,
}

impl MachineNamespaces {
    fn of(names: &[impl AsRef<str>]) -> Self {
        let files = names.iter().filter_map(|name| std::fs::metadata(netns_path(name.as_ref())).ok());
        Self { networks: files.map(|file| format!("net:[{}]", file.ino()).into()).collect(), hosts: BTreeMap::new() }
    }

    fn processes(&mut self) -> Vec<i32> {
        if self.networks.is_empty() {
            return Vec::new();
        }
        let link = |pid: i32, kind: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).ok();
        let all: Vec<(i32, Option<PathBuf>)> = pids().map(|pid| (pid, link(pid, "uts"))).collect();
        let ours = link(std::process::id() as i32, "uts");
        let mut found: BTreeSet<i32> = BTreeSet::new();
        for (pid, _) in &all {
            if link(*pid, "net").is_some_and(|network| self.networks.contains(&network)) {
                found.insert(*pid);
                self.hosts.extend(open_uts_namespace(*pid).filter(|(host, _)| Some(host) != ours.as_ref()));
            }
        }
        let of_host = |host: &Option<PathBuf>| host.as_ref().is_some_and(|host| self.hosts.contains_key(host));
        found.extend(all.iter().filter(|(_, host)| of_host(host)).map(|(pid, _)| *pid));
        if found.is_empty() {
            return Vec::new();
        }
        let parents: Vec<(i32, i32)> = all.iter().filter_map(|(pid, _)| Some((*pid, parent(*pid)?))).collect();
        loop {
            let before = found.len();
            let children = parents.iter().filter(|(_, parent)| found.contains(parent)).map(|(pid, _)| *pid);
            found.extend(children.collect::<Vec<_>>());
            if found.len() == before {
                return found.into_iter().collect();
            }
        }
    }
}

/// Opens the UTS namespace of a process. Returns its name as `/proc` shows it, and the open file.
fn open_uts_namespace(pid: i32) -> Option<(PathBuf, File)> {
    let file = File::open(format!("/proc/{pid}/ns/uts")).ok()?;
    Some((format!("uts:[{}]", file.metadata().ok()?.ino()).into(), file))
}

/// The parent of a process.
fn parent(pid: i32) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// Sends `signal` to every process of a machine.
pub(crate) fn signal_all(name: &str, signal: Signal) {
    for pid in within(name) {
        // The process may have exited already.
        kill(Pid::from_raw(pid), signal).ok();
    }
}

/// Kills all processes of these machines, including any that are forked meanwhile.
pub(crate) fn kill_all(names: &[String]) {
    let deadline = Instant::now() + KILL_TIMEOUT;
    let mut machines = MachineNamespaces::of(names);
    loop {
        let alive = machines.processes();
        if alive.is_empty() || Instant::now() > deadline {
            return;
        }
        for pid in alive {
            kill(Pid::from_raw(pid), Signal::SIGKILL).ok();
        }
        // Only a parent can wait for a process, so this loop polls.
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The command name of a process. For a script it is the script's name.
pub(crate) fn name(pid: i32) -> Option<String> {
    Some(std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?.trim_end().to_owned())
}

/// The resident memory of a process, in bytes.
pub fn resident_bytes(pid: u32) -> Option<u64> {
    memory(pid).map(|(resident, _)| resident)
}

/// The memory of a process in bytes: (RSS, PSS).
pub(crate) fn memory(pid: u32) -> Option<(u64, u64)> {
    let rollup = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).ok()?;
    let field = |name: &str| -> Option<u64> {
        let line = rollup.lines().find(|line| line.starts_with(name))?;
        Some(line.split_whitespace().nth(1)?.parse::<u64>().ok()? * 1024)
    };
    Some((field("Rss:")?, field("Pss:")?))
}

/// The CPU time of all threads of a process, also those that have ended. The ticks in `/proc` are too coarse for an idle
/// peer.
pub fn processor_time(pid: u32) -> Option<Duration> {
    let clock = nix::time::clock_getcpuclockid(nix::unistd::Pid::from_raw(pid as i32)).ok()?;
    Some(clock.now().ok()?.into())
}

fn pids() -> impl Iterator<Item = i32> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_memory_and_time() {
        let me = std::process::id();
        let (resident, proportional) = memory(me).unwrap();
        assert!(resident >= proportional && proportional > 0);
        assert!(processor_time(me).unwrap() > Duration::ZERO);
    }
}
