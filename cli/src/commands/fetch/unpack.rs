//! Extracts the archive of an output directory. A task has chosen its entries, so none of them is trusted.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{OpenOptionsExt, symlink};
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use tar::{Archive, EntryType};

/// Extracts `archive` into the empty directory `to`, and reads it to its end.
///
/// Each entry is new, and its parent is a directory that this function has created. No write can therefore pass through
/// a symlink. Owners, special modes and extended attributes are dropped.
pub fn unpack(archive: impl Read, to: &Path) -> io::Result<()> {
    let mut archive = Archive::new(archive);
    let mut directories = HashSet::from([PathBuf::new()]);

    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let refuse = || io::Error::other(format!("the archive has the invalid entry {}", path.display()));
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        if !is_plain || !path.parent().is_some_and(|parent| directories.contains(parent)) {
            return Err(refuse());
        }

        let target = to.join(&path);
        let kind = entry.header().entry_type();
        match kind {
            EntryType::Directory => {
                fs::create_dir(&target)?;
                directories.insert(path.clone());
            }
            EntryType::Symlink => symlink(entry.link_name()?.ok_or_else(refuse)?, &target)?,
            EntryType::Regular => {
                let mode = (entry.header().mode()? & 0o777) | 0o600;
                let mut file = File::options().write(true).create_new(true).mode(mode).open(&target)?;
                io::copy(&mut entry, &mut file)?;
                if let Some(modified) = UNIX_EPOCH.checked_add(Duration::from_secs(entry.header().mtime()?)) {
                    file.set_modified(modified)?;
                }
            }
            _ => return Err(refuse()),
        }
    }

    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use tar::{Builder, Header};

    use super::*;

    /// Each entry has a type, a path and the target of a link.
    fn archive(entries: &[(EntryType, &str, &str)]) -> Vec<u8> {
        let mut builder = Builder::new(Vec::new());
        for (kind, path, target) in entries {
            let mut header = Header::new_gnu();
            header.set_entry_type(*kind);
            header.set_mode(0o4755);
            header.set_mtime(1);
            header.set_size(0);
            // The setters refuse some of these paths.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.as_old_mut().linkname[..target.len()].copy_from_slice(target.as_bytes());
            header.set_cksum();
            builder.append(&header, io::empty()).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn an_archive_cannot_write_outside_its_directory() {
        use EntryType::{Directory, Link, Regular, Symlink};

        for entries in [
            vec![(Regular, "../file", "")],
            vec![(Directory, "a", ""), (Regular, "a/../../file", "")],
            vec![(Symlink, "up", ".."), (Regular, "up/file", "")],
            vec![(Symlink, "up", ".."), (Directory, "up", ""), (Regular, "up/file", "")],
            vec![(Symlink, "a", "../file"), (Regular, "a", "")],
            vec![(Link, "a", "../file")],
        ] {
            let around = tempfile::tempdir().unwrap();
            let to = around.path().join("to");
            fs::create_dir(&to).unwrap();

            assert!(unpack(archive(&entries).as_slice(), &to).is_err(), "{entries:?}");
            assert_eq!(fs::read_dir(around.path()).unwrap().count(), 1, "{entries:?}");
        }
    }

    #[test]
    fn files_and_symlinks_arrive_without_special_modes() {
        let to = tempfile::tempdir().unwrap();
        let entries =
            [(EntryType::Directory, "a", ""), (EntryType::Regular, "a/b", ""), (EntryType::Symlink, "c", "a/b")];
        unpack(archive(&entries).as_slice(), to.path()).unwrap();
        assert_eq!(fs::metadata(to.path().join("c")).unwrap().mode() & 0o7700, 0o700);
    }
}
