//! Comparing and repairing chunks between copies.
//!
//! A *view* is the image or a snapshot. A chunk's *versions* list its content from the image back to the oldest snapshot,
//! and omit each view that equals the next newer one. Comparing versions instead of files makes the result independent of
//! when each copy has saved a chunk. The hash is BLAKE3, because pages that contain their own CRC32 all have the same one.

use std::collections::{BTreeMap, BTreeSet};

use fixedbitset::FixedBitSet;
use serde::{Deserialize, Serialize};

use super::blocks::Blocks;
use super::{BLOCK, Disk, Error, File, Healed, Result, Store};

/// The view of the image. A snapshot's view is its ID.
const IMAGE: u64 = u64::MAX;
/// An upper bound for the encoding of a view and its digest or checksums, in bytes.
const VERSION_BYTES: usize = 128;

/// Views and their content, newest first.
type Versions<T> = Vec<(u64, T)>;

fn version<T>(versions: &[(u64, T)], view: u64) -> Option<&T> {
    versions.iter().rfind(|(id, _)| *id >= view).map(|(_, content)| content)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Digest {
    Zeros,
    Damaged,
    Data(#[serde(with = "serde_bytes")] [u8; 16]),
}

impl Digest {
    fn of(blocks: &Blocks) -> Self {
        if blocks.is_empty() {
            return Self::Zeros;
        }
        if !blocks.damaged().is_empty() {
            return Self::Damaged;
        }
        let hash = blake3::hash(&blocks.data);
        Self::Data(std::array::from_fn(|index| hash.as_bytes()[index]))
    }

    fn matches(self, other: Self) -> bool {
        self == other && self != Self::Damaged
    }
}

/// The hashes of one region's chunks in all views.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    region: u64,
    /// Omits the chunks that hold zeros in every view.
    chunks: BTreeMap<u64, Versions<Digest>>,
}

impl Summary {
    pub fn region(&self) -> u64 {
        self.region
    }

    /// The approximate size of its encoding.
    pub fn bytes(&self) -> usize {
        16 + self.chunks.values().map(|versions| 8 + 32 * versions.len()).sum::<usize>()
    }

    fn digest(&self, chunk: u64, view: u64) -> Digest {
        self.chunks.get(&chunk).and_then(|versions| version(versions, view)).copied().unwrap_or(Digest::Zeros)
    }

    pub(super) fn differences(&self, theirs: &Self, chunks: impl Iterator<Item = u64>, views: &[u64]) -> Vec<u64> {
        let is_equal = |chunk: u64, view: u64| self.digest(chunk, view).matches(theirs.digest(chunk, view));
        chunks.filter(|chunk| !views.iter().all(|view| is_equal(*chunk, *view))).collect()
    }
}

/// One chunk in all views.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    chunk: u64,
    /// The source's views, newest first.
    views: Vec<u64>,
    /// `None` stands for what the target has in that view.
    versions: Versions<Option<Blocks>>,
}

impl Patch {
    pub fn chunk(&self) -> u64 {
        self.chunk
    }

    /// An upper bound for the size of its encoding. A chunk that differs in every snapshot takes over 8 MiB.
    pub fn bytes(&self) -> usize {
        let data: usize = self.contents().map(|blocks| blocks.data.len()).sum();
        64 + data + 9 * self.views.len() + VERSION_BYTES * self.versions.len()
    }

    pub fn is_damaged(&self) -> bool {
        self.contents().any(|blocks| !blocks.damaged().is_empty())
    }

    fn contents(&self) -> impl Iterator<Item = &Blocks> {
        self.versions.iter().filter_map(|(_, content)| content.as_ref())
    }
}

/// A version as this copy stores it.
struct Stored {
    /// The position of the layer that holds it, or `None` for the image.
    layer: Option<usize>,
    blocks: Blocks,
}

/// The changes that an import makes. The keys are the positions of layers.
#[derive(Default)]
struct Changes {
    regions: BTreeSet<u64>,
    saves: BTreeMap<usize, Vec<(u64, Blocks)>>,
    image: Vec<(u64, Blocks)>,
    removals: BTreeMap<usize, Vec<u64>>,
}

/// Adds the regions that `next` finds. It returns the first one from its argument on.
fn add_regions(regions: &mut FixedBitSet, next: impl Fn(u64) -> Result<Option<u64>>) -> Result<()> {
    let mut from = 0;
    while let Some(region) = next(from)?.filter(|region| *region < regions.len() as u64) {
        regions.insert(region as usize);
        from = region + 1;
    }
    Ok(())
}

