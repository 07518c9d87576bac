//! Mounts NFS exports, SMB shares and block devices for a task. The mounts exist only in the shim's mount namespace.

use std::fs::{self, File};
use std::io;
use std::net::ToSocketAddrs;
use std::path::Path;

use nix::errno::Errno;
use nix::mount::MsFlags;
use nix::sched::{CloneFlags, setns};
use rialto_protocol::model::filesystem::Filesystem;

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

/// Mounts a file system at the new directory `at`.
pub fn mount(filesystem: &Filesystem, at: &Path) -> io::Result<()> {
    fs::create_dir(at)?;
    let mounted = match filesystem.server() {
        Some(server) => on_host_network(|| {
            let unresolved = || io::Error::other(format!("cannot resolve the server {server}"));
            let address = (server, 0).to_socket_addrs().ok().and_then(|mut all| all.next()).ok_or_else(unresolved)?;
            attach(filesystem, Some(format!("addr={}", address.ip())), at)
        }),
        None => attach(filesystem, None, at),
    };
    // The options may contain a password, so the message omits them.
    let Filesystem { kind, device, path, .. } = filesystem;
    mounted.map_err(|error| io::Error::new(error.kind(), format!("cannot mount {device} ({kind}) at {path}: {error}")))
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
