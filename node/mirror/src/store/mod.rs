//! One copy of a block volume on disk: its image, checksums, bitmap, metadata and snapshots.
//!
//! A *block* of 4 KiB has a checksum. A *chunk* of 64 KiB is the unit of snapshots and of resync. A *region* of 4 MiB has
//! a bit in the bitmap. Offsets and lengths are in bytes, and are multiples of [`BLOCK`].
//!
//! Every method does its I/O before it returns. [`Handle`] and [`Checkpoint`] work without the store, so that reads
//! and syncs need not hold the caller's lock.

mod bitmap;
mod blocks;
mod disk;
mod holes;
mod image;
mod metadata;
mod resync;
mod saved;
mod snapshots;

pub use fixedbitset::FixedBitSet;
use rialto_data::model::copies::BlockSnapshot;
use serde::{Deserialize, Serialize};

use bitmap::Bitmap;
pub use disk::{Disk, File};
use image::Image;
use metadata::Metadata;
pub use resync::{Patch, Summary};

/// The sector size of a volume, in bytes.
pub const BLOCK: u64 = 4096;
/// The maximum size of a volume, in bytes. A file on ext4 must be smaller than 16 TiB.
pub const SIZE_MAX: u64 = 15 << 40;
/// The maximum number of snapshots of a volume.
pub const SNAPSHOTS_MAX: usize = 128;
/// The maximum length of a snapshot's label, in bytes.
pub const LABEL_MAX: usize = 512;
/// The maximum length of the caller's state, in bytes.
pub const STATE_MAX: usize = 16 << 10;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store remains valid, and the call can be repeated. Each sector of a failed write is old or new.
    #[error("the disk is full")]
    Full,
    /// `offset` is the first damaged block. [`Store::heal`] repairs it.
    #[error("the block at byte {offset} does not match its checksum")]
    Damaged { offset: u64 },
    /// The directory holds no store, or one whose creation was interrupted.
    #[error("the copy's files are missing")]
    Missing,
    /// The request was wrong, and has changed nothing.
    #[error("{0}")]
    Invalid(String),
    /// The disk has failed, or the files are unreadable. The caller must stop using the store.
    #[error("{0}")]
    Failed(String),
}

/// The units of a store, in bytes. All copies of a volume have the same. The simulator uses small ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// One to 16 blocks.
    pub chunk: u64,
    /// A multiple of `chunk`.
    pub region: u64,
    pub reserve: u64,
}

impl Layout {
    pub const STANDARD: Self = Self { chunk: 64 << 10, region: 4 << 20, reserve: 256 << 20 };
    pub const SMALL: Self = Self { chunk: 2 * BLOCK, region: 4 * BLOCK, reserve: 16 * BLOCK };

    /// The number of chunks in a region.
    pub fn region_chunks(self) -> u64 {
        self.region / self.chunk
    }

    fn chunks_of(self, region: u64) -> std::ops::Range<u64> {
        region * self.region_chunks()..(region + 1) * self.region_chunks()
    }
}

/// A rule of the store that a simulation breaks on purpose, to show that its checks notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Bug {
    /// A write does not wait until its region's mark is durable.
    UnsyncedMark,
    /// A checkpoint does not sync the checksums.
    UnsyncedChecksums,
    /// A checkpoint also settles the regions that were written while it ran.
    SettleBusyRegions,
    /// Recovery does not recompute checksums.
    SkipRecovery,
    /// A read does not verify checksums.
    UnverifiedRead,
    /// A write does not wait until the old chunk is durable in the snapshot.
    UnsyncedSave,
    /// Deleting a snapshot drops the chunks that an older one needs.
    DropSharedChunks,
    /// The second slot of the metadata is written before the first is durable.
    UnorderedMetadata,
}

pub struct Store<D> {
    image: Image<D>,
    metadata: Metadata,
    bitmap: Bitmap,
    /// The region at which [`Store::tidy`] continues.
    tidied: u64,
    bug: Option<Bug>,
}

/// Reads and flushes the image, on any thread. It remains valid when the store grows.
#[derive(Clone)]
pub struct Handle<D>(Image<D>);

impl<D: Disk> Handle<D> {
    /// Like [`Store::read`], but the caller checks the range. A concurrent write can cause a false
    /// [`Error::Damaged`], so the caller then repeats the read on the store.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        self.0.read(offset, buffer)
    }

    /// Makes all writes, discards and imports durable that returned before the call. It costs one sync.
    pub fn flush(&self) -> Result<()> {
        self.0.disk.sync(File::Image)
    }
}

