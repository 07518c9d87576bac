//! Finds, creates, reads and removes task cgroups. A task has the same path in every hierarchy (v1, hybrid or v2). The
//! module `oci` applies the limits.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Where the host mounts its hierarchies.
pub const ROOT: &str = "/sys/fs/cgroup";
/// The controllers that limit tasks and account for their usage. Nested runtimes also require `cpuset`.
const CONTROLLERS: [&str; 5] = ["cpu", "memory", "pids", "io", "cpuset"];
/// The cgroup that takes the processes of a container's root cgroup. Docker-in-Docker and k3s use the same name.
const LEAF: &str = "init";

/// The cgroup hierarchies of this machine.
pub struct Hierarchies {
    /// The v1 mount points and their controllers.
    v1: Vec<(PathBuf, Vec<String>)>,
    v2: Option<PathBuf>,
}

impl Hierarchies {
    /// Reads which hierarchies are mounted under `/sys/fs/cgroup`.
    pub fn find() -> io::Result<Self> {
        let mut found = Self { v1: Vec::new(), v2: None };
        for line in fs::read_to_string("/proc/self/mounts")?.lines() {
            let mut words = line.split(' ').skip(1);
            let (Some(at), Some(kind), Some(options)) = (words.next(), words.next(), words.next()) else { continue };
            if !at.starts_with(ROOT) {
                continue;
            }
            match kind {
                "cgroup" => found.v1.push((at.into(), options.split(',').map(str::to_owned).collect())),
                "cgroup2" => found.v2 = Some(at.into()),
                _ => {}
            }
        }
        Ok(found)
    }

    /// Returns the hierarchy that has `controller`, if any.
    pub fn of(&self, controller: &str) -> Option<&Path> {
        let v1 = self.v1.iter().find(|(_, names)| names.iter().any(|name| name == controller));
        v1.map(|(at, _)| at.as_path()).or_else(|| {
            let v2 = self.v2.as_deref()?;
            let listed = fs::read_to_string(v2.join("cgroup.controllers")).ok()?;
            listed.split_ascii_whitespace().any(|name| name == controller).then_some(v2)
        })
    }

    /// Returns the mount points of the v1 hierarchies.
    #[doc(hidden)]
    pub fn v1_mounts(&self) -> impl Iterator<Item = &Path> {
        self.v1.iter().map(|(at, _)| at.as_path())
    }

    /// Returns whether the machine uses only cgroup v2.
    pub fn is_unified(&self) -> bool {
        self.v1.is_empty() && self.v2.is_some()
    }

    /// Returns the v2 hierarchy, if the machine also uses cgroup v1.
    pub fn hybrid_v2(&self) -> Option<&Path> {
        self.v2.as_deref().filter(|v2| !self.v1.is_empty() && *v2 != Path::new(ROOT))
    }

    /// Returns a cgroup's v2 directory, unless a v1 hierarchy has `controller`.
    pub fn alone(&self, cgroup: &str, controller: &str) -> Option<PathBuf> {
        let held = self.v1.iter().any(|(_, names)| names.iter().any(|name| name == controller));
        self.v2.as_ref().filter(|_| !held).map(|at| at.join(cgroup.trim_start_matches('/')))
    }

    /// Returns a cgroup v2 hierarchy at any directory.
    #[cfg(test)]
    pub fn unified_at(root: &Path) -> Self {
        Self { v1: Vec::new(), v2: Some(root.to_owned()) }
    }

    /// Returns the directory of `cgroup` in each hierarchy, whether or not it exists.
    pub fn paths<'a>(&'a self, cgroup: &'a str) -> impl Iterator<Item = PathBuf> + 'a {
        let cgroup = cgroup.trim_start_matches('/');
        self.v1.iter().map(|(at, _)| at).chain(&self.v2).map(move |at| at.join(cgroup))
    }

