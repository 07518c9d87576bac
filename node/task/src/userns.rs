//! User namespace remapping (the setting `userns-remap`, or a task's own choice).
//!
//! Each container gets its own user namespace, in which the IDs 0, 1, … map to the unprivileged host IDs FIRST, FIRST +
//! 1, …. Image layers and volumes keep the IDs that tasks see and are exposed through idmapped mounts, so changing the
//! setting rewrites no files.
//!
//! A remapped task cannot be `privileged` or have capabilities over the host, such as `NET_ADMIN` or `SYS_TIME`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::{Mutex, PoisonError};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::wait::waitpid;
use nix::unistd::{Pid, pipe2};
use rialto_data::model::Container;
use rialto_node_base::sys::descriptor::path_of;
use rialto_node_base::sys::process::Pidfd;
use serde::{Deserialize, Serialize};

use super::dir::Plan;
use super::mounts::detached;
use super::passwd::User;

/// Lower IDs belong to the host's own users.
const FIRST_MIN: u32 = 65_536;
/// Images use IDs up to 65535; `nobody` is 65534.
const COUNT_MIN: u32 = 65_536;
/// Capabilities that have no effect in a user namespace. A task that requests one fails with an explanation.
const HOST_CAPABILITIES: [&str; 20] = [
    "AUDIT_CONTROL",
    "AUDIT_READ",
    "AUDIT_WRITE",
    "BLOCK_SUSPEND",
    "BPF",
    "MAC_ADMIN",
    "MAC_OVERRIDE",
    "MKNOD",
    "NET_ADMIN",
    "NET_BROADCAST",
    "NET_RAW",
    "PERFMON",
    "SYSLOG",
    "SYS_BOOT",
    "SYS_MODULE",
    "SYS_PACCT",
    "SYS_RAWIO",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "WAKE_ALARM",
];
/// Standard directories that can serve as the staging mount point. See [`staging_dir`].
const STAGING_DIRS: [&str; 4] = ["/mnt", "/media", "/srv", "/home"];

/// The range of host UIDs and GIDs that the IDs of tasks map to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remap {
    /// The host ID of the container's root.
    pub first: u32,
    pub count: u32,
}

/// The range of a task that needs a user namespace on a machine without the setting. It lies above the ranges that
/// `useradd` and systemd give out.
#[doc(hidden)]
pub const DEFAULT: Remap = Remap { first: 0x7000_0000, count: 1 << 27 };

/// The mapping of a task on a machine with this setting.
pub fn of_task(setting: Option<Remap>, container: &Container) -> Option<Remap> {
    setting.or(container.has_user_namespace().then_some(DEFAULT))
}

impl FromStr for Remap {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("invalid ID range {text:?}; use FIRST:COUNT, such as 100000:65536, or none");
        let (first, count) = text.split_once(':').ok_or_else(wrong)?;
        let remap = Self { first: first.parse().map_err(|_| wrong())?, count: count.parse().map_err(|_| wrong())? };
        if remap.first < FIRST_MIN {
            return Err(format!(
                "the range {text:?} overlaps the machine's own users; start it at {FIRST_MIN} or above"
            ));
        }
        if remap.count < COUNT_MIN {
            return Err(format!(
                "the range {text:?} is too small for the IDs that images use; use a count of {COUNT_MIN} or more"
            ));
        }
        // The kernel reserves `u32::MAX` as an invalid ID.
        match remap.first.checked_add(remap.count) {
            Some(_) => Ok(remap),
            None => Err(format!("the range {text:?} extends past the highest possible ID, {}", u32::MAX - 1)),
        }
    }
}

impl Remap {
    /// Maps a container UID or GID to the host's.
    pub fn outside(self, id: u32) -> io::Result<u32> {
        let beyond = || format!("ID {id} is outside the {} IDs that userns-remap provides on this machine", self.count);
        (id < self.count).then(|| self.first + id).ok_or_else(|| io::Error::other(beyond()))
    }

    /// Maps a host UID or GID to the container's. Returns `None` if it is outside the range.
    pub fn inside(self, id: u32) -> Option<u32> {
        id.checked_sub(self.first).filter(|id| *id < self.count)
    }

