//! Provides the copy of a shipped file that tasks write to.
//!
//! A copy is named after its version's digest, which covers the file's owner and mode. Versions with the same bytes
//! share one copy through hard links, so that only new bytes replace what tasks have written.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use nix::libc;
use rialto_node_base::sys::xattr;

use super::shipped::copy;

/// The attribute of a copy that holds the hash of its shipped bytes, and the digest of the version that last used it.
/// It follows the copy through a move and a backup.
const ORIGIN: &str = "user.rialto.origin";

/// One version of a writable file.
pub(super) struct Version<'a> {
    /// The file as it shipped.
    pub shipped: &'a Path,
    pub digest: &'a str,
    /// The path of its copy, which ends with the digest. The copies of other versions differ only in that digest.
    pub copy: &'a Path,
}

impl Version<'_> {
    /// Creates the copy, unless it exists. `scratch` is a directory on the same file system. `hash_of` returns the
    /// [`hash`] of another version's shipped bytes by its digest, for a copy that lacks the attribute.
    pub fn provide(&self, scratch: &Path, hash_of: impl Fn(&str) -> Option<String>) -> io::Result<()> {
        let own = hash(self.shipped)?;
        let mut is_inherited = false;
        if fs::symlink_metadata(self.copy).is_err() {
            let earlier = self.earlier_copy(&own, hash_of)?;
            is_inherited = earlier.is_some();
            match earlier.map_or_else(|| self.create(scratch), |earlier| fs::hard_link(earlier, self.copy)) {
                // Another task has created it in the meantime.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                created => created?,
            }
        }
        // A restore can put anything in the copy's place. The mount then reports what is wrong with it.
        let Some(file) = open(self.copy) else { return Ok(()) };
        let last_user = origin(&file).map(|(_, digest)| digest);
        if last_user.as_deref() == Some(self.digest) {
            return Ok(());
        }
        if is_inherited || last_user.is_some() {
            let shipped = fs::metadata(self.shipped)?;
            fchown(&file, Some(shipped.uid()), Some(shipped.gid()))?;
            file.set_permissions(shipped.permissions())?;
        }
        xattr::write(&file, &[(ORIGIN.into(), format!("{own} {}", self.digest).into_bytes())])
    }

    /// The most recently written copy of a version whose shipped bytes have this hash.
    fn earlier_copy(&self, wanted: &str, hash_of: impl Fn(&str) -> Option<String>) -> io::Result<Option<PathBuf>> {
        let name = self.copy.file_name().and_then(|name| name.to_str()?.strip_suffix(self.digest));
        let (prefix, dir) = name.zip(self.copy.parent()).ok_or(io::ErrorKind::InvalidInput)?;
        let same = fs::read_dir(dir)?.flatten().filter_map(|entry| {
            let (name, path) = (entry.file_name(), entry.path());
            let digest = name.to_str()?.strip_prefix(prefix).filter(|digest| digest.len() == self.digest.len())?;
            let file = open(&path)?;
            let found = origin(&file).map(|(hash, _)| hash).or_else(|| hash_of(digest))?;
            (found == wanted).then_some((file.metadata().ok()?.modified().ok()?, path))
        });
        Ok(same.max().map(|(_, path)| path))
    }

    /// Creates the copy atomically.
    fn create(&self, scratch: &Path) -> io::Result<()> {
        let temporary = scratch.join(format!("copying-{}", uuid::Uuid::now_v7().simple()));
        let written = copy(self.shipped, &temporary).and_then(|file| file.sync_all());
        let linked = written.and_then(|()| fs::hard_link(&temporary, self.copy));
        let _ = fs::remove_file(&temporary);
        linked
    }
}

/// The hash of a regular file's bytes.
pub(super) fn hash(path: &Path) -> io::Result<String> {
    let file = open(path).ok_or_else(|| io::Error::other("the content is not a readable file"))?;
    Ok(blake3::Hasher::new().update_reader(file)?.finalize().to_hex().to_string())
}

/// Opens a regular file. Tasks can write to the directory of the copies, so it follows no link and waits for no pipe.
fn open(path: &Path) -> Option<File> {
    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path).ok()?;
    file.metadata().ok()?.is_file().then_some(file)
}

/// The hash and the digest in a copy's attribute.
fn origin(file: &File) -> Option<(String, String)> {
    let (_, value) = xattr::read_if(file, |name| name == ORIGIN).ok()?.pop()?;
    let (hash, digest) = std::str::from_utf8(&value).ok()?.split_once(' ')?;
    Some((hash.into(), digest.into()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// Ships a version and returns the path of its copy. The shipped files of the earlier versions stay available.
    fn ship(root: &Path, digest: &str, bytes: &str, mode: u32) -> PathBuf {
        let (shipped, copy) = (root.join(digest), root.join(format!("copies/file:{digest}")));
        fs::create_dir_all(root.join("copies")).unwrap();
        fs::write(&shipped, bytes).unwrap();
        fs::set_permissions(&shipped, fs::Permissions::from_mode(mode)).unwrap();
        Version { shipped: &shipped, digest, copy: &copy }
            .provide(root, |digest| hash(&root.join(digest)).ok())
            .unwrap();
        copy
    }

    fn seen(copy: &Path) -> (String, u32) {
        (fs::read_to_string(copy).unwrap(), fs::metadata(copy).unwrap().mode() & 0o777)
    }

    #[test]
    fn only_new_bytes_replace_what_tasks_have_written() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::write(ship(root, "v1", "{}", 0o644), "written").unwrap();
        let second = ship(root, "v2", "{}", 0o600);
        assert_eq!(seen(&second), ("written".into(), 0o600));
        fs::write(second, "later").unwrap();
        assert_eq!(seen(&ship(root, "v3", "[]", 0o600)), ("[]".into(), 0o600));
        assert_eq!(seen(&ship(root, "v1", "{}", 0o644)).0, "later", "a rollback finds the latest writes");
    }

    #[test]
    fn a_copy_without_the_attribute_is_found_by_its_shipped_version() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::create_dir(root.join("copies")).unwrap();
        for (name, bytes) in [("v1", "{}"), ("copies/file:v1", "written"), ("copies/other:v1", "unrelated")] {
            fs::write(root.join(name), bytes).unwrap();
        }
        assert_eq!(seen(&ship(root, "v2", "{}", 0o640)), ("written".into(), 0o640));
    }

    #[test]
    fn a_symlink_among_the_copies_is_not_followed() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let outside = ship(root, "v1", "{}", 0o644);
        fs::rename(&outside, root.join("outside")).unwrap();
        fs::write(root.join("outside"), "private").unwrap();
        symlink(root.join("outside"), outside).unwrap();
        assert_eq!(seen(&ship(root, "v2", "{}", 0o600)), ("{}".into(), 0o600));
        assert_eq!(seen(&root.join("outside")), ("private".into(), 0o644));
    }
}
