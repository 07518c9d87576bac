//! Mounts that a container cannot create itself, mostly because its root user is remapped. The shim creates them in its
//! staging directory, and the container bind-mounts them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use libcontainer::oci_spec::runtime::LinuxDeviceType;
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sys::stat::{Mode, SFlag, makedev, mknod, umask};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_task::dir::Plan;
use rialto_node_task::mounts::detached;
use rialto_node_task::userns::outside;

use super::container::ContainerError;
use super::spec;

/// Mounts a read-only sysfs for this process's network namespace.
pub fn system(bench: &Path) -> io::Result<PathBuf> {
    let at = bench.join("sys");
    fs::create_dir(&at)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV | MsFlags::MS_RDONLY;
    mount(Some("sysfs"), &at, Some("sysfs"), flags, None::<&str>)?;
    Ok(at)
}

/// Mounts the task's own cgroups read-only, so that programs can read their memory and CPU limits. The layout follows
/// the host's: one directory per controller on cgroup v1. A privileged task can write to its cgroups.
pub fn cgroups(plan: &Plan, hierarchies: &Hierarchies) -> io::Result<PathBuf> {
    let at = plan.bench.join("cgroups");
    fs::create_dir(&at)?;
    if plan.container.privileged {
        return writable_cgroups(plan, hierarchies, &at).map(|()| at);
    }
    let attributes =
        libc::MOUNT_ATTR_RDONLY | libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;
    if !hierarchies.is_unified() {
        // Only a mount point can be moved into the container.
        detached::show(&File::open(&at)?, &at, 0, 0, None)?;
    }
    for controller in ["cpu", "cpuacct", "cpuset", "memory", "pids"] {
        let own = hierarchies.of(controller).map(|hierarchy| hierarchy.join(plan.cgroup.trim_start_matches('/')));
        let Some(own) = own.filter(|own| own.is_dir()) else { continue };
        if hierarchies.is_unified() {
            detached::show(&File::open(own)?, &at, attributes, 0, None)?;
            break;
        }
        let to = at.join(controller);
        fs::create_dir(&to)?;
        detached::show(&File::open(own)?, &to, attributes, 0, None)?;
    }
    Ok(at)
}

/// Mounts the task's cgroups in every v1 hierarchy, so that a nested runtime can create its own below them.
fn writable_cgroups(plan: &Plan, hierarchies: &Hierarchies, at: &Path) -> io::Result<()> {
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV;
    mount(Some("tmpfs"), at, Some("tmpfs"), flags, Some("mode=755,size=1m"))?;
    let attributes = libc::MOUNT_ATTR_NOSUID | libc::MOUNT_ATTR_NODEV | libc::MOUNT_ATTR_NOEXEC;
    for hierarchy in hierarchies.v1_mounts() {
        let name = hierarchy.file_name().unwrap_or_default().to_string_lossy();
        let to = at.join(&*name);
        fs::create_dir_all(&to)?;
        let own = File::open(hierarchy.join(plan.cgroup.trim_start_matches('/')))?;
        detached::show(&own, &to, attributes, libc::MS_PRIVATE, None)?;
        // A directory such as `cpu,cpuacct` has a link for each controller.
        for link in name.split(',').map(|controller| at.join(controller)).filter(|link| !link.exists()) {
            std::os::unix::fs::symlink(&*name, link)?;
        }
    }
    Ok(())
}

/// Mounts a complete procfs that the container never sees. The kernel lets a user namespace mount procfs only if an
/// unobscured one exists, and some hosts mask parts of theirs.
pub fn processes(bench: &Path) -> io::Result<()> {
    let at = bench.join("proc");
    fs::create_dir(&at)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV;
    Ok(mount(Some("proc"), &at, Some("proc"), flags, None::<&str>)?)
}

/// Creates the task's device files. Returns the staging path and container path of each. In the container they have the
/// same owner IDs as on the host.
pub fn devices(plan: &Plan) -> Result<Vec<(PathBuf, PathBuf)>, ContainerError> {
    let devices = spec::devices(&plan.container)?;
    if devices.is_empty() {
        return Ok(Vec::new());
    }
    let dir = plan.bench.join("devices");
    fs::create_dir(&dir)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC;
    mount(Some("tmpfs"), &dir, Some("tmpfs"), flags, Some("mode=711,size=64k")).map_err(io::Error::from)?;
    let before = umask(Mode::empty());
    let made = devices.iter().enumerate().map(|(number, device)| {
        let at = dir.join(number.to_string());
        let kind = if device.typ() == LinuxDeviceType::B { SFlag::S_IFBLK } else { SFlag::S_IFCHR };
        let mode = Mode::from_bits_truncate(device.file_mode().unwrap_or(0o600));
        let number = makedev(device.major() as u64, device.minor() as u64);
        mknod(&at, kind, mode, number).map_err(io::Error::from)?;
        let owner = |id: Option<u32>| outside(plan.remap, id.unwrap_or(0));
        std::os::unix::fs::chown(&at, Some(owner(device.uid())?), Some(owner(device.gid())?))?;
        Ok((at, device.path().clone()))
    });
    let made = made.collect();
    umask(before);
    made
}
