//! Garbage-collects blobs and layers that no image name, running task or lease refers to, and evicts images when the
//! disk is low on space.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use rialto_data::model::shipped::is_shipped;
use rialto_node_base::reserve;
use rialto_node_task::dir::{Image, TaskDir};
use rialto_storage::unless_absent;

use super::blob::Digest;
use super::layer_names::possible_names;
use super::layer_records::RECORDS;
use super::layer_sums::DAMAGED;
use super::manifest::{Config, Manifest};
use super::name::check_name;
use super::resolve::Resolved;
use super::{Entry, ImageError, ImageInfo, Images, Incoming, Origin, Reference};

/// The store leaves a tenth of the disk free, up to this many bytes.
const FREE_BYTES_MAX: u64 = 10 << 30;
/// The estimated disk usage of an image, compressed and unpacked together, as a multiple of its compressed size.
const SIZE_FACTOR: u64 = 4;
/// The most evicted images whose disk usage is remembered.
const EVICTED_MAX: usize = 1_000;
/// A partial download is deleted after this long without progress.
const PARTIAL_FOR: Duration = Duration::from_secs(86_400);

/// The result of a garbage collection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Freed {
    /// The images whose names were removed.
    pub images: Vec<ImageInfo>,
    /// The disk space that was freed.
    pub bytes: u64,
}

impl Freed {
    fn and(mut self, other: Freed) -> Freed {
        self.images.extend(other.images);
        Freed { bytes: self.bytes + other.bytes, ..self }
    }
}

/// Protects blobs and layers from garbage collection until it is dropped.
pub struct Lease {
    images: Images,
    number: u64,
}

/// Blobs and layers to keep, by file name.
#[derive(Clone, Default)]
pub(super) struct Needed {
    blobs: BTreeSet<String>,
    layers: BTreeSet<String>,
}

/// The digests of the images that are evicted only after all unused ones.
#[derive(Clone, Default)]
pub(super) struct EvictedLast {
    spare_copies: BTreeSet<String>,
    last_good: BTreeSet<String>,
    /// By digest, the disk space that the eviction of an image has freed.
    freed_bytes: BTreeMap<String, u64>,
}

/// What an image that can be pulled again is kept for, in the order of eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Value {
    Unused,
    /// Another machine has it too.
    SpareCopy,
    /// This copy may be the only one.
    LastGood,
}

/// The active leases.
#[derive(Default)]
pub(super) struct Leases {
    last: u64,
    out: BTreeMap<u64, Needed>,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.images.leases().out.remove(&self.number);
    }
}

impl Images {
    fn leases(&self) -> MutexGuard<'_, Leases> {
        self.0.leases.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leases an image's blobs, and also its unpacked layers if `config` is given.
    pub(super) fn lease(&self, documents: &[Digest], manifest: &Manifest, config: Option<&Config>) -> Lease {
        let mut needed = Needed::default();
        needed.add(documents, manifest, config);
        self.lease_of(needed)
    }

    /// Leases one blob.
    pub(super) fn lease_blob(&self, digest: &Digest) -> Lease {
        self.lease_of(Needed { blobs: BTreeSet::from([digest.hex()]), ..Default::default() })
    }

    fn lease_of(&self, needed: Needed) -> Lease {
        let mut leases = self.leases();
        leases.last += 1;
        let number = leases.last;
        leases.out.insert(number, needed);
        drop(leases);
        Lease { images: self.clone(), number }
    }

    /// Removes an image name and the data that only it needed. Returns `None` if the name does not exist.
    ///
    /// A running task keeps its blobs and layers until it ends.
    pub fn remove(&self, name: &str) -> Result<Option<Freed>, ImageError> {
        check_name(name)?;
        let Some(info) = self.get(name) else { return Ok(None) };
        self.drop_name(&info.name)?;
        let swept = self.sweep_with_reserve()?;
        Ok(Some(Freed { images: vec![info], bytes: 0 }.and(swept)))
    }

    /// Deletes unreferenced blobs and layers.
    ///
    /// With `unused_for`, it also removes images that no task has used for that long and that can be pulled again.
    pub fn collect(&self, unused_for: Option<Duration>) -> Result<Freed, ImageError> {
        self.collect_except(unused_for, &BTreeSet::new())
    }

