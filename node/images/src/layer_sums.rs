//! Checksums of unpacked layers.
//!
//! Containers read layers through the kernel, so Rialto cannot verify each read. It verifies whole layers instead:
//! small ones before a task starts, and all of them in the background. A damaged layer is unpacked again.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::{MutexGuard, PoisonError};
use std::time::Instant;

use nix::libc;
use rialto_node_base::sys::xattr;

use super::integrity::is_media_error;
use super::{Images, implicit_dirs, lower_links};

/// The first field of a file in `sums/`. The others are the cost of a verification and the checksum.
const VERSION: &str = "1";
/// The cost of verifying a layer is its size, plus this much for each file, directory and link.
const ENTRY_COST: u64 = 32 << 10;
/// The most that a task start spends on layers that this process has not verified yet.
const FIRST_USE_COST_MAX: u64 = 256 << 20;
/// The most that a task start spends on verifying layers again.
const REUSE_COST_MAX: u64 = 8 << 20;
/// Separates a layer's name from a unique suffix, in the name of a damaged copy that running tasks may still use.
pub(super) const DAMAGED: &str = ".damaged-";

impl Images {
    /// Verifies the layers of a task that is about to start, cheapest first, within the cost limits.
    pub(super) fn verify_for_start(&self, names: &[String]) -> io::Result<()> {
        let requested = Instant::now();
        let cost = |name: &String| match fs::read(self.sum_file(name)) {
            // A file that cannot be parsed is damaged, and its verification fails.
            Ok(sum) => {
                Some(String::from_utf8_lossy(&sum).split(' ').nth(1).and_then(|cost| cost.parse().ok()).unwrap_or(0))
            }
            Err(_) => None,
        };
        let mut layers: Vec<(u64, &String)> = names.iter().filter_map(|name| Some((cost(name)?, name))).collect();
        layers.sort_unstable();
        let (mut first_use, mut reuse) = (FIRST_USE_COST_MAX, REUSE_COST_MAX);
        for (cost, name) in layers {
            let left = if self.verified().contains_key(name) { &mut reuse } else { &mut first_use };
            if let Some(rest) = left.checked_sub(cost) {
                *left = rest;
                self.verify_layer(name, requested)?;
            }
        }
        Ok(())
    }

    /// Verifies a layer, unless another verification has started after `requested`. Sets a damaged layer aside.
    pub(super) fn verify_layer(&self, name: &str, requested: Instant) -> io::Result<()> {
        let mutex = self.layer_mutex(name);
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        if !self.has_layer(name) || self.verified().get(name).is_some_and(|at| *at > requested) {
            return Ok(());
        }
        let (started, layer) = (Instant::now(), self.path("layers").join(name));
        let compared = fs::read(self.sum_file(name)).map(|stored| sum_of(&layer).map(|sum| sum.as_bytes() == stored));
        match compared {
            // Release 0a461c7 unpacked this layer.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return self.record_sum(name),
            Ok(Ok(true)) => {
                self.verified().insert(name.to_owned(), started);
                return Ok(());
            }
            Err(error) | Ok(Err(error)) if !is_media_error(&error) => return Err(error),
            _ => {}
        }
        fs::rename(&layer, self.path("layers").join(format!("{name}{DAMAGED}{}", uuid::Uuid::now_v7().simple())))?;
        self.forget_sum(name);
        tracing::warn!(
            layer = %layer.display(),
            "an unpacked image layer is damaged and will be unpacked again; restart the running tasks that use it"
        );
        self.0.damage.notify_one();
        Ok(())
    }

    /// Computes and stores the checksum of a complete layer. The caller holds the layer's mutex.
    pub(super) fn record_sum(&self, name: &str) -> io::Result<()> {
        let started = Instant::now();
        let sum = sum_of(&self.path("layers").join(name))?;
        match self.has_layer(name) {
            true => self.keep(&self.sum_file(name), sum.as_bytes())?,
            // A new layer is synced together with its checksum.
            false => fs::write(self.sum_file(name), sum).inspect_err(|_| self.forget_sum(name))?,
        }
        self.verified().insert(name.to_owned(), started);
        Ok(())
    }

    pub(super) fn forget_sum(&self, name: &str) {
        let _ = fs::remove_file(self.sum_file(name));
        self.verified().remove(name);
    }

    pub(super) fn sum_file(&self, name: &str) -> PathBuf {
        self.path("sums").join(name)
    }

    fn verified(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Hashes the names, types, owners, modes, attributes and contents of a tree. Times and link counts are left out,
/// because copying a data directory or linking from a higher layer changes them.
fn sum_of(layer: &Path) -> io::Result<String> {
    let root = File::open(layer)?;
    let (mut hash, mut cost) = (blake3::Hasher::new(), 0_u64);
    let mut dirs = vec![PathBuf::from(".")];
    while let Some(path) = dirs.pop() {
        let dir = match implicit_dirs::open(&root, &path) {
            Ok(Some(dir)) => dir,
            Err(error) if error.raw_os_error() != Some(libc::ENAMETOOLONG) => return Err(error),
            // Symlinks in an archive can nest directories beyond the length limit of a path.
            _ => continue,
        };
        add(&mut hash, path.as_os_str().as_bytes());
        add_metadata(&mut hash, &dir.metadata()?);
        add_attributes(&mut hash, &dir);
        hash.update(&[lower_links::is_opaque(&dir).into()]);
        let at = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd()));
        let mut entries = fs::read_dir(&at)?.collect::<io::Result<Vec<_>>>()?;
        entries.sort_by_cached_key(fs::DirEntry::file_name);
        for entry in entries {
            let found = entry.metadata()?;
            cost += ENTRY_COST;
            add(&mut hash, entry.file_name().as_bytes());
            add_metadata(&mut hash, &found);
            if found.is_dir() {
                dirs.push(path.join(entry.file_name()));
            } else if found.is_symlink() {
                add(&mut hash, fs::read_link(entry.path())?.as_os_str().as_bytes());
            } else if found.is_file() {
                let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW).open(entry.path())?;
                add_attributes(&mut hash, &file);
                hash.update(&found.len().to_le_bytes()).update_reader(&file)?;
                cost = cost.saturating_add(found.len());
            }
        }
    }
    Ok(format!("{VERSION} {cost} {}\n", hash.finalize().to_hex()))
}

fn add(hash: &mut blake3::Hasher, bytes: &[u8]) {
    hash.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
}

fn add_metadata(hash: &mut blake3::Hasher, found: &fs::Metadata) {
    for number in [found.mode().into(), found.uid().into(), found.gid().into(), found.rdev()] {
        hash.update(&u64::to_le_bytes(number));
    }
}

fn add_attributes(hash: &mut blake3::Hasher, file: &File) {
    let mut attributes = xattr::read(file).unwrap_or_default();
    attributes.sort_unstable();
    for (name, value) in attributes {
        add(hash, name.as_bytes());
        add(hash, &value);
    }
}