/// The slow part of a checkpoint. See [`Store::begin_checkpoint`].
pub struct Checkpoint<D> {
    disk: D,
    number: u64,
    bug: Option<Bug>,
}

/// Proves that a [`Checkpoint`] has run.
#[derive(Debug)]
pub struct Synced(u64);

impl<D: Disk> Checkpoint<D> {
    /// Syncs the image and the checksums, on any thread. It includes a [`Handle::flush`].
    pub fn run(self) -> Result<Synced> {
        self.disk.sync(File::Image)?;
        if self.bug != Some(Bug::UnsyncedChecksums) {
            self.disk.sync(File::Checksums)?;
        }
        Ok(Synced(self.number))
    }
}

/// Creation, metadata and space.
impl<D: Disk> Store<D> {
    /// Creates a store of zeros. It refuses to replace one.
    pub fn create(disk: D, layout: Layout, size: u64, state: &[u8], bug: Option<Bug>) -> Result<Self> {
        match Metadata::load(&disk) {
            Err(Error::Missing) => {}
            Err(error) => return Err(error),
            Ok(_) => return Err(Error::Invalid("the directory already holds a copy".into())),
        }
        let metadata = Metadata::new(layout, size, state)?;
        Self::destroy(&disk)?;
        let build = || {
            for file in [File::Image, File::Checksums, File::Bitmap, File::Reserve, File::Metadata] {
                disk.create(file)?;
            }
            disk.allocate(File::Metadata, metadata::LENGTH)?;
            disk.allocate(File::Reserve, layout.reserve)?;
            disk.sync(File::Reserve)?;
            extend_files(&disk, layout, size)?;
            metadata.save(&disk, bug)
        };
        if let Err(error) = build() {
            Self::destroy(&disk)?;
            return Err(error);
        }
        Self::open(disk, bug)
    }

    /// Opens a store and makes its content durable. After a crash, it reads the regions that were written since the last
    /// checkpoints. All marks remain.
    pub fn open(disk: D, bug: Option<Bug>) -> Result<Self> {
        let metadata = Metadata::load(&disk)?;
        let bitmap = Bitmap::load(&disk, metadata.regions())?;
        let image = Image { disk, layout: metadata.layout, bug };
        let store = Self { image, metadata, bitmap, tidied: 0, bug };
        store.recover()?;
        Ok(store)
    }

    /// Deletes a store's files. After an interruption, [`Store::open`] returns [`Error::Missing`].
    pub fn destroy(disk: &D) -> Result<()> {
        let mut files = disk.files()?;
        files.sort_by_key(|file| *file != File::Metadata);
        files.into_iter().try_for_each(|file| disk.remove(file))
    }

    pub fn layout(&self) -> Layout {
        self.metadata.layout
    }

    pub fn size(&self) -> u64 {
        self.metadata.size
    }

    /// The number of regions.
    pub fn regions(&self) -> u64 {
        self.metadata.regions()
    }

    /// The caller's own bytes, such as its epoch.
    pub fn state(&self) -> &[u8] {
        &self.metadata.state
    }

    /// Replaces the state atomically and durably, also on a full disk. It costs two syncs unless nothing changes.
    pub fn set_state(&mut self, state: &[u8]) -> Result<()> {
        self.update(|metadata| metadata.state = state.to_vec())
    }

    /// Durably extends the volume with zeros. A smaller size changes nothing.
    pub fn grow(&mut self, size: u64) -> Result<()> {
        if size <= self.size() {
            return Ok(());
        }
        metadata::check_size(size)?;
        if let Err(error) = extend_files(self.disk(), self.layout(), size) {
            // A partial allocation would keep the disk full.
            self.disk().set_length(File::Checksums, image::checksums_length(self.layout(), self.size()))?;
            return Err(error);
        }
        self.update(|metadata| metadata.size = size)?;
        self.bitmap.grow(self.metadata.regions());
        Ok(())
    }

    /// Frees the reserve, so that the last writes on a full disk succeed. Returns false if it was already free.
    pub fn release_reserve(&mut self) -> Result<bool> {
        let was_held = self.has_reserve()?;
        self.disk().set_length(File::Reserve, 0)?;
        // A journalling file system reuses the space only after a commit.
        self.disk().sync(File::Reserve)?;
        Ok(was_held)
    }

