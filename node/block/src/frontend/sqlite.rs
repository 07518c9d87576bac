//! Finds SQLite databases in WAL mode, whose commits are usually not flushed.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use nix::libc;

/// The number of directory entries after which the search ends. It visits the upper levels first.
const ENTRIES_MAX: usize = 10_000;
const HEADER: &[u8; 16] = b"SQLite format 3\0";

pub(super) fn has_wal(top: &Path) -> bool {
    let (mut directories, mut left) = (VecDeque::from([top.to_owned()]), ENTRIES_MAX);
    while let Some(directory) = directories.pop_front() {
        for entry in fs::read_dir(&directory).into_iter().flatten().flatten().take(left) {
            left -= 1;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                directories.push_back(entry.path());
            } else if let Some(name) = entry.file_name().as_bytes().strip_suffix(b"-wal")
                && is_database(&directory.join(OsStr::from_bytes(name)))
            {
                return true;
            }
        }
    }
    false
}

fn is_database(path: &Path) -> bool {
    let mut header = [0; HEADER.len()];
    // A task may have put a pipe or a symlink there.
    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let file = file.ok().filter(|file| file.metadata().is_ok_and(|found| found.is_file()));
    file.is_some_and(|mut file| file.read_exact(&mut header).is_ok() && header == *HEADER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_of_a_database_counts() {
        let top = tempfile::tempdir().unwrap();
        let dir = top.path().join("app/state");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("db"), HEADER).unwrap();
        for name in ["other", "other-wal", "pipe-wal"] {
            fs::write(dir.join(name), "not a database at all").unwrap();
        }
        nix::unistd::mkfifo(&dir.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        assert!(!has_wal(top.path()));
        fs::write(dir.join("db-wal"), "").unwrap();
        assert!(has_wal(top.path()));
    }
}
