//! Replaces a file so that readers see either its old or its new content.
//!
//! The content goes into a draft, which is then renamed. A failure removes the draft, but a crash can leave it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

/// What a replaced file holds after a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Durability {
    /// The file may be empty or damaged.
    Unsynced,
    /// The file is the old or the new one.
    OldOrNew,
    /// The file is the new one.
    Durable,
}

/// Replaces `path` with a file of the default mode. `draft` must be on the same file system, and each concurrent writer
/// needs its own.
pub fn replace(path: &Path, draft: &Path, bytes: &[u8], durability: Durability) -> io::Result<()> {
    finish(File::create(draft)?, path, draft, bytes, durability)
}

/// Like [`replace`], for an empty draft that is open as `file`.
pub(crate) fn finish(
    mut file: File,
    path: &Path,
    draft: &Path,
    bytes: &[u8],
    durability: Durability,
) -> io::Result<()> {
    let renamed = file.write_all(bytes).and_then(|()| {
        if durability != Durability::Unsynced {
            file.sync_all()?;
        }
        fs::rename(draft, path)
    });
    renamed.inspect_err(|_| drop(fs::remove_file(draft)))?;
    if durability == Durability::Durable { sync_parent(path) } else { Ok(()) }
}

/// Makes the creation, renaming or removal of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_keeps_the_old_content_and_no_draft_stays() {
        for durability in [Durability::Unsynced, Durability::OldOrNew, Durability::Durable] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("file");
            let draft = dir.path().join("draft");
            fs::write(&path, "old").unwrap();
            fs::write(&draft, "left by a crash").unwrap();
            let reader = File::open(&path).unwrap();
            replace(&path, &draft, b"new", durability).unwrap();
            assert_eq!(io::read_to_string(reader).unwrap(), "old");
            assert_eq!(fs::read(&path).unwrap(), b"new");
            assert!(!draft.exists());

            assert!(replace(&dir.path().join("missing/file"), &draft, b"new", durability).is_err());
            assert!(!draft.exists());
        }
    }
}