    /// Like [`Images::collect`], but keeps the images with these digests.
    #[doc(hidden)]
    pub fn collect_except(&self, unused_for: Option<Duration>, kept: &BTreeSet<String>) -> Result<Freed, ImageError> {
        let mut freed = Freed::default();
        if let Some(unused_for) = unused_for {
            let now = SystemTime::now();
            self.note_use(now);
            for (used, info) in self.droppable() {
                if now.duration_since(used).unwrap_or_default() >= unused_for && !kept.contains(&info.digest) {
                    self.drop_name(&info.name)?;
                    freed.images.push(info);
                }
            }
        }
        Ok(freed.and(self.sweep_with_reserve()?))
    }

    /// Removes those of the names that were neither written nor used within `grace`. Their data stays until a collection.
    #[doc(hidden)]
    pub fn expire(&self, names: &[String], grace: Duration) -> io::Result<Vec<ImageInfo>> {
        let is_old =
            |name: &&String| self.last_use(name).is_some_and(|used| used.elapsed().unwrap_or_default() >= grace);
        let expired: Vec<ImageInfo> = names.iter().filter(is_old).filter_map(|name| self.get(name)).collect();
        expired.iter().try_for_each(|info| self.drop_name(&info.name))?;
        Ok(expired)
    }

    /// Sets the digests of the images that must not be evicted, even if the disk is low on space.
    #[doc(hidden)]
    pub fn spare(&self, digests: BTreeSet<String>) {
        *self.0.spared.lock().unwrap_or_else(PoisonError::into_inner) = digests;
    }

    /// Sets the digests of the spare copies of images that run on other machines.
    #[doc(hidden)]
    pub fn set_spare_copies(&self, digests: BTreeSet<String>) {
        self.0.evicted_last.lock().unwrap_or_else(PoisonError::into_inner).spare_copies = digests;
    }

    /// Sets the digests of the services' last good images.
    #[doc(hidden)]
    pub fn set_last_good(&self, digests: BTreeSet<String>) {
        self.0.evicted_last.lock().unwrap_or_else(PoisonError::into_inner).last_good = digests;
    }

    /// The packed size to assume for a spare copy. An image that unpacks to more than the estimate counts as larger once
    /// it has been evicted, or it would be fetched and evicted for ever.
    #[doc(hidden)]
    pub fn size_of_spare(&self, digest: &str, packed_bytes: u64) -> u64 {
        let last = self.0.evicted_last.lock().unwrap_or_else(PoisonError::into_inner);
        let freed_bytes = last.freed_bytes.get(digest).copied().unwrap_or(0);
        packed_bytes.max(freed_bytes / SIZE_FACTOR)
    }

    fn note_eviction(&self, digest: &str, freed_bytes: u64) {
        let mut last = self.0.evicted_last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.freed_bytes.len() >= EVICTED_MAX {
            last.freed_bytes.pop_first();
        }
        last.freed_bytes.insert(digest.into(), freed_bytes);
    }

    /// Whether a spare copy of this packed size fits without an eviction.
    #[doc(hidden)]
    pub fn has_room_for_spare(&self, bytes: u64) -> io::Result<bool> {
        Ok(!self.is_short_of(room_for_spare(bytes))?)
    }

    /// Evicts unused images for a spare copy of this packed size, and returns whether it fits. Blocks.
    #[doc(hidden)]
    pub fn make_room_for_spare(&self, bytes: u64) -> Result<bool, ImageError> {
        let room = room_for_spare(bytes);
        let unused = self.evictable(Value::Unused).into_iter().map(|info| info.bytes.saturating_mul(SIZE_FACTOR));

        // Evict nothing for a copy that would not fit anyway.
        if !self.is_short_of(room.saturating_sub(unused.fold(0, u64::saturating_add)))? {
            self.evict(room, Value::Unused)?;
        }
        Ok(self.has_room_for_spare(bytes)?)
    }

    /// Tries to free enough disk space for `bytes` more bytes.
    ///
    /// It deletes unreferenced data first, then evicts images that can be pulled again: the unused ones, least recently
    /// used first, then spare copies, then last good images. The space may still be insufficient afterwards.
    pub fn relieve(&self, bytes: u64) -> Result<Freed, ImageError> {
        self.evict(bytes, Value::LastGood)
    }

