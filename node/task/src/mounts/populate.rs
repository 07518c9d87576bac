//! Populates a new volume with the image's content at the mount point, as Docker does. Symlinks in the image cannot
//! lead outside it.

use std::collections::BTreeMap;
use std::fs::{self, File, FileTimes};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use rialto_node_base::sys::remove_tree::remove_tree;
use rialto_node_base::sys::{sparse, xattr};

use crate::presence;
use crate::userns::{Remap, inside};

/// The maximum directory depth.
const DEPTH_MAX: usize = 256;

/// The name of the temporary copy, next to the volume's data.
const FILLING: &str = "filling";

/// Atomically copies the image's directory `at` into `to`, if `to` is empty.
///
/// The caller must hold the volume exclusively. An interrupted copy starts over, and existing data is never deleted.
pub fn fill(root: &Path, at: &str, to: &Path, remap: Option<Remap>) -> io::Result<()> {
    let volume = to.parent().ok_or(io::ErrorKind::InvalidInput)?;
    let filling = volume.join(FILLING);
    clear(&filling)?;
    if fs::read_dir(to)?.next().is_some() {
        return Ok(());
    }
    let Some(from) = dir_in(root, at)? else { return Ok(()) };
    fs::create_dir(&filling)?;
    let from = PathBuf::from(format!("/proc/self/fd/{}", from.as_raw_fd()));
    let copied = copy_dir(&from, &filling, remap, &mut BTreeMap::new(), 0)
        .and_then(|()| set_metadata(&File::open(from.join("."))?, remap, &File::open(&filling)?))
        .and_then(|()| if presence::has_stamp(volume) { presence::accept(volume, &filling) } else { Ok(()) })
        .and_then(|()| fs::rename(&filling, to));
    if copied.is_err() {
        // Free the space on a full disk. If this fails, the next attempt deletes the rest.
        let _ = clear(&filling);
    }
    copied
}