    /// Creates `cgroup`, which keeps its parents alive. Other shims may remove empty parents at any time, so creation
    /// is retried until the leaf exists.
    pub fn hold(&self, cgroup: &str) -> io::Result<()> {
        const TRIES: u32 = 100;
        for path in self.paths(cgroup) {
            let mut tries = 0;
            while let Err(error) = fs::create_dir_all(&path) {
                tries += 1;
                if error.kind() != io::ErrorKind::NotFound || tries == TRIES {
                    return Err(error);
                }
            }
        }
        match &self.v2 {
            // Do this last: the parents cannot be removed once the leaf exists.
            Some(v2) if self.is_unified() => enable(v2, cgroup),
            _ => Ok(()),
        }
    }

    /// Returns whether the existing `cgroup` supports a swap limit.
    pub fn counts_swap(&self, cgroup: &str) -> bool {
        let file = if self.is_unified() { "memory.swap.max" } else { "memory.memsw.limit_in_bytes" };
        self.of("memory").is_some_and(|at| at.join(cgroup.trim_start_matches('/')).join(file).exists())
    }

    /// Moves the calling process into `cgroup`. If the task has created child cgroups, only those can hold processes;
    /// it then joins the one that holds `init`, the task's first process.
    pub fn join(&self, cgroup: &str, init: i32) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::NotFound, "the cgroup no longer exists");
        let mut any = false;
        for path in self.paths(cgroup).filter(|path| path.is_dir()) {
            match fs::write(path.join("cgroup.procs"), "0") {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => {
                    let part = self.unified_of(init).ok_or_else(gone)?;
                    fs::write(part.join("cgroup.procs"), "0")?;
                }
                joined => joined?,
            }
            any = true;
        }
        if any { Ok(()) } else { Err(gone()) }
    }

    /// Returns the directory of a process's v2 cgroup.
    fn unified_of(&self, pid: i32) -> Option<PathBuf> {
        let cgroups = fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        let own = cgroups.lines().find_map(|line| line.strip_prefix("0::/"))?;
        Some(self.v2.as_ref()?.join(own))
    }

    /// Enables disk I/O accounting on cgroup v1. Blocks for about 30 ms per disk.
    ///
    /// The kernel starts accounting for a disk once any cgroup has a rule for it, even a rule without a limit.
    pub fn count_disks(&self, parents: &str) {
        let blkio = self.v1.iter().find(|(_, names)| names.iter().any(|name| name == "blkio"));
        let Some((at, _)) = blkio else { return };
        let own = at.join(parents.trim_matches('/')).join("disks");
        let _ = fs::create_dir_all(&own);
        for disk in fs::read_dir("/sys/block").into_iter().flatten().flatten() {
            let read = |name: &str| fs::read_to_string(disk.path().join(name)).unwrap_or_default();
            // Skip loop devices without a backing file.
            if read("size").trim() != "0" {
                let line = format!("{} 0", read("dev").trim());
                // A disk that rejects the rule is reported as idle.
                let _ = fs::write(own.join("blkio.throttle.read_bps_device"), line);
            }
        }
        // Remove the temporary cgroup and its empty parents.
        own.ancestors().take_while(|path| path != at).all(|path| fs::remove_dir(path).is_ok());
    }

    /// Returns the lowest CPU quota of `cgroup` and its ancestors, in thousandths of a core.
    pub fn cpu_limit_above(&self, cgroup: &str) -> Option<u64> {
        let top = self.of("cpu")?;
        let quota = |cgroup: &Path| {
            let read = |name: &str| fs::read_to_string(top.join(cgroup).join(name)).ok();
            let text = read("cpu.max").or_else(|| Some(read("cpu.cfs_quota_us")? + &read("cpu.cfs_period_us")?))?;
            let mut numbers = text.split_ascii_whitespace().map(str::parse::<u64>);
            numbers.next()?.ok()?.saturating_mul(1_000).checked_div(numbers.next()?.ok()?)
        };
        Path::new(cgroup.trim_matches('/')).ancestors().filter_map(quota).min()
    }

    /// Returns the number of OOM kills in `cgroup`.
    pub fn oom_kills(&self, cgroup: &str) -> u64 {
        let Some(memory) = self.of("memory") else { return 0 };
        let file = if self.is_unified() { "memory.events" } else { "memory.oom_control" };
        let text = fs::read_to_string(memory.join(cgroup.trim_start_matches('/')).join(file)).unwrap_or_default();
        let count = text.lines().find_map(|line| line.strip_prefix("oom_kill "));
        count.and_then(|count| count.trim().parse().ok()).unwrap_or(0)
    }

    /// Returns the processes in `cgroup` and its descendants, in all hierarchies.
    pub fn processes(&self, cgroup: &str) -> BTreeSet<i32> {
        let (mut groups, mut pids) = (vec![cgroup.to_owned()], BTreeSet::new());
        while let Some(group) = groups.pop() {
            for path in self.paths(&group) {
                let list = fs::read_to_string(path.join("cgroup.procs")).unwrap_or_default();
                pids.extend(list.lines().filter_map(|pid| pid.parse::<i32>().ok()));
            }
            groups.extend(self.below(&group).iter().map(|part| format!("{group}/{part}")));
        }
        pids
    }

    /// Returns the names of the direct children of `cgroup`, in all hierarchies.
    pub fn below(&self, cgroup: &str) -> BTreeSet<String> {
        let entries = self.paths(cgroup).filter_map(|path| fs::read_dir(path).ok()).flatten().flatten();
        let dirs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        dirs.filter_map(|entry| entry.file_name().into_string().ok()).collect()
    }

    /// Removes `cgroup` and its descendants. Returns `false` if any of them is still in use.
    pub fn remove(&self, cgroup: &str) -> bool {
        // Try every hierarchy, even after a failure.
        let refused = self.paths(cgroup).filter(|path| !remove_tree(path)).count();
        refused == 0
    }

    /// Removes the empty parents of `cgroup`.
    pub fn remove_parents(&self, cgroup: &str) {
        for path in self.paths(cgroup) {
            let depth = cgroup.trim_matches('/').split('/').count();
            let mut parents = path.ancestors().skip(1).take(depth.saturating_sub(1));
            // Stop at the first parent that has other children.
            while parents.next().is_some_and(|parent| fs::remove_dir(parent).is_ok()) {}
        }
    }
}