    /// Returns the droppable images of at most this value, in the order of eviction.
    fn evictable(&self, value_max: Value) -> Vec<ImageInfo> {
        let last = self.0.evicted_last.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let value = |info: &ImageInfo| {
            if last.last_good.contains(&info.digest) {
                Value::LastGood
            } else if last.spare_copies.contains(&info.digest) {
                Value::SpareCopy
            } else {
                Value::Unused
            }
        };

        let mut images: Vec<ImageInfo> = self.droppable().into_iter().map(|(_, info)| info).collect();
        images.retain(|info| value(info) <= value_max);
        images.sort_by_key(value);
        images
    }

    fn evict(&self, bytes: u64, value_max: Value) -> Result<Freed, ImageError> {
        if !self.is_short_of(bytes)? {
            return Ok(Freed::default());
        }
        let mut freed = self.sweep(Duration::ZERO)?;
        for info in self.evictable(value_max) {
            if !self.is_short_of(bytes)? {
                break;
            }
            self.drop_name(&info.name)?;
            let swept = self.sweep(Duration::ZERO)?;
            self.note_eviction(&info.digest, swept.bytes);
            freed.images.push(info);
            freed = freed.and(swept);
        }
        let (images, bytes) = (freed.images.len(), freed.bytes);
        tracing::info!(images, bytes, "disk space is low; evicted unused image data");
        Ok(freed)
    }

    /// Frees space for an image's missing blobs. Fails if even the compressed layers do not fit.
    pub(super) fn free_space_for(&self, manifest: &Manifest) -> Result<(), ImageError> {
        let blobs = manifest.blobs().filter(|blob| !self.has_blob(&blob.digest));
        // An image may contain the same layer twice.
        let missing: BTreeMap<&Digest, u64> = blobs.map(|blob| (&blob.digest, blob.bytes)).collect();
        let bytes: u64 = missing.values().sum();
        self.relieve(bytes.saturating_mul(SIZE_FACTOR))?;
        let begun = |digest: &&Digest| fs::metadata(self.partial_file(digest)).map_or(0, |found| found.len());
        let to_come = bytes.saturating_sub(missing.keys().map(begun).sum());
        let (free, _) = self.disk_bytes()?;
        if free < to_come {
            return Err(ImageError::Missing(format!(
                "{}: the download needs {to_come} bytes and {free} are free",
                crate::NO_SPACE
            )));
        }
        Ok(())
    }

    /// Whether the disk lacks the space for `bytes` more bytes.
    #[doc(hidden)]
    pub fn is_short_of(&self, bytes: u64) -> io::Result<bool> {
        let (free, all) = self.disk_bytes()?;
        let spare = self.0.free_bytes_min.unwrap_or((all / 10).min(FREE_BYTES_MAX));
        Ok(free < bytes.saturating_add(spare))
    }

    /// Returns the free and the total bytes of the disk.
    fn disk_bytes(&self) -> io::Result<(u64, u64)> {
        let disk = nix::sys::statvfs::statvfs(&self.0.dir)?;
        let unit = disk.fragment_size();
        Ok((disk.blocks_available() * unit, disk.blocks() * unit))
    }

    pub(super) fn drop_name(&self, name: &str) -> io::Result<()> {
        unless_absent(fs::remove_file(self.name_file(name)))?;
        let _ = fs::remove_file(self.writable_copy(name));
        File::open(self.path("names"))?.sync_all()?;
        self.notify_change();
        Ok(())
    }

    /// Returns the images that are neither running nor spared and can be pulled again, least recently used first.
    fn droppable(&self) -> Vec<(SystemTime, ImageInfo)> {
        let mut kept = self.0.spared.lock().unwrap_or_else(PoisonError::into_inner).clone();
        kept.extend(self.running().into_iter().map(|(digest, _)| digest));
        let droppable = self.names().into_iter().filter_map(|name| {
            let (used, Entry { info, origin }) = (self.last_use(&name)?, self.entry(&name)?);
            let comes_again = match origin {
                _ if is_shipped(&info.name) => false,
                Origin::Import => false,
                Origin::Registry(_) => true,
                // This copy is stored by digest because an import has its name. Other machines keep the copies that
                // must stay.
                Origin::Peer if info.name.contains('@') => true,
                Origin::Peer => {
                    let endpoints = Reference::parse(&info.name).and_then(|name| self.0.registries.endpoints(&name));
                    endpoints.is_ok_and(|endpoints| !endpoints.is_empty())
                }
            };
            (comes_again && !kept.contains(&info.digest)).then_some((used, info))
        });
        let mut droppable: Vec<_> = droppable.collect();
        droppable.sort_by(|(one, a), (other, b)| (one, &a.name).cmp(&(other, &b.name)));
        droppable
    }