    /// Creates a user namespace with this mapping. It exists as long as the descriptor or a process in it does.
    pub fn namespace(self) -> io::Result<OwnedFd> {
        // Two concurrent children would each inherit the pipe that the other waits to see closed.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _alone = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let (waits, go) = pipe2(OFlag::O_CLOEXEC)?;
        let flags = libc::CLONE_NEWUSER | libc::SIGCHLD;
        // SAFETY: without a new stack or shared memory, `clone` acts as `fork`. The child makes only async-signal-safe
        // calls.
        let child = Errno::result(unsafe { libc::syscall(libc::SYS_clone, flags as libc::c_ulong, 0, 0, 0, 0) });
        let child = match child {
            Ok(0) => {
                let mut byte = 0_u8;
                // SAFETY: the child uses only its own descriptors and memory, and exits once the parent closes the
                // pipe.
                unsafe {
                    libc::close(go.as_raw_fd());
                    libc::read(waits.as_raw_fd(), (&raw mut byte).cast(), 1);
                    libc::_exit(0)
                }
            }
            Ok(child) => child as i32,
            Err(Errno::ENOSPC | Errno::EUSERS) => {
                let why =
                    "this machine has reached its limit of user namespaces; raise the sysctl user.max_user_namespaces";
                return Err(io::Error::other(why));
            }
            Err(Errno::EINVAL) => {
                return Err(io::Error::other("this kernel does not support user namespaces (CONFIG_USER_NS)"));
            }
            Err(errno) => return Err(errno.into()),
        };
        let map = format!("0 {} {}", self.first, self.count);
        let proc = PathBuf::from(format!("/proc/{child}"));
        let made = ["uid_map", "gid_map"]
            .iter()
            .try_for_each(|name| File::options().write(true).open(proc.join(name))?.write_all(map.as_bytes()))
            .and_then(|()| File::open(proc.join("ns/user")));
        drop(go);
        let _ = waitpid(Pid::from_raw(child), None);
        made.map(OwnedFd::from)
    }
}

/// Maps a container UID or GID to the host's.
pub fn outside(remap: Option<Remap>, id: u32) -> io::Result<u32> {
    remap.map_or(Ok(id), |remap| remap.outside(id))
}

/// Returns the host UID of a task's user. Fails if the user or one of its groups is outside the range.
pub fn owner(remap: Option<Remap>, user: &User) -> io::Result<u32> {
    user.groups.iter().chain([&user.gid]).try_for_each(|group| outside(remap, *group).map(drop))?;
    outside(remap, user.uid)
}

/// Maps a host UID or GID to the container's. An ID outside the range maps to root.
pub fn inside(remap: Option<Remap>, id: u32) -> u32 {
    remap.map_or(id, |remap| remap.inside(id).unwrap_or(0))
}

/// Makes the container's root user the owner of `path`.
pub fn to_root(remap: Option<Remap>, path: &Path) -> io::Result<()> {
    match remap {
        Some(Remap { first, .. }) => chown(path, Some(first), Some(first)),
        None => Ok(()),
    }
}

/// The user namespace of one container, held by its shim.
pub struct Users {
    pub remap: Remap,
    pub namespace: OwnedFd,
}

impl Users {
    pub fn make(remap: Remap) -> io::Result<Self> {
        Ok(Self { remap, namespace: remap.namespace()? })
    }

    /// Returns a path at which this process and its children can open the namespace.
    pub fn path(&self) -> PathBuf {
        path_of(&self.namespace)
    }
}

/// Returns an error message if a service requests something that a remapped container cannot have.
pub fn unsupported_option(container: &Container) -> Option<String> {
    let why = match container.has_user_namespace() {
        true => "the task has a user namespace (x-rialto.user_namespace)",
        false => "this machine runs tasks in user namespaces (userns-remap in its rialtod.toml)",
    };
    if container.privileged {
        return Some(format!("cannot run a privileged task: {why}"));
    }
    if let Some(shared) = container.host_namespaces.first() {
        return Some(format!("cannot run a task with {}: {why}", shared.ask()));
    }
    let added = container.cap_add.iter().find(|name| HOST_CAPABILITIES.contains(&name.as_str()));
    added.map(|name| format!("cannot grant the capability {name}, which applies to the whole host: {why}"))
}

/// Returns whether a capability has no effect in a user namespace.
pub fn is_beyond(capability: &str) -> bool {
    HOST_CAPABILITIES.contains(&capability)
}

/// Chooses the staging directory of a remapped container.
///
/// The container's root user cannot traverse the peer's private data directory. In the shim's mount namespace, any
/// world-searchable directory will do if it contains nothing that the shim needs.
pub fn staging_dir(plan: &Plan, dir: &Path) -> io::Result<PathBuf> {
    let needed: Vec<PathBuf> = (plan.mounts.iter().map(|mounted| mounted.from.as_path()))
        .chain([dir, plan.bench.as_path(), plan.etc.as_path()])
        .map(|path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned()))
        .collect();
    let serves = |place: &&&str| {
        let place = Path::new(**place);
        fs::symlink_metadata(place).is_ok_and(|found| found.is_dir() && found.mode() & 0o001 != 0)
            && !needed.iter().any(|path| path.starts_with(place))
    };
    let found = STAGING_DIRS.iter().find(serves).map(PathBuf::from);
    found.ok_or_else(|| {
        io::Error::other(format!(
            "none of {} is usable as the container's staging mount point; create one that all users may enter",
            STAGING_DIRS.join(", ")
        ))
    })
}

