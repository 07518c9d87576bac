//! Mounts NFS exports, SMB shares and block devices for a task. The mounts exist only in the shim's mount namespace.

use std::fs::{self, File};
use std::io;
use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use nix::mount::{MntFlags, MsFlags, umount2};
use nix::sched::{CloneFlags, setns};
use nix::unistd::{Gid, Uid, getgroups, setfsgid, setfsuid, syncfs};
use rialto_data::model::filesystem::Filesystem;

use super::subpath;
use crate::dir::Plan;
use crate::passwd::User;
use crate::userns::{Remap, outside};

/// Options that the kernel expects as flags.
const FLAGS: [(&str, MsFlags); 8] = [
    ("ro", MsFlags::MS_RDONLY),
    ("nosuid", MsFlags::MS_NOSUID),
    ("noexec", MsFlags::MS_NOEXEC),
    ("sync", MsFlags::MS_SYNCHRONOUS),
    ("dirsync", MsFlags::MS_DIRSYNC),
    ("noatime", MsFlags::MS_NOATIME),
    ("nodiratime", MsFlags::MS_NODIRATIME),
    ("strictatime", MsFlags::MS_STRICTATIME),
];
/// Options that state a default, or that only the `mount` program interprets. Device files are never usable.
const WITHOUT_EFFECT: [&str; 11] =
    ["rw", "suid", "exec", "async", "atime", "relatime", "dev", "nodev", "defaults", "_netdev", "nofail"];

/// How long a mount waits for a service that starts or changes its machine, and the pause between its attempts.
const SERVICE_WAIT: Duration = Duration::from_secs(60);
const SERVICE_PAUSE: Duration = Duration::from_secs(1);

/// Where the shim mounts the file system with this number.
pub fn place(plan: &Plan, number: usize) -> PathBuf {
    plan.bench.join(format!("mounts/filesystem-{number}"))
}

/// Mounts a file system at the new directory `at`.
pub fn mount(filesystem: &Filesystem, at: &Path) -> io::Result<()> {
    fs::create_dir(at)?;
    let mounted = match filesystem.server() {
        Some(_) if filesystem.service_address().is_some() => on_host_network(|| attach_service(filesystem, at)),
        Some(server) => on_host_network(|| {
            let address = (server, 0).to_socket_addrs().ok().and_then(|mut all| all.next());
            let address = address.ok_or_else(|| io::Error::other(unresolved(filesystem, server)))?;
            attach(filesystem, Some(format!("addr={}", address.ip())), at)
        }),
        None => attach(filesystem, None, at),
    };
    // The options may contain a password, so the message omits them.
    let Filesystem { kind, device, path, .. } = filesystem;
    mounted.map_err(|error| io::Error::new(error.kind(), format!("cannot mount {device} ({kind}) at {path}: {error}")))
}

fn unresolved(filesystem: &Filesystem, server: &str) -> String {
    match filesystem.serving_service() {
        Some((app, service)) => format!("the service {app}.{service} is stopped, or is not in this namespace"),
        None => format!("cannot resolve the server {server}; the name of a service is SERVICE.APP.rialto.internal"),
    }
}

fn attach_service(filesystem: &Filesystem, at: &Path) -> io::Result<()> {
    use io::ErrorKind::{ConnectionRefused, ConnectionReset, HostUnreachable, TimedOut};
    let deadline = Instant::now() + SERVICE_WAIT;
    loop {
        let Err(error) = attach(filesystem, None, at) else { return Ok(()) };
        let is_absent = matches!(error.kind(), ConnectionRefused | ConnectionReset | HostUnreachable | TimedOut);
        if !is_absent || Instant::now() >= deadline {
            return Err(error);
        }
        std::thread::sleep(SERVICE_PAUSE);
    }
}

/// In the shim, unmounts the file systems of a task that has exited. It blocks until their servers have all data.
#[doc(hidden)]
pub fn flush(plan: &Plan) {
    // After an early failure, the staging directory is still the host's own.
    let mut staged = fs::read_dir(plan.bench.join("mounts")).into_iter().flatten().flatten();
    if !staged.any(|entry| entry.path() == place(plan, 0)) {
        return;
    }
    for number in 0..plan.container.mounts.filesystems.len() {
        // An unmount writes nothing while another task has the same export.
        let _ = File::open(place(plan, number)).map(syncfs);
    }
    // After a failure, the mounts end with the shim.
    let _ = umount2(&plan.bench, MntFlags::MNT_DETACH);
}

