//! Unpacks layers. A layer is complete before a container uses it, and `layer_names` decides which images share it.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rialto_storage::unless_absent;

use super::blob::{Digest, Hashing, check};
use super::integrity::lost;
use super::layer_names::ImageLayer;
use super::layer_records::Record;
use super::pull::LAYERS_AT_ONCE_MAX;
use super::unpack::{self, Budget, Unpacked};
use super::{ImageError, Images, implicit_dirs};

impl Images {
    /// Returns whether all the layers are unpacked and finalized, in either layout.
    pub(super) fn has_layers(&self, ids: &[Digest]) -> bool {
        self.layer_names(ids).iter().all(|name| self.has_layer(name))
    }

    pub(super) fn has_layer(&self, name: &str) -> bool {
        self.path("layers").join(name).exists() && !self.path("unsettled").join(name).exists()
    }

    /// Unpacks an image's layers and syncs them to disk. Returns the names of their directories, lowest first.
    ///
    /// It runs in parallel because unpacking is CPU-bound.
    pub(super) fn unpack_all(&self, layers: &[ImageLayer]) -> Result<Vec<String>, ImageError> {
        let budget = self.budget();
        let next = AtomicUsize::new(0);
        let work = || -> Result<(), ImageError> {
            while let Some(layer) = layers.get(next.fetch_add(1, Ordering::Relaxed)) {
                self.unpack(layer, None, &budget)?;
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
        let budget = self.budget();
        let mut names = Vec::new();
        let mut below: Vec<PathBuf> = Vec::new();
        for layer in layers {
            self.unpack(layer, Some(below.as_slice()), &budget)?;
            let damaged = || ImageError::Missing(format!("layer {} was damaged after it was unpacked", layer.blob));
            let name = self.unpacked_name(layer).ok_or_else(damaged)?;
            below.push(self.path("layers").join(&name));
            names.push(name);
        }

        self.settle(&names)?;
        Ok(names)
    }

    /// Rejects an unpacked image that exceeds the limits. The layers that it shares with other images count too.
    pub(super) fn check_unpacked_size(&self, layers: &[ImageLayer]) -> Result<(), ImageError> {
        let budget = self.budget();
        let mut counted = BTreeSet::new();
        for layer in layers {
            let damaged = || ImageError::Missing(format!("the record of layer {} is damaged", layer.blob));
            let record = self.record(&layer.blob).ok_or_else(damaged)?;
            if counted.insert(layer.name(&record).to_owned()) {
                budget.spend(record.bytes).map_err(|error| ImageError::Invalid(error.to_string()))?;
                budget.enter_many(record.entries)?;
            }
        }
        Ok(())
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

    /// Unpacks a layer, unless the store has it and knows that the blob unpacks to it. Without the directories `below`,
    /// a layer that has hard links to lower layers is skipped.
    pub(super) fn unpack(
        &self,
        layer: &ImageLayer,
        below: Option<&[PathBuf]>,
        budget: &Budget,
    ) -> Result<(), ImageError> {
        match self.unpack_blob(layer, below, budget) {
            Err(_) if !self.verify_blob(&layer.blob)? => Err(lost(&self.blob_file(&layer.blob))),
            unpacked => unpacked,
        }
    }

    fn unpack_blob(&self, layer: &ImageLayer, below: Option<&[PathBuf]>, budget: &Budget) -> Result<(), ImageError> {
        if self.unpacked_name(layer).is_some() {
            return Ok(());
        }

        // The directory's name is not known yet, so the threads take turns by blob.
        let mutex = self.layer_mutex(&layer.blob.hex());
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        if self.record(&layer.blob).is_none() && self.has_dir(layer.own_name()) {
            self.examine(layer)?;
        }
        if self.unpacked_name(layer).is_some() {
            return Ok(());
        }

        let incoming = self.incoming()?;
        let root = incoming.path().join("layer");
        let packed = File::open(self.blob_file(&layer.blob))?;
        match unpack::layer(packed, &root, below, budget)? {
            Some(unpacked) => self.add_layer(layer, &root, &unpacked),
            None => Ok(()),
        }
    }

    /// Records a blob whose content the store may have already. The disk may have no room for a second copy of it.
    fn examine(&self, layer: &ImageLayer) -> Result<(), ImageError> {
        let incoming = self.incoming()?;
        let packed = File::open(self.blob_file(&layer.blob))?;

        // It has a budget of its own, because the layer may still have to be unpacked.
        if let Some(unpacked) = unpack::outline(packed, &incoming.path().join("layer"), &self.budget())? {
            self.record_blob(layer, &unpacked)?;
        }
        Ok(())
    }

    /// Unpacks a layer that is still downloading. It takes a mutex only at the end, because a download can stall.
    pub(super) fn unpack_stream(
        &self,
        packed: impl io::Read,
        layer: &ImageLayer,
        budget: &Budget,
    ) -> Result<(), ImageError> {
        let incoming = self.incoming()?;
        let root = incoming.path().join("layer");
        let mut packed = Hashing::new(packed);
        let Some(unpacked) = unpack::layer(&mut packed, &root, None, budget)? else { return Ok(()) };

        // The download may have discarded these bytes and taken the blob from another source.
        io::copy(&mut packed, &mut io::sink())?;
        check(&packed, &layer.blob, u64::MAX)?;
        self.add_layer(layer, &root, &unpacked)
    }

    /// Verifies a layer's diff ID and records its blob.
    fn record_blob(&self, layer: &ImageLayer, unpacked: &Unpacked) -> Result<Record, ImageError> {
        let ImageLayer { blob, id, .. } = layer;
        let found = &unpacked.digest;
        if found != id {
            return Err(ImageError::Invalid(format!("layer {blob} unpacks to {found}, but the image specifies {id}")));
        }

        let record = Record {
            diff_id: found.to_string(),
            bytes: unpacked.bytes,
            entries: unpacked.entries,
            has_implied_dirs: !unpacked.implied.is_empty(),
            has_lower_links: unpacked.has_lower_links,
        };
        self.write_record(blob, &record)?;
        Ok(record)
    }

    /// Verifies an unpacked layer and moves it into the store, unless that has the layer already.
    fn add_layer(&self, layer: &ImageLayer, root: &Path, unpacked: &Unpacked) -> Result<(), ImageError> {
        let record = self.record_blob(layer, unpacked)?;

        let name = layer.name(&record);
        let mutex = self.layer_mutex(name);
        let _guard = mutex.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_dir(name) {
            return Ok(());
        }
        self.forget_sum(name);

        let implied: &[PathBuf] = if layer.is_dependent(&record) { &unpacked.implied } else { &[] };
        let implied: Vec<&[u8]> = implied.iter().map(|path| path.as_os_str().as_bytes()).collect();
        // The marker reaches the disk before the layer's rename, because the journal preserves the order.
        fs::write(self.path("unsettled").join(name), implied.join(&0))?;
        fs::rename(root, self.path("layers").join(name))?;
        Ok(())
    }

    /// Finalizes layers, lowest first, and syncs them to disk. A partly written layer must never appear complete.
    fn settle(&self, names: &[String]) -> io::Result<()> {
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