/// Becomes root in a container's user namespace. From then on this process accesses files as that user.
pub fn become_root(pidfd: &Pidfd) -> io::Result<()> {
    setns(&pidfd.0, CloneFlags::CLONE_NEWUSER)?;
    // SAFETY: the calls take only integers and an empty list.
    unsafe {
        Errno::result(libc::setgroups(0, std::ptr::null()))?;
        Errno::result(libc::setresgid(0, 0, 0))?;
        Errno::result(libc::setresuid(0, 0, 0))?;
    }
    Ok(())
}

/// Checks, by trying it, that the kernel and the file system of `data` support remapping.
pub fn probe(remap: Remap, data: &Path) -> io::Result<()> {
    let data = data.to_owned();
    // A thread can have its own mount namespace, whose mounts disappear with it.
    let tried = std::thread::spawn(move || try_out(remap, &data)).join();
    tried.unwrap_or_else(|_| Err(io::Error::other("the thread that checks user namespace support panicked")))
}

fn try_out(remap: Remap, data: &Path) -> io::Result<()> {
    let context = |what: &str, error: io::Error| io::Error::new(error.kind(), format!("{what}: {error}"));
    let users = Users::make(remap).map_err(|error| context("cannot create a user namespace", error))?;
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    let bench = data.join("executor/bench");
    let lower = File::open(data.join("executor/tasks"))?;
    mount(Some("tmpfs"), &bench, Some("tmpfs"), MsFlags::empty(), Some("mode=711,size=64k"))?;
    let [shown, empty, whole] = ["lower", "empty", "whole"].map(|name| bench.join(name));
    for path in [&shown, &empty, &whole] {
        fs::create_dir(path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    let hint = "this needs Linux 5.12 or later and ext4, xfs or btrfs";
    detached::show(&lower, &shown, 0, libc::MS_PRIVATE, Some(&users))
        .map_err(|error| context(&format!("cannot create an idmapped mount of {} ({hint})", data.display()), error))?;
    // After `unshare`, the working directory is private to this thread.
    std::env::set_current_dir(&bench)?;
    mount(Some("overlay"), &whole, Some("overlay"), MsFlags::MS_RDONLY, Some("lowerdir=lower:empty")).map_err(
        |errno| context("overlayfs does not support idmapped layers (this needs Linux 5.19 or later)", errno.into()),
    )?;
    match fs::metadata(&whole)?.uid() {
        uid if uid == remap.first => Ok(()),
        uid => Err(io::Error::other(format!(
            "overlayfs does not apply the ID mapping: root's files appear with UID {uid}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_must_be_valid_and_above_the_hosts_users() {
        assert_eq!("100000:65536".parse(), Ok(Remap { first: 100_000, count: 65_536 }));
        for wrong in
            ["", "100000", "a:b", "0:65536", "1000:65536", "100000:1000", "4294900000:70000", "-1:65536", "1:2:3"]
        {
            assert!(wrong.parse::<Remap>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn namespaces_can_be_made_by_many_threads_at_once() {
        let remap = Remap { first: 100_000, count: 65_536 };
        if remap.namespace().is_err() {
            rialto_test_support::skip("this user cannot create user namespaces");
            return;
        }
        let (done, all) = std::sync::mpsc::channel();
        for _ in 0..8 {
            let done = done.clone();
            std::thread::spawn(move || (0..20).for_each(|_| done.send(remap.namespace().is_ok()).unwrap()));
        }
        for _ in 0..160 {
            assert_eq!(all.recv_timeout(std::time::Duration::from_secs(20)), Ok(true));
        }
    }

    #[test]
    fn ids_are_mapped_both_ways_only_within_the_range() {
        let remap = Remap { first: 100_000, count: 65_536 };
        for id in [0, 1000, 65_535] {
            assert_eq!(remap.inside(remap.outside(id).unwrap()), Some(id));
        }
        assert!(remap.outside(65_536).is_err());
        assert_eq!((remap.inside(0), remap.inside(99_999), remap.inside(165_536)), (None, None, None));
        assert_eq!((outside(None, 7).unwrap(), inside(None, 7)), (7, 7));
    }
}
