//! Copies the extended attributes that belong with a file: `user.*` and file capabilities.

use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::libc;

/// The size limit of one file's copied attributes.
const BYTES_MAX: usize = 512 << 10;
/// The attribute that holds file capabilities.
pub const CAPABILITY: &str = "security.capability";

/// Returns whether an attribute is copied.
pub fn is_copied(name: &str) -> bool {
    name.starts_with("user.") || name == CAPABILITY
}

/// Returns whether an attribute moves with a volume. Access control lists and the marks of overlay file systems do too.
pub fn is_moved(name: &str) -> bool {
    is_copied(name) || name.starts_with("system.posix_acl_") || name.starts_with("trusted.")
}

/// Reads the attributes of an open file or directory. Returns none if the file system does not support them.
pub fn read(file: &impl AsFd) -> io::Result<Vec<(String, Vec<u8>)>> {
    read_if(file, is_copied)
}

/// Like [`read`], for the attributes that `is_wanted` selects.
pub fn read_if(file: &impl AsFd, is_wanted: fn(&str) -> bool) -> io::Result<Vec<(String, Vec<u8>)>> {
    let fd = file.as_fd().as_raw_fd();
    // SAFETY: the length matches the buffer. With length 0, the kernel only returns the required size.
    let names = whole(|buffer| unsafe { libc::flistxattr(fd, buffer.as_mut_ptr().cast(), buffer.len()) })?;
    let mut read = Vec::new();
    let mut bytes = 0;
    for name in
        names.split(|byte| *byte == 0).filter_map(|name| std::str::from_utf8(name).ok()).filter(|name| is_wanted(name))
    {
        let as_c = CString::new(name)?;
        // SAFETY: the name is a C string, and the buffer as above.
        let value =
            whole(|buffer| unsafe { libc::fgetxattr(fd, as_c.as_ptr(), buffer.as_mut_ptr().cast(), buffer.len()) })?;
        bytes += name.len() + value.len();
        if bytes > BYTES_MAX {
            return Err(io::Error::other(format!("the file's extended attributes exceed {} KiB", BYTES_MAX >> 10)));
        }
        read.push((name.to_owned(), value));
    }
    Ok(read)
}

/// Sets attributes on an open file or directory. Call it after changing the owner, which clears file capabilities.
pub fn write(file: &impl AsFd, attributes: &[(String, Vec<u8>)]) -> io::Result<()> {
    for (name, value) in attributes.iter().filter(|(name, _)| is_copied(name)) {
        match set(file.as_fd().as_raw_fd(), &CString::new(name.as_str())?, value) {
            // If the file system does not support attributes, keep the file without them.
            Ok(()) | Err(Errno::EOPNOTSUPP) => {}
            Err(errno) => {
                return Err(io::Error::new(io::Error::from(errno).kind(), format!("{name}: {}", errno.desc())));
            }
        }
    }
    Ok(())
}

/// Replaces the attributes that move with a volume. Unlike [`write()`], it fails if the file system cannot store one.
pub fn replace<'a>(file: &impl AsFd, attributes: impl Iterator<Item = (&'a str, &'a [u8])>) -> io::Result<()> {
    let fd = file.as_fd().as_raw_fd();
    for (name, _) in read_if(file, is_moved)? {
        let name = CString::new(name)?;
        // SAFETY: the name is a C string.
        Errno::result(unsafe { libc::fremovexattr(fd, name.as_ptr()) })?;
    }
    for (name, value) in attributes.filter(|(name, _)| is_moved(name)) {
        set(fd, &CString::new(name)?, value).map_err(|errno| {
            io::Error::new(io::Error::from(errno).kind(), format!("{}: {}", name.escape_debug(), errno.desc()))
        })?;
    }
    Ok(())
}

fn set(fd: i32, name: &CStr, value: &[u8]) -> Result<(), Errno> {
    // SAFETY: the name is a C string, and the length matches the value.
    Errno::result(unsafe { libc::fsetxattr(fd, name.as_ptr(), value.as_ptr().cast(), value.len(), 0) }).map(drop)
}

/// Queries a value's size and then reads it. Retries if the value grows in between.
fn whole(read: impl Fn(&mut [u8]) -> isize) -> io::Result<Vec<u8>> {
    loop {
        let length = match Errno::result(read(&mut [])) {
            Ok(length) => length as usize,
            Err(Errno::EOPNOTSUPP | Errno::ENODATA) => return Ok(Vec::new()),
            Err(errno) => return Err(errno.into()),
        };
        let mut buffer = vec![0; length];
        if length == 0 {
            return Ok(buffer);
        }
        match Errno::result(read(&mut buffer)) {
            Ok(count) => {
                buffer.truncate(count as usize);
                return Ok(buffer);
            }
            Err(Errno::ERANGE) => {}
            Err(Errno::ENODATA) => return Ok(Vec::new()),
            Err(errno) => return Err(errno.into()),
        }
    }
}

/// Removes the root UID from file capabilities. An idmapped mount adds it, which ties the capabilities to one user
/// namespace.
pub fn for_any_root(mut caps: Vec<u8>) -> Vec<u8> {
    // See `struct vfs_ns_cap_data` in `linux/capability.h`. The version is the highest byte of the first word. Version
    // 3 appends the root UID.
    const VERSION_2_BYTES: usize = 20;
    if caps.len() > VERSION_2_BYTES && caps[3] == 3 {
        caps.truncate(VERSION_2_BYTES);
        caps[3] = 2;
    }
    caps
}
