//! Access to the entries of a directory by its descriptor. No function here follows a symlink in the volume, so neither
//! a task nor a sender can lead a transfer out of it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt, fchown, lchown};
use std::path::{Path, PathBuf};

use nix::fcntl::AT_FDCWD;
use nix::libc;
use nix::sys::stat::{UtimensatFlags, futimens, utimensat};
use nix::sys::time::TimeSpec;
use rialto_node_base::sys::descriptor::path_of;
use rialto_node_base::sys::xattr;
use serde_bytes::ByteBuf;

use super::format::{Attributes, malformed};

/// The path of an entry of an open directory. Only its last component may be a symlink.
pub fn path_in(dir: &File, name: &[u8]) -> io::Result<PathBuf> {
    if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') {
        return Err(malformed("a name is not that of a directory entry"));
    }
    Ok(path_of(dir).join(OsStr::from_bytes(name)))
}

/// The names in an open directory.
pub fn names(dir: &File) -> io::Result<Vec<OsString>> {
    fs::read_dir(path_of(dir))?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Refers to an entry without opening it, so that a device or a pipe is not touched.
pub fn locate(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)
}

pub fn modified(found: &Metadata) -> (i64, i64) {
    (found.mtime(), found.mtime_nsec())
}

/// The attributes of an entry. Only files and directories are `open`, and have extended attributes.
pub fn attributes(found: &Metadata, open: Option<&File>) -> io::Result<Attributes> {
    let extended = open.map(|open| xattr::read_if(open, xattr::is_moved)).transpose()?.unwrap_or_default();
    let extended = extended.into_iter().map(|(name, value)| (name, ByteBuf::from(value))).collect();
    Ok(Attributes { uid: found.uid(), gid: found.gid(), mode: found.mode(), modified: modified(found), extended })
}

/// Sets the attributes of an open file or directory, in an order in which no step undoes another.
pub fn set_attributes(open: &File, attributes: &Attributes) -> io::Result<()> {
    fchown(open, Some(attributes.uid), Some(attributes.gid))?;
    xattr::replace(open, attributes.extended.iter().map(|(name, value)| (name.as_str(), &value[..])))?;
    open.set_permissions(Permissions::from_mode(attributes.mode & 0o7777))?;
    let (seconds, nanoseconds) = attributes.modified;
    Ok(futimens(open, &TimeSpec::UTIME_OMIT, &TimeSpec::new(seconds, nanoseconds))?)
}

/// Sets the attributes of a symlink or a special file that was just created.
pub fn set_attributes_at(path: &Path, attributes: &Attributes) -> io::Result<()> {
    lchown(path, Some(attributes.uid), Some(attributes.gid))?;
    if !fs::symlink_metadata(path)?.is_symlink() {
        fs::set_permissions(path, Permissions::from_mode(attributes.mode & 0o7777))?;
    }
    let modified = TimeSpec::new(attributes.modified.0, attributes.modified.1);
    Ok(utimensat(AT_FDCWD, path, &TimeSpec::UTIME_OMIT, &modified, UtimensatFlags::NoFollowSymlink)?)
}

/// Starts to write a file's modified pages to the disk. With `wait`, it returns once they are written.
pub fn write_back(file: &File, wait: bool) -> io::Result<()> {
    let waits = if wait { libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER } else { 0 };
    // SAFETY: the call takes no pointer.
    let result = unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE | waits) };
    Ok(nix::errno::Errno::result(result).map(drop)?)
}

/// Adds an entry's path within the volume to an error.
pub fn with_path(parents: &[ByteBuf], name: &[u8], error: io::Error) -> io::Error {
    let parts = parents.iter().map(|part| &part[..]).chain([name]);
    let path: String =
        parts.flat_map(|part| format!("/{}", part.escape_ascii()).into_bytes()).map(char::from).collect();
    io::Error::new(error.kind(), format!("{error}, at {path}"))
}