/// Opens the part of a mounted file system that a task gets.
///
/// An NFS server treats root as `nobody` by default, so the task's `user` may have access where root has none.
pub fn open(mounted: &Path, part: Option<&str>, user: &User, remap: Option<Remap>) -> io::Result<File> {
    let whole = subpath::open_whole(mounted)?;
    let Some(part) = part else { return Ok(whole) };
    match subpath::open_below(&whole, part) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let groups = user.groups.iter().map(|group| outside(remap, *group)).collect::<io::Result<_>>()?;
            let user = User { uid: outside(remap, user.uid)?, gid: outside(remap, user.gid)?, groups };
            with_access_of(&user, || subpath::open_below(&whole, part))
        }
        result => result,
    }
}

/// Runs `action` while this thread accesses files as `user`.
fn with_access_of<T>(user: &User, action: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    // The C library's function would change all threads.
    let set_groups = |groups: &[u32]| {
        // SAFETY: the length matches the list.
        Errno::result(unsafe { libc::syscall(libc::SYS_setgroups, groups.len(), groups.as_ptr()) })
    };
    let groups: Vec<u32> = getgroups()?.into_iter().map(Gid::as_raw).collect();
    set_groups(&user.groups)?;
    let (gid, uid) = (setfsgid(Gid::from_raw(user.gid)), setfsuid(Uid::from_raw(user.uid)));
    let result = action();
    setfsuid(uid);
    setfsgid(gid);
    set_groups(&groups)?;
    result
}

fn attach(filesystem: &Filesystem, address: Option<String>, at: &Path) -> io::Result<()> {
    let (mut flags, mut data) = (MsFlags::MS_NODEV, Vec::from_iter(address.as_deref()));
    for option in filesystem.options.iter().map(String::as_str).filter(|option| !WITHOUT_EFFECT.contains(option)) {
        match FLAGS.iter().find(|(name, _)| *name == option) {
            Some((_, flag)) => flags |= *flag,
            None => data.push(option),
        }
    }
    let (device, kind, data) = (filesystem.device.as_str(), filesystem.kind.as_str(), data.join(","));
    nix::mount::mount(Some(device), at, Some(kind), flags, Some(data.as_str())).map_err(|errno| match errno {
        Errno::ENODEV => io::Error::other(format!("this machine's kernel does not support {kind}")),
        Errno::EINVAL => io::Error::other("the kernel rejected the device or an option; see dmesg on the machine"),
        errno => errno.into(),
    })
}

/// Runs `action` in the daemon's network namespace.
///
/// The kernel keeps a mount's connections in the namespace that created them. The task's own namespace may have no
/// route to the server, and it loses its link before the last write is flushed.
fn on_host_network(action: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let own = File::open("/proc/self/ns/net")?;
    let daemon = File::open(format!("/proc/{}/ns/net", nix::unistd::getppid()))?;
    setns(&daemon, CloneFlags::CLONE_NEWNET)?;
    let result = action();
    setns(&own, CloneFlags::CLONE_NEWNET)?;
    result
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};

    use super::*;

    #[test]
    fn a_directory_that_admits_only_the_tasks_user_can_be_opened() {
        if !Uid::effective().is_root() {
            return rialto_test_support::skip("acting as other users needs root");
        }
        let export = tempfile::tempdir().unwrap();
        chown(export.path(), Some(1000), Some(2000)).unwrap();
        fs::set_permissions(export.path(), fs::Permissions::from_mode(0o770)).unwrap();
        let user = |uid, groups: &[u32]| User { uid, gid: uid, groups: groups.to_vec() };
        // This is how an NFS server sees root.
        let owner = |part, task: User| {
            let opened = with_access_of(&user(65534, &[]), || open(export.path(), part, &task, None));
            opened.map(|file| file.metadata().unwrap().uid()).map_err(|error| error.kind())
        };
        assert_eq!(owner(None, user(1001, &[])), Ok(1000));
        assert_eq!(owner(Some("a/b"), user(1000, &[])), Ok(1000));
        assert_eq!(owner(Some("c"), user(1001, &[2000])), Ok(1001));
        assert_eq!(owner(Some("a"), user(1001, &[])), Err(io::ErrorKind::PermissionDenied));
        assert_eq!(tempfile::tempfile().unwrap().metadata().unwrap().uid(), 0);
    }
}