/// Enables the controllers in every ancestor of `cgroup`, as v2 requires. The container library does this only for
/// cgroups that it creates itself.
///
/// The kernel lists a controller as enabled before it has created the children's files, so a read does not show that
/// another shim has finished. A write waits for that. The direct parent therefore always gets one.
fn enable(v2: &Path, cgroup: &str) -> io::Result<()> {
    let Some(parents) = Path::new(cgroup.trim_matches('/')).parent() else { return Ok(()) };
    let (mut path, parent) = (v2.to_owned(), v2.join(parents));
    let steps = parents.components().map(Some);
    for step in std::iter::once(None).chain(steps) {
        path.extend(step);
        let words = |file: &str| fs::read_to_string(path.join(file)).unwrap_or_default();
        let (offered, handed_down) = (words("cgroup.controllers"), words("cgroup.subtree_control"));
        let listed = |list: &str, name: &str| list.split_ascii_whitespace().any(|one| one == name);
        let is_ready = |name: &str| listed(&handed_down, name) && path != parent;
        let missing = CONTROLLERS.iter().filter(|name| listed(&offered, name) && !is_ready(name));
        let missing: Vec<String> = missing.map(|name| format!("+{name}")).collect();
        if missing.is_empty() {
            continue;
        }
        let file = path.join("cgroup.subtree_control");
        let write = || {
            fs::write(&file, missing.join(" ")).map_err(|error| {
                let message = format!("cannot write {} to {}: {error}", missing.join(" "), file.display());
                io::Error::new(error.kind(), message)
            })
        };
        match write() {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && path == v2 => {
                vacate_root(v2)?;
                write()?;
            }
            written => written?,
        }
    }
    Ok(())
}