impl<D: Disk> Store<D> {
    /// Newest first.
    pub(super) fn views(&self) -> Vec<u64> {
        [IMAGE].into_iter().chain(self.metadata.snapshots().rev().map(|(_, layer)| layer.snapshot.id)).collect()
    }

    /// Lists each view that has its own content on disk, even if that equals the next newer view's.
    fn stored(&self, chunk: u64, image: Blocks) -> Result<Versions<Stored>> {
        let mut versions = vec![(IMAGE, Stored { layer: None, blocks: image })];
        let mut found = None;
        for (position, layer) in self.metadata.layers.iter().enumerate().rev() {
            if let Some(blocks) = self.layer(position).read(chunk)? {
                found = Some(Stored { layer: Some(position), blocks });
            }
            if !layer.is_deleted {
                versions.extend(found.take().map(|stored| (layer.snapshot.id, stored)));
            }
        }
        Ok(versions)
    }

    fn versions(&self, chunk: u64, image: Blocks) -> Result<Versions<Blocks>> {
        let mut versions: Versions<Blocks> =
            self.stored(chunk, image)?.into_iter().map(|(view, own)| (view, own.blocks)).collect();
        versions.dedup_by(|older, newer| older.1 == newer.1);
        Ok(versions)
    }

    fn check_region(&self, region: u64) -> Result<()> {
        if region < self.regions() { Ok(()) } else { Err(Error::Invalid(format!("region {region} does not exist"))) }
    }

    fn check_patch(&self, patch: &Patch) -> Result<()> {
        let Patch { chunk, versions, .. } = patch;
        self.check_region(chunk / self.layout().region_chunks())?;
        let is_whole = |blocks: &Blocks| {
            let length = blocks.data.len() as u64;
            length == blocks.sums.len() as u64 * BLOCK && (length == 0 || length == self.layout().chunk)
        };
        let is_ordered = versions.is_sorted_by(|newer, older| newer.0 > older.0);
        if is_ordered && versions.first().is_some_and(|(view, _)| *view == IMAGE) && patch.contents().all(is_whole) {
            return Ok(());
        }
        Err(Error::Invalid(format!("the patch for chunk {chunk} is malformed")))
    }

    pub(super) fn find_used_regions(&self) -> Result<FixedBitSet> {
        let size = self.layout().region;
        let mut used = self.find_saved_regions(0)?;
        add_regions(&mut used, |from| Ok(self.image.next_data(from * size)?.map(|offset| offset / size)))?;
        Ok(used)
    }

    /// The regions in which the layers from `first` on may have saved chunks.
    pub(super) fn find_saved_regions(&self, first: usize) -> Result<FixedBitSet> {
        let mut saved = FixedBitSet::with_capacity(self.regions() as usize);
        for position in first..self.metadata.layers.len() {
            add_regions(&mut saved, |from| self.layer(position).next_region(from))?;
        }
        Ok(saved)
    }

    pub(super) fn summarise(&self, region: u64) -> Result<Summary> {
        self.check_region(region)?;
        let mut chunks = BTreeMap::new();
        self.image.visit_region(region, |chunk, image| {
            let digests: Versions<Digest> =
                self.versions(chunk, image)?.iter().map(|(view, blocks)| (*view, Digest::of(blocks))).collect();
            if digests != [(IMAGE, Digest::Zeros)] {
                chunks.insert(chunk, digests);
            }
            Ok(())
        })?;
        Ok(Summary { region, chunks })
    }

    /// An old summary is enough. A snapshot never changes, and repeating writes on their own result changes nothing.
    pub(super) fn export_chunk(&self, chunk: u64, theirs: Option<&Summary>) -> Result<Patch> {
        let region = chunk / self.layout().region_chunks();
        self.check_region(region)?;
        let theirs = theirs.filter(|summary| summary.region == region);
        let omit_known = |(view, blocks): (u64, Blocks)| {
            let is_known = theirs.is_some_and(|summary| summary.digest(chunk, view).matches(Digest::of(&blocks)));
            (view, (!is_known).then_some(blocks))
        };
        let versions = self.versions(chunk, self.image.chunk(chunk)?)?.into_iter().map(omit_known).collect();
        Ok(Patch { chunk, views: self.views(), versions })
    }

