//! Packs the directories of a build as one tar archive, without their ignored files and the backups' password.

use std::fs::{self, File, Metadata};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rialto_builds::{Directory, Ignore};
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::commands::deploy::passwords::PasswordFiles;
use crate::commands::deploy::paths::locate;
use crate::exit::Failure;

#[derive(Clone)]
pub struct Context {
    directories: Vec<(PathBuf, Ignore)>,
    passwords: PasswordFiles,
}

impl Context {
    /// `dir` is the app's directory.
    pub fn new(dir: &Path, directories: Vec<Directory>, passwords: PasswordFiles) -> Result<Self, Failure> {
        let located = directories.into_iter().map(|one| Ok((locate(dir, &one.path)?, one.ignore)));
        Ok(Self { directories: located.collect::<Result<_, Failure>>()?, passwords })
    }

    /// Also hashes everything but the files' times.
    pub fn pack(&self, to: impl Write, hash: &mut Sha256) -> io::Result<()> {
        let mut archive = Builder::new(to);
        for (number, (root, ignore)) in self.directories.iter().enumerate() {
            let passwords = self.passwords.below(root);
            let mut left = vec![PathBuf::from(".")];
            while let Some(inner) = left.pop() {
                let path = root.join(&inner);
                let named = |error: io::Error| io::Error::other(format!("cannot read {}: {error}", path.display()));
                let text = inner.strip_prefix(".").unwrap_or(&inner).to_string_lossy();
                if passwords.iter().any(|file| file == Path::new(&*text)) {
                    continue;
                }
                let is_kept = text.is_empty() || !ignore.excludes(&text);
                if !is_kept && !ignore.may_keep_below(&text) {
                    continue;
                }
                let found = fs::symlink_metadata(&path).map_err(named)?;
                if is_kept {
                    append(&mut archive, &Path::new(&number.to_string()).join(&inner), &path, &found, hash)
                        .map_err(named)?;
                }
                if found.is_dir() {
                    let entries = fs::read_dir(&path).map_err(named)?.map(|entry| Ok(inner.join(entry?.file_name())));
                    let mut entries = entries.collect::<io::Result<Vec<_>>>().map_err(named)?;
                    entries.sort();
                    left.extend(entries);
                }
            }
        }
        archive.into_inner()?.flush()
    }
}

/// Sockets, pipes and devices are left out.
fn append(
    archive: &mut Builder<impl Write>,
    name: &Path,
    path: &Path,
    found: &Metadata,
    hash: &mut Sha256,
) -> io::Result<()> {
    let size = if found.is_file() { found.len() } else { 0 };
    let target = found.is_symlink().then(|| fs::read_link(path)).transpose()?;
    hash.update(format!("{name:?} {} {size} {target:?}\n", found.mode()));
    let mut header = Header::new_gnu();
    header.set_mode(found.mode() & 0o7777);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(found.mtime().try_into().unwrap_or(0));
    header.set_size(size);
    if let Some(target) = target {
        header.set_entry_type(EntryType::Symlink);
        archive.append_link(&mut header, name, target)
    } else if found.is_dir() {
        header.set_entry_type(EntryType::Directory);
        archive.append_data(&mut header, name, io::empty())
    } else if found.is_file() {
        archive.append_data(&mut header, name, Hashed(File::open(path)?.take(size), hash))
    } else {
        Ok(())
    }
}

struct Hashed<'a, R>(R, &'a mut Sha256);

impl<R: Read> Read for Hashed<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.update(&buffer[..count]);
        Ok(count)
    }
}
