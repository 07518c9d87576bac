//! Puts a container into its cgroups on a host that mounts both cgroup v1 and v2.
//!
//! The library would search the mount table once for each v1 controller, which takes a sixth of a task's start. The shim
//! therefore shows it only the v2 hierarchy, which enforces nothing. Meanwhile the shim itself is in the task's v1
//! cgroups. The container inherits them, also as the root of its cgroup namespace. The shim sets the limits after it has
//! left, and before the container starts.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::LinuxResources;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rialto_node_base::sys::cgroup::{Hierarchies, ROOT};

use super::device_bpf;

/// Begins the name of a v1 hierarchy without a controller.
const NAMED: &str = "name=";

/// The cgroups of one task.
pub struct HybridCgroups<'a> {
    hierarchies: &'a Hierarchies,
    cgroup: &'a Path,
    v2: &'a Path,
    moves: Vec<Move>,
}

/// The way into the task's cgroup and back, in one hierarchy.
struct Move {
    task: PathBuf,
    /// The list of threads of the shim's own cgroup.
    home: File,
}

impl Move {
    /// The moves in the hierarchies that have a chosen controller or name.
    fn all(hierarchies: &Hierarchies, cgroup: &Path, is_chosen: fn(&&str) -> bool) -> Option<Vec<Self>> {
        let mut moves = Vec::new();
        for line in fs::read_to_string("/proc/self/cgroup").ok()?.lines() {
            let (controllers, home) = line.split_once(':')?.1.split_once(":/")?;
            let Some(top) = controllers.split(',').find(is_chosen).and_then(|name| hierarchies.of(name)) else {
                continue;
            };
            let home = File::options().write(true).open(top.join(home).join("tasks")).ok()?;
            moves.push(Move { task: top.join(cgroup), home });
        }
        Some(moves)
    }
}

/// Calls `action` while the shim is in the task's cgroups.
fn visit<T>(moves: &[Move], action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let result = moves.iter().try_for_each(|to| write(&to.task.join("tasks"), "0")).and_then(|()| action());
    moves.iter().try_for_each(|back| (&back.home).write_all(b"0"))?;
    result
}

/// Calls `create`, whose new processes are in the task's cgroup of hierarchies such as `name=systemd`. The library
/// ignores those on any host, so cgroups that the task creates there would outlive it.
pub fn within_named<T>(hierarchies: &Hierarchies, cgroup: &str, create: impl FnOnce() -> T) -> io::Result<T> {
    let moves = Move::all(hierarchies, Path::new(cgroup.trim_start_matches('/')), |name| name.starts_with(NAMED));
    visit(&moves.unwrap_or_default(), || Ok(create()))
}

impl<'a> HybridCgroups<'a> {
    /// Returns `None` on other hosts, and if the shim could not return to its own cgroups.
    pub fn of(hierarchies: &'a Hierarchies, cgroup: &'a str) -> Option<Self> {
        let (v2, cgroup) = (hierarchies.hybrid_v2()?, Path::new(cgroup.trim_start_matches('/')));
        let moves = Move::all(hierarchies, cgroup, |name| !name.is_empty() && !name.starts_with(NAMED))?;
        Some(Self { hierarchies, cgroup, v2, moves })
    }

    /// Calls `create`, whose new processes are in the task's cgroups. The shim must have its own mount namespace.
    pub fn within<T>(&self, create: impl FnOnce() -> T) -> io::Result<T> {
        self.inherit_cpuset()?;
        visit(&self.moves, || {
            mount(Some(self.v2), ROOT, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
            let created = create();
            umount2(ROOT, MntFlags::MNT_DETACH)?;
            Ok(created)
        })
    }

    /// Sets the limits that `container::resources` produces.
    pub fn limit(&self, resources: &LinuxResources) -> io::Result<()> {
        let (cpu, memory) = (resources.cpu().as_ref(), resources.memory().as_ref());
        let limits = [
            ("pids.max", resources.pids().as_ref().map(|pids| pids.limit().to_string())),
            ("cpu.shares", cpu.and_then(|cpu| cpu.shares()).map(|shares| shares.to_string())),
            ("cpu.cfs_period_us", cpu.and_then(|cpu| cpu.period()).map(|period| period.to_string())),
            ("cpu.cfs_quota_us", cpu.and_then(|cpu| cpu.quota()).map(|quota| quota.to_string())),
            ("memory.limit_in_bytes", memory.and_then(|memory| memory.limit()).map(|bytes| bytes.to_string())),
            ("memory.memsw.limit_in_bytes", memory.and_then(|memory| memory.swap()).map(|bytes| bytes.to_string())),
        ];
        for (name, value) in limits {
            value.map_or(Ok(()), |value| write(&self.file(name)?, &value))?;
        }
        write(&self.file("devices.deny")?, "a")?;
        let mut allow = File::options().write(true).open(self.file("devices.allow")?)?;
        let rules = device_bpf::as_v1_lines(resources.devices().as_deref().unwrap_or_default());
        rules.iter().try_for_each(|rule| allow.write_all(rule.as_bytes()))
    }

    /// The path of a file of the task's cgroup. Its name starts with that of its controller.
    fn file(&self, name: &str) -> io::Result<PathBuf> {
        let controller = name.split('.').next().unwrap_or_default();
        let top = self.hierarchies.of(controller);
        let top = top.ok_or_else(|| io::Error::other(format!("the cgroup controller {controller} is not mounted")))?;
        Ok(top.join(self.cgroup).join(name))
    }

    /// Gives the task's cpuset and its parents the CPUs and memory nodes of their own parents. An empty one takes no process.
    fn inherit_cpuset(&self) -> io::Result<()> {
        let Some(top) = self.hierarchies.of("cpuset").filter(|top| *top != self.v2) else { return Ok(()) };
        ["cpuset.cpus", "cpuset.mems"].iter().try_for_each(|name| inherit(top, &top.join(self.cgroup), name).map(drop))
    }
}

/// Returns the value of a cgroup's file. If it is empty, the file gets that of the parent first.
fn inherit(top: &Path, cgroup: &Path, name: &str) -> io::Result<String> {
    let own = fs::read_to_string(cgroup.join(name))?;
    let Some(parent) = cgroup.parent().filter(|_| own.trim().is_empty() && cgroup != top) else { return Ok(own) };
    let inherited = inherit(top, parent, name)?;
    write(&cgroup.join(name), &inherited)?;
    Ok(inherited)
}

fn write(file: &Path, value: &str) -> io::Result<()> {
    File::options().write(true).open(file).and_then(|mut open| open.write_all(value.as_bytes())).map_err(|error| {
        io::Error::new(error.kind(), format!("cannot write {} to {}: {error}", value.trim(), file.display()))
    })
}