    /// The order of the steps keeps a snapshot that was already right intact at every point.
    pub(super) fn import_chunks(&mut self, patches: &[Patch]) -> Result<()> {
        let mut changes = Changes::default();
        patches.iter().try_for_each(|patch| self.plan_import(patch, &mut changes))?;
        for region in changes.regions {
            self.bitmap.unsettle(&self.image.disk, region..region + 1, self.bug)?;
        }
        changes.saves.iter().try_for_each(|(position, chunks)| self.layer(*position).write_ordered(chunks))?;
        changes.image.iter().try_for_each(|(chunk, blocks)| self.image.write_chunk(*chunk, blocks))?;
        if !changes.removals.is_empty() {
            self.disk().sync(File::Image)?;
        }
        changes.removals.iter().rev().try_for_each(|(position, chunks)| self.layer(*position).remove(chunks))
    }

    fn plan_import(&self, patch: &Patch, changes: &mut Changes) -> Result<()> {
        self.check_patch(patch)?;
        let chunk = patch.chunk;
        if patch.views != self.views() {
            return Err(Error::Invalid(format!("the patch for chunk {chunk} comes from a copy with other snapshots")));
        }
        let stored = self.stored(chunk, self.image.chunk(chunk)?)?;
        let own = |view: u64| &version(&stored, view).unwrap_or(&stored[0].1).blocks;
        let resolve = |(view, content): &(u64, Option<Blocks>)| {
            let mut blocks = content.as_ref().unwrap_or_else(|| own(*view)).clone();
            blocks.repair_from(own(*view), true);
            (*view, blocks)
        };
        let wanted: Versions<Blocks> = patch.versions.iter().map(resolve).collect();

        let mut newer = &wanted[0].1;
        let mut is_changed = newer != own(IMAGE);
        if is_changed {
            changes.image.push((chunk, newer.clone()));
        }
        let mut newer_position = self.metadata.layers.len();
        for (position, layer) in self.metadata.snapshots().rev() {
            let view = layer.snapshot.id;
            let blocks = version(&wanted, view).unwrap_or(newer);
            let saved = stored.iter().find(|(id, _)| *id == view).map(|(_, saved)| &saved.blocks);
            if saved.unwrap_or(newer) != blocks {
                is_changed = true;
                if blocks != newer {
                    changes.saves.entry(position).or_default().push((chunk, blocks.clone()));
                } else {
                    for position in position..newer_position {
                        if self.layer(position).contains(chunk)? {
                            changes.removals.entry(position).or_default().push(chunk);
                        }
                    }
                }
            }
            (newer, newer_position) = (blocks, position);
        }
        if is_changed {
            changes.regions.insert(chunk / self.layout().region_chunks());
        }
        Ok(())
    }

    pub(super) fn find_damage(&self, region: u64) -> Result<Vec<(u64, u64)>> {
        self.check_region(region)?;
        let mut found = Vec::new();
        self.image.visit_region(region, |chunk, image| {
            let count: usize = self.stored(chunk, image)?.iter().map(|(_, stored)| stored.blocks.damaged().len()).sum();
            if count > 0 {
                found.push((chunk, count as u64));
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// It leaves the region settled. Otherwise a crash would hide the region's other damage.
    pub(super) fn heal_chunk(&mut self, patch: &Patch) -> Result<Healed> {
        self.check_patch(patch)?;
        let (chunk, mut healed) = (patch.chunk, Healed::default());
        for (view, Stored { layer, mut blocks }) in self.stored(chunk, self.image.chunk(chunk)?)? {
            let needs_proof = view == IMAGE || !patch.views.contains(&view);
            let theirs = version(&patch.versions, view).and_then(Option::as_ref);
            let repaired = theirs.map(|theirs| blocks.repair_from(theirs, needs_proof)).unwrap_or_default();
            healed.repaired += repaired.len() as u64;
            healed.damaged += blocks.damaged().len() as u64;
            match layer {
                _ if repaired.is_empty() => {}
                Some(position) => self.layer(position).write_ordered(&[(chunk, blocks)])?,
                None => {
                    for index in repaired {
                        self.image.repair(chunk * self.layout().chunk + index as u64 * BLOCK, blocks.block(index))?;
                    }
                    self.disk().sync(File::Image)?;
                    self.disk().sync(File::Checksums)?;
                }
            }
        }
        Ok(healed)
    }
}
