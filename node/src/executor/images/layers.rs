//! Unpacks layers. Each layer is unpacked once for all images and is complete before a container uses it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError};

use super::blob::Digest;
use super::manifest::{Config, Manifest};
use super::pull::LAYERS_AT_ONCE_MAX;
use super::unpack::{self, Budget, Unpacked};
use super::{ImageError, Images, implicit_dirs};

impl Images {
    /// Returns whether all the layers are unpacked and finalized.
    pub(super) fn has_layers(&self, ids: &[Digest]) -> bool {
        let is_there = |dir: &str, id: &Digest| self.path(dir).join(self.layer_name(id)).exists();
        ids.iter().all(|id| is_there("layers", id) && !is_there("unsettled", id))
    }

    /// Unpacks an image's layers and syncs them to disk. It runs in parallel because unpacking is CPU-bound.
    pub(super) fn unpack_all(&self, manifest: &Manifest, config: &Config) -> Result<(), ImageError> {
        let layers: Vec<_> = manifest.layers.iter().map(|layer| &layer.digest).zip(&config.layers).collect();
        let budget = self.budget();
        let next = AtomicUsize::new(0);
        let work = || -> Result<(), ImageError> {
            while let Some((blob, id)) = layers.get(next.fetch_add(1, Ordering::Relaxed)) {
                self.unpack(blob, id, &budget)?;
            }
            Ok(())
        };
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(LAYERS_AT_ONCE_MAX);
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..threads.min(layers.len())).map(|_| scope.spawn(work)).collect();
            let own = work();
            let panicked = |_| Err(ImageError::Io(io::Error::other("the thread that unpacks a layer panicked")));
            others.into_iter().fold(own, |all, other| all.and(other.join().unwrap_or_else(panicked)))
        })?;
        Ok(self.settle(&config.layers)?)
    }

    pub(super) fn budget(&self) -> Arc<Budget> {
        Arc::new(Budget::new(self.0.bounds.0, self.0.bounds.1))
    }

    /// Unpacks a layer unless it is unpacked already.
    pub(super) fn unpack(&self, blob: &Digest, id: &Digest, budget: &Budget) -> Result<(), ImageError> {
        let name = self.layer_name(id);
        let mutex = {
            let mut unpacking = self.0.unpacking.lock().unwrap_or_else(PoisonError::into_inner);
            unpacking.retain(|_, mutex| Arc::strong_count(mutex) > 1);
            unpacking.entry(name.clone()).or_default().clone()
        };
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        let place = self.path("layers").join(&name);
        if place.is_dir() {
            return Ok(());
        }
        let incoming = self.incoming()?;
        let root = incoming.path().join("layer");
        let packed = File::open(self.blob_file(blob))?;
        let Unpacked { digest: found, implied } = unpack::layer(packed, &root, budget)?;
        if found != *id {
            return Err(ImageError::Invalid(format!("layer {blob} unpacks to {found}, but the image specifies {id}")));
        }
        // The marker reaches the disk before the layer's rename, because the journal preserves the order.
        let implied: Vec<&[u8]> = implied.iter().map(|path| path.as_os_str().as_bytes()).collect();
        fs::write(self.path("unsettled").join(&name), implied.join(&0))?;
        fs::rename(&root, &place)?;
        Ok(())
    }

    /// Finalizes layers, lowest first, and syncs them to disk. A partly written layer must never appear complete.
    fn settle(&self, ids: &[Digest]) -> io::Result<()> {
        let names: Vec<String> = ids.iter().map(|id| self.layer_name(id)).collect();
        let layers: Vec<PathBuf> = names.iter().map(|name| self.path("layers").join(name)).collect();
        let mut marks = Vec::new();
        for (number, name) in names.iter().enumerate() {
            let mark = self.path("unsettled").join(name);
            let Ok(implied) = fs::read(&mark) else { continue };
            let implied = implied.split(|byte| *byte == 0).filter(|path| !path.is_empty());
            let implied: Vec<PathBuf> = implied.map(|path| OsStr::from_bytes(path).into()).collect();
            implicit_dirs::inherit(&layers[number], &implied, &layers[..number])?;
            marks.push(mark);
        }
        if marks.is_empty() {
            return Ok(());
        }
        sync_filesystem(&self.0.dir)?;
        for mark in marks {
            match fs::remove_file(mark) {
                // Another image with the same layer removed the marker first.
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns half of the digest. That is still unique, and a hundred such names fit into the mount options.
    pub(super) fn layer_name(&self, id: &Digest) -> String {
        id.hex()[..32].to_owned()
    }
}

fn sync_filesystem(path: &Path) -> io::Result<()> {
    let dir = File::open(path)?;
    // SAFETY: the descriptor is open.
    nix::errno::Errno::result(unsafe { nix::libc::syncfs(dir.as_raw_fd()) })?;
    Ok(())
}