    /// Whether the reserve is allocated. A release lasts across restarts.
    pub fn has_reserve(&self) -> Result<bool> {
        Ok(self.disk().usage(File::Reserve)? >= self.layout().reserve)
    }

    /// Returns whether a full disk has room again: for the reserve, which it then allocates, and for a quarter more.
    pub fn restore_reserve(&mut self) -> Result<bool> {
        if self.missing_room()? > 0 {
            return Ok(false);
        }
        let disk = self.disk();
        match disk.allocate(File::Reserve, self.layout().reserve) {
            Ok(()) => disk.sync(File::Reserve).map(|()| true),
            Err(Error::Full) => disk.set_length(File::Reserve, 0).map(|()| false),
            Err(error) => Err(error),
        }
    }
}

/// Reading and writing.
impl<D: Disk> Store<D> {
    pub fn handle(&self) -> Handle<D> {
        Handle(self.image.clone())
    }

    /// Reads blocks and verifies their checksums.
    pub fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<()> {
        check_range(offset, buffer.len() as u64, self.size())?;
        self.image.read(offset, buffer)
    }

    /// Writes blocks. It first syncs a mark if the region is idle, and the old chunks if a snapshot lacks them.
    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        check_range(offset, data.len() as u64, self.size())?;
        self.prepare(offset, data.len() as u64)?;
        self.image.write(offset, data)
    }

    /// The first position from `offset` on at which the image occupies disk space.
    pub fn next_data(&self, offset: u64) -> Result<Option<u64>> {
        self.disk().next_data(File::Image, offset)
    }

    /// Writes zeros and frees their space. A hole costs no mark and no saved chunk.
    pub fn discard(&mut self, offset: u64, length: u64) -> Result<()> {
        check_range(offset, length, self.size())?;
        let (region, end) = (self.layout().region, offset + length);
        let mut position = offset;
        while let Some(start) = self.image.next_data(position)?.filter(|start| *start < end) {
            position = (start + 1).next_multiple_of(region).min(end);
            if self.image.has_content(start, position - start)? {
                self.prepare(start, position - start)?;
                self.image.discard(start, position - start)?;
            }
        }
        Ok(())
    }
}

/// The bitmap. A write marks its region, and only [`Store::clear_marks`] removes a mark.
impl<D: Disk> Store<D> {
    /// The marked regions. The set has [`Store::regions`] bits.
    pub fn marked(&self) -> &FixedBitSet {
        self.bitmap.marked()
    }

    /// Durably marks regions without writing to them. It ignores those after the volume's end.
    pub fn mark(&mut self, regions: impl IntoIterator<Item = u64>) -> Result<()> {
        self.bitmap.mark(&self.image.disk, regions)
    }

    /// Whether no region needs a checkpoint.
    pub fn is_settled(&self) -> bool {
        self.bitmap.is_settled()
    }

    /// Begins a checkpoint. The caller runs one every few seconds unless [`Store::is_settled`], even while it keeps its
    /// marks. A newer checkpoint cancels an unfinished one.
    pub fn begin_checkpoint(&mut self) -> Checkpoint<D> {
        Checkpoint { disk: self.disk().clone(), number: self.bitmap.begin_checkpoint(), bug: self.bug }
    }

    /// Settles the regions without a write since the *previous* checkpoint began, so that recovery skips them. A busy
    /// region thus pays for its mark only once, and two checkpoints without a write settle everything.
    pub fn finish_checkpoint(&mut self, synced: Synced) -> Result<()> {
        self.bitmap.finish_checkpoint(&self.image.disk, synced.0, self.bug)
    }

    /// Unmarks the settled regions that are not in `keep`, without a sync. The caller must know that all copies are equal
    /// and durable there, up to the point of the write stream at which the last finished checkpoint began.
    pub fn clear_marks(&mut self, keep: &FixedBitSet) -> Result<()> {
        self.bitmap.clear_settled(&self.image.disk, keep)
    }

    /// Makes everything durable and settles all regions, so that the next start needs no recovery.
    pub fn settle(&mut self) -> Result<()> {
        self.bitmap.begin_checkpoint();
        let synced = self.begin_checkpoint().run()?;
        self.finish_checkpoint(synced)?;
        self.disk().sync(File::Bitmap)
    }
}

