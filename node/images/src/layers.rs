//! Unpacks layers. Each layer is unpacked once for all images and is complete before a container uses it.
//!
//! A layer with hard links to lower layers depends on them. It is unpacked after them and stored under its chain ID, so
//! only images with the same lower layers share it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rialto_storage::unless_absent;

use super::blob::Digest;
use super::integrity::lost;
use super::manifest::{Config, Manifest};
use super::pull::LAYERS_AT_ONCE_MAX;
use super::unpack::{self, Budget, Unpacked};
use super::{ImageError, Images, implicit_dirs};

impl Images {
    /// Returns whether all the layers are unpacked and finalized.
    pub(super) fn has_layers(&self, ids: &[Digest]) -> bool {
        self.layer_names(ids).iter().all(|name| self.has_layer(name))
    }

    pub(super) fn has_layer(&self, name: &str) -> bool {
        self.path("layers").join(name).exists() && !self.path("unsettled").join(name).exists()
    }

    /// Returns the directory name of each layer of an image, lowest first.
    pub(super) fn layer_names(&self, ids: &[Digest]) -> Vec<String> {
        let choose =
            |[own, chained]: [String; 2]| if self.path("layers").join(&chained).exists() { chained } else { own };
        possible_names(ids).into_iter().map(choose).collect()
    }

