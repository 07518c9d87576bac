//! Follows the symlinks in the paths at which a container gets mounts.
//!
//! The library follows a link only if its target exists, so it gets paths without links. This module only computes
//! those paths. The library still opens each of them safely within the root.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Component, Path, PathBuf};

use libcontainer::oci_spec::runtime::Mount;
use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2, readlinkat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

/// The most symlinks in one path, as in Linux.
const LINKS_MAX: usize = 40;

/// Returns where `path` leads in `root` once the mounts `earlier` are in place. The result need not exist.
pub fn resolve(root: &Path, earlier: &[Mount], path: &Path) -> io::Result<PathBuf> {
    let mut resolved = PathBuf::from("/");
    let mut rest = path.to_owned();
    let mut links = 0;
    loop {
        let mut parts = rest.components();
        let Some(part) = parts.next() else { return Ok(resolved) };
        let mut further = parts.as_path().to_owned();

        match part {
            Component::RootDir => resolved = PathBuf::from("/"),
            Component::ParentDir => _ = resolved.pop(),
            Component::CurDir | Component::Prefix(_) => {}
            Component::Normal(name) => match link_at(root, earlier, &resolved.join(name)) {
                None => resolved.push(name),
                Some(_) if links == LINKS_MAX => return Err(Errno::ELOOP.into()),
                Some(target) => {
                    links += 1;
                    further = target.join(further);
                }
            },
        }
        rest = further;
    }
}

/// Like [`resolve`], for the path of a mount. The error names that path.
pub fn of_mount(root: &Path, earlier: &[Mount], path: &Path) -> io::Result<PathBuf> {
    let refuse = |reason: &str| io::Error::other(format!("cannot mount {}: {reason}", path.display()));
    let resolved = resolve(root, earlier, path).map_err(|error| refuse(&error.to_string()))?;

    // The runtime relies on the container's `/proc`, so an image must not be able to cover it.
    if resolved != path && (resolved.starts_with("/proc") || resolved.parent().is_none()) {
        return Err(refuse("it is a link to / or into /proc"));
    }
    Ok(resolved)
}

/// Returns the mount point of a name file such as `/etc/resolv.conf`, and removes a symlink that the image has there.
///
/// Docker replaces such a link too. It often leads into `/run` or `/tmp`, where a later mount would hide the file.
pub fn of_name_file(root: &Path, path: &Path) -> io::Result<PathBuf> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(path.to_owned()) };
    let dir = of_mount(root, &[], dir)?;

    if let Some(opened) = open_in(root, &dir)
        && readlinkat(&opened, name).is_ok()
    {
        unlinkat(&opened, name, UnlinkatFlags::NoRemoveDir)?;
    }
    Ok(dir.join(name))
}

/// Returns the target of the symlink that the container will see at `path`, if there is one.
fn link_at(root: &Path, earlier: &[Mount], path: &Path) -> Option<PathBuf> {
    let (base, below) = match earlier.iter().rfind(|mount| path.starts_with(mount.destination())) {
        None => (root, path),
        Some(mount) if mount.typ().as_deref() == Some("bind") => {
            (mount.source().as_deref()?, path.strip_prefix(mount.destination()).ok()?)
        }
        // A new file system has no links of the image.
        Some(_) => return None,
    };

    let name = below.file_name()?;
    let dir = open_in(base, below.parent()?)?;
    readlinkat(&dir, name).ok().map(PathBuf::from)
}

/// Opens the directory `path` with `base` as the root. It follows no symlink, because other tasks can change a volume.
fn open_in(base: &Path, path: &Path) -> Option<OwnedFd> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
    let base = open(base, flags, Mode::empty()).ok()?;
    let how = OpenHow::new().flags(flags).resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_SYMLINKS);
    openat2(&base, Path::new(".").join(path).as_path(), how).ok()
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use libcontainer::oci_spec::runtime::MountBuilder;

    use super::*;

    fn with_links(links: &[(&str, &str)]) -> tempfile::TempDir {
        let root = tempfile::tempdir().unwrap();
        for (path, target) in links {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            symlink(target, path).unwrap();
        }
        root
    }

    #[test]
    fn dangling_links_are_followed_within_the_root() {
        let root = with_links(&[("var/run", "../run"), ("up", "../../../srv"), ("data", "/var/run/data")]);

        for (path, expected) in [("/var/run/a", "/run/a"), ("/up/a", "/srv/a"), ("/data", "/run/data"), ("/a", "/a")] {
            assert_eq!(of_mount(root.path(), &[], Path::new(path)).unwrap(), Path::new(expected));
        }
    }

    #[test]
    fn a_loop_and_a_link_over_proc_are_refused_by_name() {
        let root = with_links(&[("loop", "loop"), ("kernel", "/proc/sys"), ("top", "..")]);

        for path in ["/loop", "/kernel", "/top"] {
            let error = of_mount(root.path(), &[], Path::new(path)).unwrap_err().to_string();
            assert!(error.starts_with(&format!("cannot mount {path}: ")), "{error}");
        }
    }

    #[test]
    fn an_earlier_mount_replaces_the_links_of_the_image() {
        let root = with_links(&[("run/a", "/hidden"), ("data/a", "/hidden")]);
        let volume = with_links(&[("a", "b")]);
        let mount = |kind: &str, at: &str| {
            MountBuilder::default().typ(kind).source(volume.path()).destination(at).build().unwrap()
        };
        let earlier = [mount("tmpfs", "/run"), mount("bind", "/data")];

        for (path, expected) in [("/run/a", "/run/a"), ("/data/a", "/data/b")] {
            assert_eq!(of_mount(root.path(), &earlier, Path::new(path)).unwrap(), Path::new(expected));
        }
    }

    #[test]
    fn the_link_of_a_name_file_is_removed_only_within_the_root() {
        let outside = with_links(&[("hosts", "missing")]);
        let root = with_links(&[("etc/hosts", "../run/hosts"), ("door", outside.path().to_str().unwrap())]);

        assert_eq!(of_name_file(root.path(), Path::new("/etc/hosts")).unwrap(), Path::new("/etc/hosts"));
        assert!(!root.path().join("etc/hosts").is_symlink());

        of_name_file(root.path(), Path::new("/door/hosts")).unwrap();
        assert!(outside.path().join("hosts").is_symlink());
    }
}
