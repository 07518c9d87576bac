//! Mounts the standard file systems of a container before the library creates it.
//!
//! The library makes about 80 system calls for each mount, to guard against processes that modify the root meanwhile. At
//! this point no process can reach the root, so checking the path once is enough. The library still makes the mounts that
//! need the container's namespaces, and those whose path has a symlink.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path, PathBuf};

use libcontainer::oci_spec::runtime::Mount;
use nix::libc;
use nix::mount::{MsFlags, mount};
use rialto_node_task::mounts::detached;

/// The file systems that depend on no namespace except the network's, which the shim shares with the container.
const FILESYSTEMS: [&str; 3] = ["tmpfs", "devpts", "sysfs"];

/// Makes some of the standard `mounts` below `root`, and returns the others in their order.
///
/// A bind mount is moved if its source is in `staging`. That source must be a mount point.
pub fn make(root: &Path, staging: &Path, mounts: Vec<Mount>) -> io::Result<Vec<Mount>> {
    let mut left: Vec<Mount> = Vec::new();
    for wanted in mounts {
        // The library's mount of a parent would hide this one.
        let is_covered = left.iter().any(|parent| wanted.destination().starts_with(parent.destination()));
        let describe = |error: io::Error| {
            io::Error::new(error.kind(), format!("cannot mount {}: {error}", wanted.destination().display()))
        };
        if is_covered || !try_mount(root, staging, &wanted).map_err(describe)? {
            left.push(wanted);
        }
    }
    Ok(left)
}

/// Returns `false` if the library must make the mount.
fn try_mount(root: &Path, staging: &Path, wanted: &Mount) -> io::Result<bool> {
    let (Some(kind), Some(source)) = (wanted.typ().as_deref(), wanted.source()) else { return Ok(false) };
    let is_staged = kind == "bind" && source.starts_with(staging);
    if !is_staged && !FILESYSTEMS.contains(&kind) {
        return Ok(false);
    }
    let Some(at) = mount_point(root, wanted.destination(), !is_staged || source.is_dir()) else { return Ok(false) };
    let (mut attributes, mut data) = (0, Vec::new());
    for option in wanted.options().iter().flatten() {
        match option.as_str() {
            "ro" => attributes |= libc::MOUNT_ATTR_RDONLY,
            "nosuid" => attributes |= libc::MOUNT_ATTR_NOSUID,
            "nodev" => attributes |= libc::MOUNT_ATTR_NODEV,
            "noexec" => attributes |= libc::MOUNT_ATTR_NOEXEC,
            other => data.push(other),
        }
    }
    if is_staged {
        mount(Some(source), &at, None::<&str>, MsFlags::MS_MOVE, None::<&str>)?;
    } else {
        let is_strict = data.extract_if(.., |option| *option == "strictatime").count() > 0;
        let flags = if is_strict { MsFlags::MS_STRICTATIME } else { MsFlags::empty() };
        mount(Some(source), &at, Some(kind), flags, Some(data.join(",").as_str()))?;
    }
    // As a flag of mount(2), `ro` would also apply to other tasks that share the sysfs.
    detached::restrict(&at, attributes)?;
    Ok(true)
}

/// Returns the host's path of `path` in `root`, and creates its missing parts. Returns `None` if a part is a symlink, has
/// the wrong type or cannot be created.
fn mount_point(root: &Path, path: &Path, is_dir: bool) -> Option<PathBuf> {
    let (mut at, mut parts) = (root.to_owned(), path.strip_prefix("/").ok()?.components().peekable());
    while let Some(part) = parts.next() {
        let Component::Normal(name) = part else { return None };
        at.push(name);
        let needs_dir = is_dir || parts.peek().is_some();
        let is_usable = match fs::symlink_metadata(&at) {
            Ok(found) if needs_dir => found.is_dir(),
            Ok(found) => found.is_file(),
            Err(_) if needs_dir => fs::create_dir(&at).is_ok(),
            Err(_) => File::create_new(&at).is_ok(),
        };
        is_usable.then_some(())?;
    }
    Some(at)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use libcontainer::oci_spec::runtime::MountBuilder;

    use super::*;

    #[test]
    fn a_mount_point_never_passes_a_symlink() {
        let (dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let root = dir.path();
        let point = |path: &str, is_dir| mount_point(root, Path::new(path), is_dir);
        for _ in 0..2 {
            assert_eq!(point("/etc/hosts", false), Some(root.join("etc/hosts")));
            assert_eq!(point("/dev/pts", true), Some(root.join("dev/pts")));
        }
        assert!(root.join("etc/hosts").is_file() && root.join("dev/pts").is_dir());
        symlink(outside.path(), root.join("link")).unwrap();
        symlink(outside.path().join("missing"), root.join("etc/dangling")).unwrap();
        for path in ["/link", "/link/below", "/etc/dangling", "/etc/hosts/below", "/../above", "relative"] {
            assert_eq!((point(path, true), point(path, false)), (None, None), "{path}");
        }
        assert_eq!((point("/etc/hosts", true), point("/dev", false)), (None, None));
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 0);
    }

    #[test]
    fn the_library_keeps_the_mounts_below_one_of_its_own() {
        let root = tempfile::tempdir().unwrap();
        symlink("elsewhere", root.path().join("dev")).unwrap();
        let of = |(kind, at)| MountBuilder::default().typ(kind).source("/source").destination(at).build().unwrap();
        let mounts = [("proc", "/proc"), ("tmpfs", "/dev"), ("devpts", "/dev/pts"), ("bind", "/a"), ("tmpfs", "/a/b")];
        let mounts = mounts.map(of).to_vec();
        assert_eq!(make(root.path(), Path::new("/staging"), mounts.clone()).unwrap(), mounts);
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    }
}