/// Deletes a file or directory, if it exists.
pub fn clear(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => remove_tree(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

/// Opens the image's directory `at`, if it exists.
fn dir_in(root: &Path, at: &str) -> io::Result<Option<OwnedFd>> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    match openat2(File::open(root)?, at, how) {
        Ok(found) => Ok(Some(found)),
        Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(None),
        Err(errno) => Err(errno.into()),
    }
}

/// Copies a directory's contents. `links` holds the first copy of each hard-linked file, by device and inode.
fn copy_dir(
    from: &Path,
    to: &Path,
    remap: Option<Remap>,
    links: &mut BTreeMap<(u64, u64), PathBuf>,
    depth: usize,
) -> io::Result<()> {
    if depth > DEPTH_MAX {
        return Err(io::Error::other(format!("directories are nested more than {DEPTH_MAX} levels deep")));
    }
    for entry in fs::read_dir(from)? {
        let (from, to) = {
            let name = entry?.file_name();
            (from.join(&name), to.join(&name))
        };
        let found = fs::symlink_metadata(&from)?;
        let kind = found.file_type();
        if !kind.is_dir() && found.nlink() > 1 {
            if let Some(first) = links.get(&(found.dev(), found.ino())) {
                fs::hard_link(first, &to)?;
                continue;
            }
            links.insert((found.dev(), found.ino()), to.clone());
        }
        if kind.is_dir() {
            fs::create_dir(&to)?;
            copy_dir(&from, &to, remap, links, depth + 1)?;
            set_metadata(&File::open(&from)?, remap, &File::open(&to)?)?;
        } else if kind.is_file() {
            let (from, mut to) = (File::open(&from)?, File::create_new(&to)?);
            sparse::copy(&from, &mut to)?;
            set_metadata(&from, remap, &to)?;
        } else if kind.is_symlink() {
            symlink(fs::read_link(&from)?, &to)?;
            own(&found, remap, &to)?;
        } else if kind.is_fifo() {
            mkfifo(&to, Mode::from_bits_truncate(0o600))?;
            own(&found, remap, &to)?;
            fs::set_permissions(&to, fs::Permissions::from_mode(found.mode() & 0o7777))?;
        }
        // Skip sockets and device files, which hold no data.
    }
    Ok(())
}

/// Sets the owner. On disk, a volume's files have the IDs that tasks see.
fn own(found: &fs::Metadata, remap: Option<Remap>, to: &Path) -> io::Result<()> {
    lchown(to, Some(inside(remap, found.uid())), Some(inside(remap, found.gid())))
}

/// Copies the owner, extended attributes, mode and time, in an order in which no step undoes another. `remap` is the
/// mapping through which `from` is seen.
pub fn set_metadata(from: &File, remap: Option<Remap>, to: &File) -> io::Result<()> {
    let found = from.metadata()?;
    fchown(to, Some(inside(remap, found.uid())), Some(inside(remap, found.gid())))?;
    let mut given = xattr::read(from)?;
    if remap.is_some() {
        let caps = given.iter_mut().filter(|(name, _)| name == xattr::CAPABILITY);
        caps.for_each(|(_, value)| *value = xattr::for_any_root(std::mem::take(value)));
    }
    xattr::write(to, &given)?;
    to.set_permissions(fs::Permissions::from_mode(found.mode() & 0o7777))?;
    to.set_times(FileTimes::new().set_modified(found.modified()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_empty_volume_is_populated_from_the_image() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let to = volume.path().join("data");
        fs::create_dir(&to).unwrap();
        let inside = root.path().join("var/lib/db");
        fs::create_dir_all(inside.join("sub")).unwrap();
        fs::write(inside.join("sub/a"), "1").unwrap();
        fs::hard_link(inside.join("sub/a"), inside.join("b")).unwrap();
        symlink("sub/a", inside.join("c")).unwrap();
        fs::set_permissions(&inside, fs::Permissions::from_mode(0o700)).unwrap();
        let attribute = vec![("user.who".to_owned(), b"me".to_vec())];
        xattr::write(&File::open(inside.join("b")).unwrap(), &attribute).unwrap();
        let kept = xattr::read(&File::open(inside.join("b")).unwrap()).unwrap();
        fill(root.path(), "/var/lib/db", &to, None).unwrap();
        assert_eq!(fs::read_to_string(to.join("c")).unwrap(), "1");
        assert_eq!(fs::metadata(to.join("b")).unwrap().nlink(), 2);
        assert_eq!(xattr::read(&File::open(to.join("sub/a")).unwrap()).unwrap(), kept);
        assert_eq!(fs::metadata(&to).unwrap().mode() & 0o777, 0o700);

        fs::write(inside.join("later"), "2").unwrap();
        fill(root.path(), "/var/lib/db", &to, None).unwrap();
        assert!(!to.join("later").exists(), "the volume is no longer empty");
        // The tasks' data stays, whatever an interrupted copy left behind.
        for left in ["a mark", "half a copy"] {
            match left {
                "a mark" => drop(File::create(volume.path().join(FILLING)).unwrap()),
                _ => fs::create_dir_all(volume.path().join(FILLING).join("half")).unwrap(),
            }
            fs::write(to.join("written"), left).unwrap();
            fill(root.path(), "/var/lib/db", &to, None).unwrap();
            assert_eq!(fs::read_to_string(to.join("written")).unwrap(), left);
            assert!(to.join("sub/a").exists() && !to.join("later").exists() && !volume.path().join(FILLING).exists());
        }
        // For a volume that was never populated, the copy starts over.
        fs::remove_dir_all(&to).unwrap();
        fs::create_dir(&to).unwrap();
        fs::create_dir_all(volume.path().join(FILLING).join("half")).unwrap();
        fill(root.path(), "/var/lib/db", &to, None).unwrap();
        assert!(to.join("later").exists() && !to.join("half").exists() && !volume.path().join(FILLING).exists());
        assert_eq!(fs::metadata(&to).unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_failed_copy_leaves_nothing() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let to = volume.path().join("data");
        fs::create_dir(&to).unwrap();
        let mut deep = root.path().join("data");
        (0..=DEPTH_MAX + 1).for_each(|_| deep.push("d"));
        fs::create_dir_all(&deep).unwrap();
        assert!(fill(root.path(), "/data", &to, None).is_err());
        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
        assert!(!volume.path().join(FILLING).exists());
    }

    #[test]
    fn a_symlink_in_the_image_cannot_escape_it() {
        let (root, volume) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let to = volume.path().join("data");
        fs::create_dir(&to).unwrap();
        symlink("/etc", root.path().join("data")).unwrap();
        fill(root.path(), "/data", &to, None).unwrap();
        assert_eq!(fs::read_dir(&to).unwrap().count(), 0);
    }
}