/// Moves the processes of the root cgroup into a leaf, where the limits of the root still apply to them.
///
/// Only the machine's true root may have both processes and controllers for its children. The root of a container's
/// cgroup namespace is an ordinary cgroup, and without an init system nothing else empties it.
fn vacate_root(v2: &Path) -> io::Result<()> {
    /// A process may fork before it is moved.
    const ROUNDS: usize = 10;
    let leaf = v2.join(LEAF);
    for _ in 0..ROUNDS {
        let listed = fs::read_to_string(v2.join("cgroup.procs"))?;
        if listed.is_empty() {
            return Ok(());
        }
        // The kernel lists a process of an outer PID namespace as 0. It cannot be moved, so leave the others alone too.
        if listed.lines().any(|pid| pid == "0") {
            break;
        }
        fs::create_dir_all(&leaf)?;
        for pid in listed.lines() {
            // The process may have exited. The next round finds one that has stayed.
            let _ = fs::write(leaf.join("cgroup.procs"), pid);
        }
    }
    let message = "the root of this cgroup namespace has processes that rialtod cannot move, so tasks get no limits; \
                   move them to a child cgroup, or give rialtod's container a cgroup of its own";
    Err(io::Error::new(io::ErrorKind::ResourceBusy, message))
}

fn remove_tree(path: &Path) -> bool {
    match fs::remove_dir(path) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::NotFound => true,
        Err(_) => {
            let Ok(entries) = fs::read_dir(path) else { return true };
            let children = entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
            children.for_each(|child| {
                let _ = remove_tree(&child.path());
            });
            fs::remove_dir(path).is_ok()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plain files stand in for the kernel's, so writes can be observed and have no effect.
    #[test]
    fn controllers_are_enabled_in_ancestors_but_not_in_the_leaf() {
        let root = tempfile::tempdir().unwrap();
        let at = |path: &str| root.path().join(path);
        fs::create_dir_all(at("rialto/peer")).unwrap();
        fs::write(at("cgroup.controllers"), "cpuset cpu io memory pids\n").unwrap();
        fs::write(at("cgroup.subtree_control"), "cpu memory\n").unwrap();
        fs::write(at("rialto/cgroup.controllers"), "cpu memory pids\n").unwrap();
        fs::write(at("rialto/cgroup.subtree_control"), "cpu memory pids\n").unwrap();
        fs::write(at("rialto/peer/cgroup.controllers"), "cpu memory pids\n").unwrap();
        fs::write(at("rialto/peer/cgroup.subtree_control"), "cpu memory pids\n").unwrap();

        let hierarchies = Hierarchies { v1: Vec::new(), v2: Some(root.path().to_owned()) };
        hierarchies.hold("/rialto/peer/task").unwrap();

        let written = |path: &str| fs::read_to_string(at(path).join("cgroup.subtree_control")).ok();
        assert_eq!(written("").as_deref(), Some("+pids +io +cpuset"), "only the missing controllers");
        assert_eq!(written("rialto").as_deref(), Some("cpu memory pids\n"), "nothing was missing");
        assert_eq!(written("rialto/peer").as_deref(), Some("+cpu +memory +pids"), "it waits for other writers");
        assert!(at("rialto/peer/task").is_dir());
        assert_eq!(written("rialto/peer/task"), None, "processes and controllers for children exclude each other");
    }

    /// Plain files stand in for the kernel's, so no process ever leaves.
    #[test]
    fn the_root_is_vacated_only_if_all_its_processes_are_visible() {
        for (processes, moved) in [("", None), ("7\n0\n", None), ("7\n", Some("7"))] {
            let root = tempfile::tempdir().unwrap();
            fs::write(root.path().join("cgroup.procs"), processes).unwrap();
            assert_eq!(vacate_root(root.path()).is_ok(), processes.is_empty());
            assert_eq!(fs::read_to_string(root.path().join("init/cgroup.procs")).ok().as_deref(), moved);
        }
    }

    #[test]
    fn processes_include_those_of_child_cgroups() {
        let root = tempfile::tempdir().unwrap();
        for (group, processes) in [("task", ""), ("task/part", "12\n7\n"), ("task/part/deeper", "9\n")] {
            fs::create_dir(root.path().join(group)).unwrap();
            fs::write(root.path().join(group).join("cgroup.procs"), processes).unwrap();
        }
        let hierarchies = Hierarchies { v1: Vec::new(), v2: Some(root.path().to_owned()) };
        assert_eq!(hierarchies.processes("/task"), BTreeSet::from([7, 9, 12]));
    }
}