/// Snapshots.
impl<D: Disk> Store<D> {
    /// The snapshots, oldest first.
    pub fn snapshots(&self) -> Vec<SnapshotInfo> {
        self.metadata.snapshots().map(|(_, layer)| layer.snapshot.clone()).collect()
    }

    /// The snapshots with their disk space. It costs one system call for each.
    pub fn snapshot_reports(&self) -> Result<Vec<BlockSnapshot>> {
        let report = |(_, layer): (usize, &metadata::Layer)| {
            let mut report = BlockSnapshot::default();
            report.id = layer.snapshot.id;
            report.label.clone_from(&layer.snapshot.label);
            report.bytes = self.disk().usage(layer.file())?;
            Ok(report)
        };
        self.metadata.snapshots().map(report).collect()
    }

    /// The highest ID that a snapshot of this copy has ever had, or 0.
    pub fn last_snapshot_id(&self) -> u64 {
        self.metadata.last_id
    }

    /// Flushes, and durably takes a snapshot. `id` must exceed the IDs of the existing ones. Repeating a call changes
    /// nothing.
    pub fn create_snapshot(&mut self, id: u64, label: &str) -> Result<()> {
        if self.metadata.snapshots().any(|(_, layer)| layer.snapshot.id == id && layer.snapshot.label == label) {
            return Ok(());
        }
        if self.metadata.snapshots().any(|(_, layer)| layer.snapshot.id >= id) {
            return Err(Error::Invalid(format!("snapshot {id} is not newer than the existing ones")));
        }
        self.insert_snapshot(SnapshotInfo { id, label: label.into(), size: self.size() })
    }

    /// Durably deletes a snapshot if it exists, also on a full disk. [`Store::tidy`] then frees its space.
    pub fn delete_snapshot(&mut self, id: u64) -> Result<()> {
        self.tidied = 0;
        self.update(|metadata| metadata.layers.iter_mut().for_each(|layer| layer.is_deleted |= layer.snapshot.id == id))
    }

    /// Whether deleted snapshots still occupy space.
    pub fn needs_tidying(&self) -> bool {
        self.metadata.layers.iter().any(|layer| layer.is_deleted)
    }

    /// Frees a part of the deleted snapshots' space. One call copies at most one region.
    pub fn tidy(&mut self) -> Result<()> {
        self.merge_deleted()
    }

    /// The regions in which the image may differ from a snapshot.
    pub fn changed_since(&self, id: u64) -> Result<FixedBitSet> {
        self.find_saved_regions(self.metadata.position(id)?)
    }

    /// Reads blocks of a snapshot and verifies their checksums.
    pub fn read_snapshot(&self, id: u64, offset: u64, buffer: &mut [u8]) -> Result<()> {
        let position = self.metadata.position(id)?;
        check_range(offset, buffer.len() as u64, self.metadata.layers[position].snapshot.size)?;
        self.read_layer(position, offset, buffer)
    }
}

/// A snapshot, as all copies know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    pub id: u64,
    pub label: String,
    /// The volume's size when the snapshot was taken.
    pub size: u64,
}

/// Resync and repair. These methods cover the image and all snapshots at once.
///
/// 1. The target calls [`Store::grow`] and [`Store::adopt_snapshots`], and then reports its marks.
/// 2. For each region in the union of the marks, the target sends a [`Store::summary`].
/// 3. For each of its [`Store::differences`], the source sends a [`Store::export`], which the target imports.
///
/// Writes and snapshots may continue if the target applies all of them from step 1 on, in one order with the patches. A
/// summary may be old, but a patch must take the place in that order at which it was exported.
impl<D: Disk> Store<D> {
    /// Makes the list of snapshots equal to the source's. New ones have the right content only after the resync. It
    /// marks all regions if the marks may not cover a new one.
    pub fn adopt_snapshots(&mut self, wanted: &[SnapshotInfo]) -> Result<()> {
        self.replace_snapshots(wanted)
    }

    /// The regions in which the image or a snapshot may hold anything but zeros. A full comparison or a scrub can skip
    /// the others.
    pub fn used_regions(&self) -> Result<FixedBitSet> {
        self.find_used_regions()
    }

    /// Reads a region and hashes its chunks. The summary takes about 2 KiB, and nothing for zeros.
    pub fn summary(&self, region: u64) -> Result<Summary> {
        self.summarise(region)
    }