    /// Marks the images of running tasks as used now, however long ago the tasks started.
    fn note_use(&self, now: SystemTime) {
        let running: BTreeSet<String> = self.running().into_iter().map(|(digest, _)| digest).collect();
        for info in self.list().iter().filter(|info| running.contains(&info.digest)) {
            self.date(&info.name, now);
        }
    }

    /// Returns the digest and the layers of each image of a task that has not ended.
    fn running(&self) -> Vec<(String, Vec<String>)> {
        let tasks = fs::read_dir(&self.0.tasks).into_iter().flatten().flatten();
        let made_of = tasks.filter_map(|task| {
            let dir = TaskDir::at(task.path());
            let plan = dir.read_plan().ok().filter(|_| dir.read_exit().is_err())?;
            Some(plan.step_images.into_iter().chain([plan.image]))
        });
        let layers_of = |image| match image {
            Image::Layers(image) => Some((image.digest, image.layers)),
            Image::Host => None,
        };
        made_of.flatten().filter_map(layers_of).collect()
    }

    /// Deletes unreferenced blobs and layers, and partial downloads older than `partial_for`.
    fn sweep(&self, partial_for: Duration) -> Result<Freed, ImageError> {
        let incoming = self.incoming()?;
        {
            // While the lock is held, no new lease can be taken and every existing one is visible.
            let leases = self.leases();
            let needed = self.needed(&leases);
            // Until a damaged name is restored, any blob or layer may belong to its image.
            if self.damaged_names().is_empty() {
                self.set_aside("blobs/sha256", &needed.blobs, &incoming)?;
                self.set_aside(RECORDS, &needed.blobs, &incoming)?;
                self.set_aside("layers", &needed.layers, &incoming)?;
            }
            self.delete_partials(partial_for, &leases)?;
        }
        Ok(Freed { images: Vec::new(), bytes: bytes_below(incoming.path()) })
    }

    /// Sweeps for a removal or a collection. Setting data aside takes space, which a full disk has only in its reserve.
    fn sweep_with_reserve(&self) -> Result<Freed, ImageError> {
        let sweep = || match self.sweep(PARTIAL_FOR) {
            Err(ImageError::Io(error)) => Err(error),
            other => Ok(other),
        };
        reserve::for_deletion(&self.0.dir, sweep)?
    }

    fn needed(&self, leases: &Leases) -> Needed {
        let mut needed = Needed::default();
        for lease in leases.out.values() {
            needed.blobs.extend(lease.blobs.iter().cloned());
            needed.layers.extend(lease.layers.iter().cloned());
        }
        for (digest, layers) in self.running() {
            needed.layers.extend(layers);
            // The task may have to restart after its image has lost its name.
            let resolved = Digest::parse(&digest).and_then(|digest| self.resolved(&digest));
            if let Some(Resolved { digests, manifest }) = resolved {
                needed.add(&digests, &manifest, None);
            }
        }
        // A running task may have mounted a layer before it was found to be damaged.
        let layers = fs::read_dir(self.path("layers")).into_iter().flatten().flatten();
        for name in layers.filter_map(|layer| layer.file_name().into_string().ok()) {
            if name.split_once(DAMAGED).is_some_and(|(original, _)| needed.layers.contains(original)) {
                needed.layers.insert(name);
            }
        }
        for info in self.list() {
            let Some(digest) = Digest::parse(&info.digest) else { continue };
            let Some(Resolved { digests, manifest }) = self.resolved(&digest) else { continue };
            needed.add(&digests, &manifest, None);
            needed.layers.extend(self.names_to_keep(&info.name, &manifest));
        }
        needed
    }

    /// Moves unreferenced entries into `incoming`, which deletes them when it is dropped.
    fn set_aside(&self, dir: &str, needed: &BTreeSet<String>, incoming: &Incoming) -> io::Result<()> {
        let aside = incoming.path().join(dir.replace('/', "-"));
        fs::create_dir(&aside)?;
        for entry in fs::read_dir(self.path(dir))?.flatten() {
            let name = entry.file_name();
            if !name.to_str().is_some_and(|name| needed.contains(name)) {
                fs::rename(entry.path(), aside.join(&name))?;
                let _ = fs::remove_file(self.path("unsettled").join(&name));
                self.forget_sum(&name.to_string_lossy());
            }
        }
        Ok(())
    }

