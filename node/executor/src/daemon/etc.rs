//! Maintains the filtered copy of the host's `/etc` that tasks of the image `host` see.
//!
//! The copy has users and groups, resolver settings and CA certificates. It contains only world-readable files, and no
//! shadow file or keys.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use tracing::warn;

/// The files and directories to copy, relative to `/etc`.
const SHOWN: &[&str] = &[
    "alternatives",
    "bash.bashrc",
    "ca-certificates",
    "ca-certificates.conf",
    "debian_version",
    "environment",
    "group",
    "host.conf",
    "hostname",
    "hosts",
    "inputrc",
    "ld.so.cache",
    "ld.so.conf",
    "ld.so.conf.d",
    "locale.alias",
    "locale.conf",
    "localtime",
    "lsb-release",
    "mime.types",
    "networks",
    "nsswitch.conf",
    "os-release",
    "passwd",
    "pki/ca-trust",
    "pki/tls/certs",
    "profile",
    "protocols",
    "resolv.conf",
    "services",
    "shells",
    "ssl/certs",
    "ssl/openssl.cnf",
    "terminfo",
    "timezone",
];
/// Files that must exist as mount points, even if the host lacks them.
const MOUNTED_OVER: [&str; 3] = rialto_node_task::mounts::NAME_FILES;
const FILE_BYTES_MAX: u64 = 8 << 20;
const ENTRIES_MAX: usize = 8192;
const DEPTH_MAX: usize = 8;

/// The entries of each copied directory, without its symlinks. Some directories have hundreds of those.
type Listings = HashMap<PathBuf, Vec<OsString>>;

/// The copy.
pub struct HostEtc {
    pub path: PathBuf,
    /// The time at which the last update began, and what it found.
    last: Mutex<(Option<Instant>, Listings)>,
}

/// The state of one update.
struct Update {
    entries_left: usize,
    before: Listings,
    listings: Listings,
}

impl Update {
    fn after(before: Listings) -> Self {
        Self { entries_left: ENTRIES_MAX, before, listings: Listings::new() }
    }
}

impl HostEtc {
    pub fn at(path: PathBuf) -> Self {
        Self { path, last: Mutex::default() }
    }

    /// Updates the copy unless an update began after `since`, so tasks that start together share one. It blocks.
    ///
    /// On a full disk the old copy stays in use, so that no task fails for this reason.
    pub fn update(&self, since: Instant) {
        let (updated, listings) = &mut *self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if updated.is_some_and(|updated| updated > since) {
            return;
        }
        *updated = Some(Instant::now());
        let mut update = Update::after(std::mem::take(listings));
        if let Err(error) = refresh(&self.path, &mut update) {
            warn!(%error, "cannot update the copy of the host's /etc; tasks see an older copy");
        }
        *listings = update.listings;
    }
}

/// Updates the copy in `to`. An unchanged entry costs only a metadata check.
fn refresh(to: &Path, update: &mut Update) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::Permissions::from_mode(0o755))?;
    for name in SHOWN {
        let target = to.join(name);
        if let Some(parent) = target.parent().filter(|parent| *parent != to && !parent.is_dir()) {
            fs::create_dir_all(parent)?;
        }
        let from = Path::new("/etc").join(name);
        // Follow top-level symlinks: `resolv.conf` often points into `/run`.
        match fs::metadata(&from) {
            Ok(found) => copy(&from, &found, &target, DEPTH_MAX, update)?,
            // Each task mounts its own files over these.
            Err(_) if MOUNTED_OVER.contains(name) => drop(fs::File::create(&target)?),
            Err(_) => remove(&target),
        }
    }
    Ok(())
}

