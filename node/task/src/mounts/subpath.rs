//! Opens a file or directory inside a volume. Tasks control the volume's content, so no symlink may lead out of it.

use std::fs::File;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, mkdirat};

/// The kernel asks for a retry if a concurrent rename prevents it from checking a `..` in a symlink.
const ATTEMPTS_MAX: usize = 8;

/// Opens `subpath` below `volume` for mounting. A missing path is created as a directory.
pub fn open(volume: &Path, subpath: &str) -> io::Result<File> {
    open_below(&open_whole(volume)?, subpath)
}

/// Like [`open`], for a volume that is already open.
pub fn open_below(root: &File, subpath: &str) -> io::Result<File> {
    let opened = || {
        let (mut found, mut path) = (beneath(root, Path::new("."))?, PathBuf::new());
        for name in Path::new(subpath) {
            path.push(name);
            found = match beneath(root, &path) {
                Err(Errno::ENOENT) => match mkdirat(&found, name, Mode::from_bits_truncate(0o755)) {
                    Ok(()) | Err(Errno::EEXIST) => beneath(root, &path)?,
                    Err(errno) => return Err(errno),
                },
                other => other?,
            };
        }
        Ok(found)
    };
    opened().map_err(|errno| match errno {
        Errno::EXDEV => io::Error::other(format!("a symlink in the subpath {subpath} leads out of the volume")),
        errno => {
            let message = format!("cannot open the subpath {subpath}: {}", errno.desc());
            io::Error::new(io::Error::from(errno).kind(), message)
        }
    })
}

/// Opens a whole volume for mounting. This needs no permission on the volume itself.
pub fn open_whole(volume: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(OFlag::O_PATH.bits()).open(volume)
}

fn beneath(root: &File, path: &Path) -> Result<File, Errno> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_MAGICLINKS);
    let mut attempts = (0..ATTEMPTS_MAX).map(|_| openat2(root, path, how).map(File::from));
    attempts.find(|result| !matches!(result, Err(Errno::EAGAIN))).unwrap_or(Err(Errno::EAGAIN))
}
