//! The chain of snapshots: saving old chunks, reading through the layers, and merging deleted ones.
//!
//! Only the newest snapshot saves chunks. The indexes stay on disk, so memory does not grow with the volume.

use std::ops::Range;

use super::blocks::{self, BLOCK_BYTES, Blocks};
use super::metadata::Layer;
use super::saved::Saved;
use super::{BLOCK, Bug, Disk, Error, File, Result, SnapshotInfo, Store};

impl<D: Disk> Store<D> {
    pub(super) fn layer(&self, position: usize) -> Saved<'_, D> {
        Saved { disk: self.disk(), layout: self.layout(), file: self.metadata.layers[position].file() }
    }

    /// The layers from the newest snapshot on. All but the first are deleted.
    fn top_layers(&self) -> Range<usize> {
        self.metadata.snapshots().next_back().map_or(0..0, |(position, _)| position..self.metadata.layers.len())
    }

    fn is_saved(&self, layers: Range<usize>, chunk: u64) -> Result<bool> {
        for position in layers {
            if self.layer(position).contains(chunk)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether a change of the chunk must first save it for the newest snapshot.
    pub(super) fn is_shared_with_snapshot(&self, chunk: u64) -> Result<bool> {
        let top = self.top_layers();
        Ok(!top.is_empty() && !self.is_saved(top, chunk)?)
    }

    /// Durably saves the chunks that the newest snapshot still shares with the image. One sync covers data and entries,
    /// because [`Self::finish_saves`] can copy the data again.
    pub(super) fn save_chunks(&self, chunks: Range<u64>) -> Result<()> {
        let top = self.top_layers();
        if top.is_empty() {
            return Ok(());
        }
        let mut missing = Vec::new();
        for chunk in chunks.clone() {
            if !self.is_saved(top.clone(), chunk)? {
                missing.push(chunk);
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        // Holes need only entries. Saving the following ones too spares an appending writer most syncs.
        let region_end = chunks.end.next_multiple_of(self.layout().region_chunks());
        for chunk in chunks.end..region_end {
            if self.image.has_content(chunk * self.layout().chunk, self.layout().chunk)?
                || self.is_saved(top.clone(), chunk)?
            {
                break;
            }
            missing.push(chunk);
        }
        let layer = self.layer(top.start);
        let written = missing.into_iter().try_for_each(|chunk| layer.write(chunk, &self.image.chunk(chunk)?));
        if self.bug == Some(Bug::UnsyncedSave) {
            return written;
        }
        // A later write trusts every entry that it finds, so a failure needs the sync too.
        layer.sync().and(written)
    }

    /// Completes the saves that a power loss has interrupted. Their chunks are still unchanged in the image.
    pub(super) fn finish_saves(&self, region: u64) -> Result<()> {
        for layer in self.top_layers().map(|position| self.layer(position)) {
            for chunk in self.layout().chunks_of(region) {
                let Some(mut saved) = layer.read(chunk)?.filter(|saved| !saved.damaged().is_empty()) else { continue };
                // The image's own checksums may not have been durable.
                let data = self.image.chunk(chunk)?.data;
                if !saved.repair_from(&Blocks::new(blocks::checksums(&data), data), true).is_empty() {
                    match layer.write(chunk, &saved) {
                        // The store must open on a full disk. The chunk stays damaged until a scrub repairs it.
                        Ok(()) | Err(Error::Full) => {}
                        Err(error) => return Err(error),
                    }
                }
            }
        }
        Ok(())
    }

    pub(super) fn read_layer(&self, position: usize, mut offset: u64, mut buffer: &mut [u8]) -> Result<()> {
        let size = self.layout().chunk;
        while !buffer.is_empty() {
            let (part, rest) = buffer.split_at_mut(buffer.len().min((size - offset % size) as usize));
            let mut layers = position..self.metadata.layers.len();
            match layers.find_map(|position| self.layer(position).read(offset / size).transpose()).transpose()? {
                Some(saved) => {
                    for (index, block) in part.chunks_mut(BLOCK_BYTES).enumerate() {
                        let (data, sum) = saved.block((offset % size / BLOCK) as usize + index);
                        blocks::verify(offset + index as u64 * BLOCK, data, &[sum])?;
                        block.copy_from_slice(data);
                    }
                }
                None => self.image.read(offset, part)?,
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    /// Adds a snapshot that equals the next newer one, or the image.
    pub(super) fn insert_snapshot(&mut self, snapshot: SnapshotInfo) -> Result<()> {
        if snapshot.id == 0 || snapshot.id == u64::MAX || snapshot.size > self.size() {
            return Err(Error::Invalid(format!("snapshot {} has an invalid ID or size", snapshot.id)));
        }
        let mut next = self.metadata.clone();
        let newer = next.snapshots().find(|(_, layer)| layer.snapshot.id > snapshot.id);
        let position = newer.map_or(next.layers.len(), |(position, _)| position);
        next.last_id = next.last_id.max(snapshot.id);
        next.last_file += 1;
        next.layers.insert(position, Layer { snapshot, file: next.last_file, is_deleted: false });
        next.check()?;
        self.disk().sync(File::Image)?;
        self.disk().create(File::Saved(next.last_file))?;
        self.update(|metadata| *metadata = next)
    }

    pub(super) fn replace_snapshots(&mut self, wanted: &[SnapshotInfo]) -> Result<()> {
        if !wanted.is_sorted_by(|older, newer| older.id < newer.id) {
            return Err(Error::Invalid("the snapshots are not in the order of their IDs".into()));
        }
        let own = self.snapshots();
        let missing: Vec<&SnapshotInfo> = wanted.iter().filter(|snapshot| !own.contains(snapshot)).collect();
        // The marks cover what has changed since the copies were last equal. A snapshot that this copy has deleted, or
        // has skipped, can be older than that.
        if missing.iter().any(|snapshot| snapshot.id <= self.metadata.last_id) {
            self.mark(0..self.regions())?;
        }
        for snapshot in own.iter().filter(|snapshot| !wanted.contains(snapshot)) {
            self.delete_snapshot(snapshot.id)?;
        }
        missing.into_iter().try_for_each(|snapshot| self.insert_snapshot(snapshot.clone()))
    }

    /// Moves one region of the oldest deleted layer to the previous layer, or removes the layer when none is left.
    pub(super) fn merge_deleted(&mut self) -> Result<()> {
        let Some(position) = self.metadata.layers.iter().position(|layer| layer.is_deleted) else { return Ok(()) };
        let is_needed = position > 0 && self.bug != Some(Bug::DropSharedChunks);
        let deleted = self.layer(position);
        let Some(region) = deleted.next_region(self.tidied)?.filter(|_| is_needed) else {
            let file = deleted.file;
            self.tidied = 0;
            self.update(|metadata| drop(metadata.layers.remove(position)))?;
            return self.disk().remove(file);
        };
        let previous = self.layer(position - 1);
        let mut shared = Vec::new();
        for chunk in self.layout().chunks_of(region) {
            if !previous.contains(chunk)? {
                shared.extend(deleted.read(chunk)?.map(|blocks| (chunk, blocks)));
            }
        }
        if !shared.is_empty() {
            previous.write_ordered(&shared)?;
        }
        deleted.free_region(region)?;
        self.tidied = region + 1;
        Ok(())
    }
}