fn copy(from: &Path, found: &Metadata, to: &Path, depth: usize, update: &mut Update) -> io::Result<()> {
    if update.entries_left == 0 || depth == 0 {
        return Ok(());
    }
    update.entries_left -= 1;
    if found.is_symlink() {
        let target = fs::read_link(from)?;
        if fs::read_link(to).is_ok_and(|have| have == target) {
            return Ok(());
        }
        remove(to);
        return symlink(target, to);
    }
    // Copy only world-readable files, which excludes private keys.
    let open_to_all = if found.is_dir() { 0o005 } else { 0o004 };
    if found.mode() & open_to_all != open_to_all {
        remove(to);
        return Ok(());
    }
    if found.is_dir() {
        return copy_dir(from, found, to, depth, update);
    }
    if !found.is_file() || found.len() > FILE_BYTES_MAX || is_same(found, to) {
        return Ok(());
    }
    // Concurrent starts may copy the same file. Each writes its own temporary file, and the last rename wins.
    let temporary = to.with_extension(format!("new-{}-{:?}", std::process::id(), std::thread::current().id()));
    fs::copy(from, &temporary)?;
    fs::File::open(&temporary)?.set_modified(found.modified()?)?;
    fs::rename(&temporary, to)
}

fn copy_dir(from: &Path, found: &Metadata, to: &Path, depth: usize, update: &mut Update) -> io::Result<()> {
    // A directory's mtime changes with its entries, which covers symlinks. It does not change with the content of a
    // file or a subdirectory.
    let has_same_entries = is_same(found, to);
    if let Some((from, names)) = update.before.remove_entry(from).filter(|_| has_same_entries) {
        for name in &names {
            let entry = from.join(name);
            copy(&entry, &fs::symlink_metadata(&entry)?, &to.join(name), depth - 1, update)?;
        }
        update.listings.insert(from, names);
        return Ok(());
    }
    fs::create_dir_all(to)?;
    let mut names = Vec::new();
    for entry in fs::read_dir(from)?.flatten() {
        let found = entry.metadata()?;
        names.extend((!found.is_symlink()).then(|| entry.file_name()));
        copy(&entry.path(), &found, &to.join(entry.file_name()), depth - 1, update)?;
    }
    update.listings.insert(from.to_owned(), names);
    for entry in fs::read_dir(to)?.flatten() {
        if fs::symlink_metadata(from.join(entry.file_name())).is_err() {
            remove(&entry.path());
        }
    }
    fs::File::open(to)?.set_modified(found.modified()?)
}

fn is_same(found: &Metadata, to: &Path) -> bool {
    fs::symlink_metadata(to).is_ok_and(|have| {
        have.is_dir() == found.is_dir()
            && !have.is_symlink()
            && (found.is_dir() || have.len() == found.len())
            && (have.mtime(), have.mtime_nsec()) == (found.mtime(), found.mtime_nsec())
    })
}

fn remove(path: &Path) {
    if fs::symlink_metadata(path).is_ok_and(|found| found.is_dir()) {
        let _ = fs::remove_dir_all(path);
    } else {
        let _ = fs::remove_file(path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_has_passwd_and_no_secrets() {
        let dir = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            refresh(dir.path(), &mut Update::after(Listings::new())).unwrap();
            assert_eq!(fs::read("/etc/passwd").unwrap(), fs::read(dir.path().join("passwd")).unwrap());
            for secret in ["shadow", "gshadow", "ssh", "ssl/private"] {
                assert!(!dir.path().join(secret).exists(), "{secret}");
            }
        }
    }

    #[test]
    fn only_an_update_that_began_after_a_request_serves_it() {
        let dir = tempfile::tempdir().unwrap();
        let (etc, passwd, requested) = (HostEtc::at(dir.path().into()), dir.path().join("passwd"), Instant::now());
        etc.update(requested);
        fs::remove_file(&passwd).unwrap();
        etc.update(requested - std::time::Duration::from_nanos(1));
        assert!(!passwd.exists());
        etc.update(Instant::now());
        assert!(passwd.exists());
    }

    #[test]
    fn a_file_that_is_rewritten_in_place_is_copied_again() {
        let dir = tempfile::tempdir().unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::create_dir_all(from.join("certs")).unwrap();
        let mut update = Update::after(Listings::new());
        for content in ["one", "one and two"] {
            fs::write(from.join("certs/bundle"), content).unwrap();
            for path in ["", "certs", "certs/bundle"] {
                fs::set_permissions(from.join(path), fs::Permissions::from_mode(0o755)).unwrap();
            }
            update = Update::after(update.listings);
            copy(&from, &fs::metadata(&from).unwrap(), &to, DEPTH_MAX, &mut update).unwrap();
            assert_eq!(fs::read_to_string(to.join("certs/bundle")).unwrap(), content);
        }
    }
}
