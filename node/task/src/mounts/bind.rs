//! Bind mounts of host files and directories.
//!
//! The daemon resolves and checks the real path. The shim opens that path without following symlinks and mounts the
//! open descriptor. Swapping in a symlink between the two steps causes an error and never exposes another directory.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{AT_FDCWD, OFlag, OpenHow, ResolveFlag, openat2};
use nix::libc;
use nix::sys::stat::{Mode, mkdirat};
use rialto_data::model::container::unallowed;
use rialto_data::model::volume::Bind;

use super::{Mounted, Source, detached};
use crate::userns::{Remap, Users, to_root};

/// Resolves a bind mount and checks that its real path is allowed.
///
/// The path must not overlap `hidden`, the peer's private directories, which hold its key. `remap` determines the owner
/// of a directory that has to be created.
pub fn find(bind: &Bind, allows: &[String], hidden: &[PathBuf], remap: Option<Remap>) -> io::Result<Mounted> {
    let host = Path::new(&bind.host);
    let context = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", bind.host));
    let check = |real: &Path| {
        let ask = format!("bind={}{}", real.display(), if bind.read_only { ":ro" } else { "" });
        if unallowed(&[ask], allows).is_some() {
            let (host, real) = (&bind.host, real.display());
            return Err(io::Error::other(format!(
                "cannot bind-mount {host}: it resolves to {real}, which this machine does not allow; \
                 add bind={real} to 'allow' in its rialtod.toml"
            )));
        }
        match hidden.iter().find_map(|hidden| overlap(real, hidden)) {
            None => Ok(()),
            Some(why) => Err(io::Error::other(format!("cannot bind-mount {}: {why}", bind.host))),
        }
    };
    let real = match fs::canonicalize(host) {
        Ok(real) => real,
        Err(error) if error.kind() == io::ErrorKind::NotFound && bind.create => {
            let above = host.ancestors().find_map(|above| Some((above, fs::canonicalize(above).ok()?)));
            let (above, real) = above.ok_or(error)?;
            let rest = host.strip_prefix(above).map_err(io::Error::other)?;
            check(&real.join(rest))?;
            make(&real, rest).map_err(context)?;
            // The task's root user must be able to write to the new directory.
            to_root(remap, &real.join(rest)).map_err(context)?;
            real.join(rest)
        }
        Err(error) => return Err(context(error)),
    };
    check(&real)?;
    let (at, read_only) = (bind.path.clone(), bind.read_only);
    Ok(Mounted { from: real, at, read_only, fill: false, source: Source::Machine })
}

/// Refuses a path that leads through a symlink. A namespace's policy covers only the path as it is written, and its
/// tasks can create symlinks in a directory that they mount.
///
/// `real` is the resolved path, or `None` if the path has not been resolved and may not exist yet.
pub(super) fn require_direct(bind: &Bind, real: Option<&Path>) -> io::Result<()> {
    let host = Path::new(&bind.host);
    match real.map_or_else(|| !host.ancestors().any(Path::is_symlink), |real| real == host) {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "cannot bind-mount {}: the path contains a symlink, which only the default namespace may follow",
            bind.host
        ))),
    }
}

/// Describes the overlap if one directory contains the other, even through a bind mount.
fn overlap(real: &Path, hidden: &Path) -> Option<String> {
    let hidden = fs::canonicalize(hidden).ok()?;
    let id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let lies_in =
        |inner: &Path, outer: &Path| id(outer).is_some_and(|outer| inner.ancestors().any(|one| id(one) == Some(outer)));
    let own = hidden.display();
    match (lies_in(real, &hidden), lies_in(&hidden, real)) {
        (true, _) => Some(format!("it is inside the peer's private directory {own}")),
        (_, true) => Some(format!("it contains the peer's private directory {own}")),
        _ => None,
    }
}

/// Creates nested directories without following symlinks.
fn make(above: &Path, rest: &Path) -> io::Result<()> {
    let mut dir = open(AT_FDCWD, above, OFlag::O_DIRECTORY)?;
    for part in rest.components().filter(|part| matches!(part, Component::Normal(_))) {
        let part: &Path = part.as_ref();
        match mkdirat(&dir, part, Mode::from_bits_truncate(0o755)) {
            Ok(()) | Err(Errno::EEXIST) => {}
            Err(errno) => return Err(errno.into()),
        }
        dir = open(&dir, part, OFlag::O_DIRECTORY)?;
    }
    Ok(())
}

/// Opens a checked path. Fails if the path now contains a symlink.
fn open(dir: impl AsFd, path: &Path, flags: OFlag) -> io::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC | flags)
        .resolve(ResolveFlag::RESOLVE_NO_SYMLINKS | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    openat2(dir, path, how).map_err(|errno| match errno {
        Errno::ELOOP => {
            io::Error::other(format!("a symlink appeared in {} after the path was checked", path.display()))
        }
        errno => errno.into(),
    })
}