    /// The chunks of the summary's region that differ from this copy, or that either copy has damaged. Chunk `n` begins
    /// at byte `n * layout.chunk`.
    pub fn differences(&self, theirs: &Summary) -> Result<Vec<u64>> {
        let region = theirs.region();
        Ok(self.summarise(region)?.differences(theirs, self.layout().chunks_of(region), &self.views()))
    }

    /// Reads a chunk for another copy. With that copy's summary, the patch omits what it already has.
    pub fn export(&self, chunk: u64, theirs: Option<&Summary>) -> Result<Patch> {
        self.export_chunk(chunk, theirs)
    }

    /// Makes chunks equal to the source's, in the image and in all snapshots. Like a write, it marks their regions and
    /// needs a flush. The patches of one call share their syncs, and must be for different chunks.
    ///
    /// A block that is damaged at the source stays damaged, unless this copy has its intact content.
    pub fn import(&mut self, patches: &[Patch]) -> Result<()> {
        self.import_chunks(patches)
    }

    /// Reads a region for a scrub. Returns each chunk that has damaged blocks, with their number.
    pub fn verify(&self, region: u64) -> Result<Vec<(u64, u64)>> {
        self.find_damage(region)
    }

    /// Repairs damaged blocks from an in-sync copy's `export(chunk, None)`. The patch may come from any point of the
    /// write stream: a block of the image is replaced only if its checksum or its data proves the patch right.
    pub fn heal(&mut self, patch: &Patch) -> Result<Healed> {
        self.heal_chunk(patch)
    }
}

/// The blocks of one chunk that [`Store::heal`] has repaired, and those that remain damaged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Healed {
    pub repaired: u64,
    pub damaged: u64,
}

impl<D: Disk> Store<D> {
    fn disk(&self) -> &D {
        &self.image.disk
    }

    fn update(&mut self, change: impl FnOnce(&mut Metadata)) -> Result<()> {
        let mut next = self.metadata.clone();
        change(&mut next);
        if next != self.metadata {
            next.check()?;
            // After a failure the disk may hold either version, so the store must not continue.
            next.save(self.disk(), self.bug).map_err(|error| Error::Failed(error.to_string()))?;
            self.metadata = next;
        }
        Ok(())
    }

    /// Does what must be durable before a range of the image changes.
    fn prepare(&mut self, offset: u64, length: u64) -> Result<()> {
        if length == 0 {
            return Ok(());
        }
        let Layout { chunk, region, .. } = self.layout();
        let end = offset + length;
        self.bitmap.unsettle(&self.image.disk, offset / region..end.div_ceil(region), self.bug)?;
        self.save_chunks(offset / chunk..end.div_ceil(chunk))
    }

    fn recover(&self) -> Result<()> {
        let (disk, files) = (self.disk(), self.disk().files()?);
        let saved: Vec<File> = self.metadata.layers.iter().map(metadata::Layer::file).collect();
        for file in files.iter().filter(|file| matches!(file, File::Saved(_)) && !saved.contains(file)) {
            disk.remove(*file)?;
        }
        if !files.contains(&File::Reserve) {
            disk.create(File::Reserve)?;
        }
        // A killed process leaves changes that are visible but not durable.
        disk.sync(File::Bitmap)?;
        for region in self.bitmap.unsettled().filter(|_| self.bug != Some(Bug::SkipRecovery)) {
            self.finish_saves(region)?;
            self.image.recompute(region * self.layout().region, self.layout().region)?;
        }
        saved.into_iter().chain([File::Image, File::Checksums]).try_for_each(|file| disk.sync(file))
    }
}

/// Makes the files cover whole regions, so that no chunk is partial.
fn extend_files(disk: &impl Disk, layout: Layout, size: u64) -> Result<()> {
    disk.allocate(File::Bitmap, bitmap::length(size.div_ceil(layout.region)))?;
    disk.allocate(File::Checksums, image::checksums_length(layout, size))?;
    disk.set_length(File::Image, size.next_multiple_of(layout.region))?;
    [File::Bitmap, File::Checksums, File::Image].into_iter().try_for_each(|file| disk.sync(file))
}

fn check_range(offset: u64, length: u64, size: u64) -> Result<()> {
    if offset.is_multiple_of(BLOCK) && length.is_multiple_of(BLOCK) && length <= size && offset <= size - length {
        return Ok(());
    }
    Err(Error::Invalid(format!("{length} bytes at byte {offset} are not whole blocks of a volume of {size} bytes")))
}