    fn delete_partials(&self, partial_for: Duration, leases: &Leases) -> io::Result<()> {
        let downloads = self.0.downloads.lock().unwrap_or_else(PoisonError::into_inner);
        for entry in fs::read_dir(self.path("partial"))?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let download = Digest::from_hex(&name).and_then(|digest| downloads.get(&digest));
            // An active download holds its `Download`, and one that is about to start holds a lease.
            let is_used = download.is_some_and(|download| Arc::strong_count(download) > 1)
                || leases.out.values().any(|lease| lease.blobs.contains(&name));
            let age = |found: Metadata| SystemTime::now().duration_since(found.modified().ok()?).ok();
            let is_old = entry.metadata().ok().and_then(age).is_some_and(|age| age >= partial_for);
            if is_old && !is_used {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }
}

impl Needed {
    /// Adds an image. `documents` are the digests of the manifest and of the indexes that lead to it.
    fn add(&mut self, documents: &[Digest], manifest: &Manifest, config: Option<&Config>) {
        self.blobs.extend(documents.iter().map(Digest::hex));
        self.blobs.extend(manifest.blobs().map(|blob| blob.digest.hex()));
        self.layers.extend(config.iter().flat_map(|config| possible_names(&config.layers)));
    }
}

/// The disk space that a spare copy needs. It exceeds the estimate, so that the copy does not cause its own eviction.
fn room_for_spare(bytes: u64) -> u64 {
    bytes.saturating_mul(SIZE_FACTOR + 1)
}

/// Returns the disk usage of a directory, including files that have hard links elsewhere.
fn bytes_below(dir: &Path) -> u64 {
    let mut dirs: Vec<PathBuf> = vec![dir.to_owned()];
    let mut bytes = 0;
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(found) = entry.metadata() else { continue };
            bytes += found.blocks() * 512;
            if found.is_dir() {
                dirs.push(entry.path());
            }
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Settings;

    #[test]
    fn spare_copies_go_after_unused_images_and_before_last_good_ones() {
        let data = tempfile::tempdir().unwrap();
        // Require more free space than any disk has.
        let settings = Settings { free_bytes_min: Some(u64::MAX), ..Default::default() };
        let images = Images::with(data.path(), settings).unwrap();
        let digest = |name: &str| Digest::of(name.as_bytes()).to_string();
        for name in ["deployed", "good", "spare", "unused"] {
            let info = ImageInfo { name: name.into(), digest: digest(name), bytes: 1, layers: Vec::new() };
            images.write_name(&Entry { info, origin: Origin::Registry("r.example".into()) }).unwrap();
        }
        images.spare([digest("deployed")].into());
        images.set_last_good([digest("good")].into());
        images.set_spare_copies([digest("spare")].into());

        assert!(!images.make_room_for_spare(1).unwrap());
        assert_eq!(images.list().len(), 4, "nothing goes for a copy that cannot fit");

        let evicted: Vec<String> = images.relieve(0).unwrap().images.into_iter().map(|info| info.name).collect();
        assert_eq!(evicted, ["unused", "spare", "good"]);
    }

    #[test]
    fn an_evicted_copy_returns_only_with_room_for_its_true_size() {
        let data = tempfile::tempdir().unwrap();
        let images = Images::open(data.path()).unwrap();
        images.note_eviction("sparse", 1_000);

        assert!(room_for_spare(images.size_of_spare("sparse", 10)) > 1_000);
        assert_eq!(images.size_of_spare("other", 10), 10);
    }

    #[test]
    fn a_partial_blob_is_kept_while_it_is_in_use() {
        let data = tempfile::tempdir().unwrap();
        // Require more free space than any disk has.
        let settings = Settings { free_bytes_min: Some(u64::MAX), ..Default::default() };
        let images = Images::with(data.path(), settings).unwrap();
        let digest = Digest::of(b"whole");
        let stays = || {
            fs::write(images.partial_file(&digest), b"wh").unwrap();
            images.relieve(0).unwrap();
            images.partial_file(&digest).exists()
        };
        let download = images.download_state(&digest);
        assert!(stays());
        drop(download);
        assert!(!stays(), "no download uses it any more");
        let lease = images.lease_blob(&digest);
        assert!(stays());
        drop(lease);
        assert!(!stays());
    }
}