/// What a task may do with a mount and its submounts.
#[derive(Clone, Copy, Default)]
pub struct Access {
    pub read_only: bool,
    /// Whether device files can be opened, as far as the task's cgroup allows.
    pub devices: bool,
}

/// Bind-mounts `from` recursively at the new path `to`.
///
/// Later mounts on the host do not propagate. Host paths are never idmapped, so a remapped task cannot act as root on
/// them.
pub fn place(from: &Path, source: Source, access: Access, users: Option<&Users>, to: &Path) -> io::Result<()> {
    let found: File = match source {
        Source::Machine => open(AT_FDCWD, from, OFlag::empty())?.into(),
        // Only this peer can create symlinks here, and the data directory's own path may contain some.
        Source::Volume | Source::Own => {
            let real = fs::canonicalize(from)?;
            open(AT_FDCWD, &real, OFlag::empty())?.into()
        }
    };
    place_open(&found, access, users.filter(|_| source != Source::Machine), to)
}

/// Like [`place`], for a file or directory that is already open. With `users`, the mount is idmapped.
pub(super) fn place_open(found: &File, access: Access, users: Option<&Users>, to: &Path) -> io::Result<()> {
    match found.metadata()?.is_dir() {
        true => fs::create_dir(to)?,
        false => drop(File::create_new(to)?),
    }
    let no_devices = if access.devices { 0 } else { libc::MOUNT_ATTR_NODEV };
    let no_writes = if access.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
    detached::show(found, to, no_devices | no_writes, libc::MS_PRIVATE, users)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_bind_mount_is_checked_by_its_real_path() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        fs::create_dir(at("srv")).unwrap();
        symlink("/etc", at("srv/link")).unwrap();
        symlink("/etc/rialto-nowhere", at("srv/broken")).unwrap();
        let allows = [format!("bind={}/*", at("srv").display()), format!("bind={}:ro", at("ro").display())];
        let of = |name: &str, read_only, create| {
            let bind = Bind { host: at(name).display().to_string(), path: "/x".into(), read_only, create };
            find(&bind, &allows, &[], None).map(|mounted| mounted.from)
        };
        assert_eq!(of("srv/new/deep", false, true).unwrap(), at("srv/new/deep"));
        assert!(at("srv/new/deep").is_dir());
        assert!(of("srv/none", false, false).is_err(), "the path does not exist");
        for hidden in ["srv/link", "srv/link/rialto-new", "srv/broken", "srv/broken/new", "other"] {
            assert!(of(hidden, false, true).is_err(), "{hidden}");
        }
        assert!(!at("other").exists());
        assert!(!Path::new("/etc/rialto-new").exists() && !Path::new("/etc/rialto-nowhere").exists());
        fs::create_dir(at("ro")).unwrap();
        assert!(of("ro", true, false).is_ok() && of("ro", false, false).is_err());
    }

    #[test]
    fn the_data_directory_cannot_be_bind_mounted() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().canonicalize().unwrap().join(name);
        for dir in ["lib/rialto/volumes", "lib/other", "elsewhere"] {
            fs::create_dir_all(at(dir)).unwrap();
        }
        symlink(at("lib/rialto"), at("elsewhere/link")).unwrap();
        let hidden = [at("elsewhere/link")];
        for (name, shown) in [
            ("lib", false),
            ("", false),
            ("lib/rialto", false),
            ("lib/rialto/volumes", false),
            ("lib/rialto/new", false),
            ("elsewhere/link", false),
            ("lib/other", true),
            ("elsewhere", true),
        ] {
            let bind = Bind { host: at(name).display().to_string(), path: "/x".into(), read_only: false, create: true };
            assert_eq!(find(&bind, &["bind=/*".into()], &hidden, None).is_ok(), shown, "{name:?}");
        }
        assert!(!at("lib/rialto/new").exists());
    }

    #[test]
    fn a_symlink_created_after_the_check_is_rejected() {
        let root = tempfile::tempdir().unwrap();
        let real = root.path().canonicalize().unwrap();
        fs::create_dir_all(real.join("in/deep")).unwrap();
        let checked = real.join("in/deep");
        assert!(open(AT_FDCWD, &checked, OFlag::O_DIRECTORY).is_ok());
        fs::rename(real.join("in"), real.join("was")).unwrap();
        fs::create_dir_all(real.join("secret/deep")).unwrap();
        symlink(real.join("secret"), real.join("in")).unwrap();
        let refused = place(&checked, Source::Machine, Access::default(), None, &real.join("to")).unwrap_err();
        assert!(refused.to_string().contains("link"), "{refused}");
        assert!(make(&real, Path::new("in/new")).is_err() && !real.join("secret/new").exists());
    }
}