    /// Unpacks an image's layers and syncs them to disk. It runs in parallel because unpacking is CPU-bound.
    pub(super) fn unpack_all(&self, manifest: &Manifest, config: &Config) -> Result<(), ImageError> {
        let layers: Vec<_> = manifest.layers.iter().map(|layer| &layer.digest).zip(&config.layers).collect();
        let (budget, names) = (self.budget(), self.layer_names(&config.layers));
        let named: Vec<_> = layers.iter().zip(&names).collect();
        let next = AtomicUsize::new(0);
        let work = || -> Result<(), ImageError> {
            while let Some(((blob, id), name)) = named.get(next.fetch_add(1, Ordering::Relaxed)) {
                self.unpack(blob, id, name, None, &budget)?;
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
        // The layers that are still missing have hard links to lower layers.
        let (budget, mut below) = (self.budget(), Vec::new());
        for (((blob, id), name), [_, chained]) in named.into_iter().zip(possible_names(&config.layers)) {
            let mut place = self.path("layers").join(name);
            if !place.is_dir() {
                self.unpack(blob, id, &chained, Some(&below), &budget)?;
                place.set_file_name(chained);
            }
            below.push(place);
        }
        Ok(self.settle(&config.layers)?)
    }

    pub(super) fn budget(&self) -> Arc<Budget> {
        Arc::new(Budget::new(self.0.bounds.0, self.0.bounds.1))
    }

    /// Returns the mutex that is held while a layer is unpacked, finalized or verified.
    pub(super) fn layer_mutex(&self, name: &str) -> Arc<Mutex<()>> {
        let mut unpacking = self.0.unpacking.lock().unwrap_or_else(PoisonError::into_inner);
        unpacking.retain(|_, mutex| Arc::strong_count(mutex) > 1);
        unpacking.entry(name.to_owned()).or_default().clone()
    }

    /// Unpacks a layer into the directory `name`, unless that exists. Without the directories `below`, a layer that has
    /// hard links to lower layers is skipped.
    pub(super) fn unpack(
        &self,
        blob: &Digest,
        id: &Digest,
        name: &str,
        below: Option<&[PathBuf]>,
        budget: &Budget,
    ) -> Result<(), ImageError> {
        match self.unpack_blob(blob, id, name, below, budget) {
            Err(_) if !self.verify_blob(blob)? => Err(lost(&self.blob_file(blob))),
            unpacked => unpacked,
        }
    }

    fn unpack_blob(
        &self,
        blob: &Digest,
        id: &Digest,
        name: &str,
        below: Option<&[PathBuf]>,
        budget: &Budget,
    ) -> Result<(), ImageError> {
        let place = self.path("layers").join(name);
        // Do not wait for the verification of an existing layer.
        if place.is_dir() {
            return Ok(());
        }
        let mutex = self.layer_mutex(name);
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        if place.is_dir() {
            return Ok(());
        }
        let incoming = self.incoming()?;
        let root = incoming.path().join("layer");
        let packed = File::open(self.blob_file(blob))?;
        let Some(Unpacked { digest: found, implied }) = unpack::layer(packed, &root, below, budget)? else {
            return Ok(());
        };
        if found != *id {
            return Err(ImageError::Invalid(format!("layer {blob} unpacks to {found}, but the image specifies {id}")));
        }
        self.add_layer(&root, name, &implied)
    }

    /// Unpacks a layer that is still downloading. It takes the layer's mutex only at the end, because a download can
    /// stall.
    pub(super) fn unpack_stream(
        &self,
        packed: impl io::Read,
        id: &Digest,
        name: &str,
        budget: &Budget,
    ) -> Result<(), ImageError> {
        let incoming = self.incoming()?;
        let root = incoming.path().join("layer");
        let Some(Unpacked { digest, implied }) = unpack::layer(packed, &root, None, budget)? else { return Ok(()) };
        if digest != *id {
            return Err(ImageError::Invalid(format!("the layer unpacks to {digest}, but the image specifies {id}")));
        }
        let mutex = self.layer_mutex(name);
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        if self.path("layers").join(name).is_dir() { Ok(()) } else { self.add_layer(&root, name, &implied) }
    }

    /// Moves an unpacked layer into the store. The caller holds the layer's mutex.
    fn add_layer(&self, root: &Path, name: &str, implied: &[PathBuf]) -> Result<(), ImageError> {
        self.forget_sum(name);
        // The marker reaches the disk before the layer's rename, because the journal preserves the order.
        let implied: Vec<&[u8]> = implied.iter().map(|path| path.as_os_str().as_bytes()).collect();
        fs::write(self.path("unsettled").join(name), implied.join(&0))?;
        fs::rename(root, self.path("layers").join(name))?;
        Ok(())
    }

    /// Finalizes layers, lowest first, and syncs them to disk. A partly written layer must never appear complete.
    fn settle(&self, ids: &[Digest]) -> io::Result<()> {
        let names = self.layer_names(ids);
        let layers: Vec<PathBuf> = names.iter().map(|name| self.path("layers").join(name)).collect();
        let mut marks = Vec::new();
        for (number, name) in names.iter().enumerate() {
            let mark = self.path("unsettled").join(name);
            let Ok(implied) = fs::read(&mark) else { continue };
            let implied = implied.split(|byte| *byte == 0).filter(|path| !path.is_empty());
            let implied: Vec<PathBuf> = implied.map(|path| OsStr::from_bytes(path).into()).collect();
            let mutex = self.layer_mutex(name);
            let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
            // Another image may have finalized the layer already.
            if !self.sum_file(name).exists() {
                implicit_dirs::inherit(&layers[number], &implied, &layers[..number])?;
                self.record_sum(name)?;
            }
            marks.push(mark);
        }
        if marks.is_empty() {
            return Ok(());
        }
        nix::unistd::syncfs(File::open(&self.0.dir)?)?;
        for mark in marks {
            // Another image with the same layer may have removed the marker first.
            unless_absent(fs::remove_file(mark))?;
        }
        Ok(())
    }
}

/// Returns the two names that each layer's directory can have: half of its diff ID, and half of its chain ID. Half of a
/// digest is still unique.
pub(super) fn possible_names(ids: &[Digest]) -> Vec<[String; 2]> {
    let mut below: Option<Digest> = None;
    let names = |id: &Digest| {
        let chain = below.take().map_or_else(|| id.clone(), |below| Digest::of(format!("{below} {id}").as_bytes()));
        [id, &*below.insert(chain)].map(|digest| digest.hex()[..32].to_owned())
    };
    ids.iter().map(names).collect()
}
