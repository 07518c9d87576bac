//! Decides which volumes of a drill's copy are block volumes, and when a drill takes too much disk space.

use std::collections::BTreeMap;

use super::View;
use crate::base::ids::PeerId;
use crate::brain::{rules, volumes};
use crate::model::copy_records::{ConversionPhase, Layout};
use crate::model::format::amount;
use crate::model::namespace::qualify;
use crate::model::resources::DISK_BYTES;
use crate::model::volume::Named;

/// How the copy of a drill stores the data of its original's block volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DrillStorage {
    /// The sizes of the copy's block volumes in bytes, by their names in its spec.
    pub sizes: BTreeMap<Named, u64>,
    /// The names of those volumes.
    pub blocks: Vec<String>,
    /// By original, its size in bytes and the reason why its copy stays a plain volume.
    pub plain: BTreeMap<String, (u64, String)>,
}

/// A volume of a copy whose original is a block volume.
struct Candidate<'a> {
    original: &'a str,
    name: &'a str,
    machine: PeerId,
    layout: Layout,
}

impl View<'_> {
    /// Chooses the block volumes of the app `copy`. `pairs` has the name of each original and that of its existing copy.
    ///
    /// A block volume reserves its size. It must leave enough for its original to double, which is how a mirror grows.
    pub fn drill_storage(&self, copy: &str, pairs: &[(String, String)]) -> DrillStorage {
        let mut storage = DrillStorage::default();
        let mut reserved: BTreeMap<PeerId, u64> = BTreeMap::new();

        // The volumes of all replicas share one declaration, and so have the same kind and size.
        for (named, candidates) in self.block_candidates(copy, pairs) {
            let size = candidates.iter().map(|candidate| candidate.layout.size).max().unwrap_or(0);
            let mut with_these = reserved.clone();
            for candidate in &candidates {
                let bytes = with_these.entry(candidate.machine).or_default();
                *bytes = bytes.saturating_add(size);
            }

            match candidates.iter().find_map(|candidate| self.block_refusal(candidate, &with_these)) {
                Some(reason) => {
                    let plain = |candidate: &Candidate<'_>| {
                        (candidate.original.to_string(), (candidate.layout.size, reason.clone()))
                    };
                    storage.plain.extend(candidates.iter().map(plain));
                }
                None => {
                    reserved = with_these;
                    storage.sizes.insert(named, size);
                    storage.blocks.extend(candidates.iter().map(|candidate| candidate.name.to_string()));
                }
            }
        }
        storage
    }

    /// The copies of block volumes, by their names in the spec of `copy`.
    fn block_candidates<'a>(&self, copy: &str, pairs: &'a [(String, String)]) -> BTreeMap<Named, Vec<Candidate<'a>>> {
        let state = self.brain.state();
        let mut candidates: BTreeMap<Named, Vec<Candidate<'a>>> = BTreeMap::new();
        let Some((app, document)) = self.living_of(Some(copy)).next() else { return candidates };

        for (original, name) in pairs {
            let stored = qualify(self.namespace, name);
            let Some(layout) = self.layout_after_restore(original) else { continue };
            let Some((machine, _)) = volumes::holder(&self.brain.env, &stored) else { continue };
            let named = document.spec.services.iter().find_map(|(service, spec)| {
                let mut names = spec.container.mounts.volumes.iter().filter_map(|mount| mount.name.as_ref());
                names.find(|named| state.is_named((app, service, spec), named, &stored))
            });
            if let Some(named) = named {
                candidates.entry(named.clone()).or_default().push(Candidate { original, name, machine, layout });
            }
        }
        candidates
    }

    /// The layout that a restore of a volume would have to fit in. `None` for a plain volume.
    fn layout_after_restore(&self, name: &str) -> Option<Layout> {
        let stored = qualify(self.namespace, name);
        if let Some((_, block)) = volumes::block_named(&self.brain.env, &stored) {
            return Some(block.layout().clone());
        }

        // Without a size, a new block volume gets one that suits its data.
        let declared = self.brain.state().declared_volume(&stored)?;
        (declared.options.copies > 0 && declared.size > 0).then(|| Layout::first(&declared.options, declared.size))
    }

    /// Why a copy cannot be a block volume, if the drill then reserves these bytes on each machine.
    fn block_refusal(&self, candidate: &Candidate<'_>, reserved: &BTreeMap<PeerId, u64>) -> Option<String> {
        let index = self.brain.index();
        let peer = &candidate.machine;
        let name = self.name_of(peer);
        if let Some(reason) = self.brain.state().lacks_copy_support(peer) {
            return Some(format!("{name} cannot store a block volume, because {reason}"));
        }

        let free = index.machines.get(peer).map_or(0, |machine| machine.capacity.free(index.used(peer), DISK_BYTES));
        let needed = reserved.get(peer).copied().unwrap_or(0).saturating_add(candidate.layout.size);
        if needed > free {
            return Some(format!("its size would leave {name} too little unreserved disk space"));
        }

        let charged = reserved.values().copied().fold(candidate.layout.bytes(), u64::saturating_add);
        let hold = rules::volume_hold(&self.brain.env, self.namespace, charged, 0);
        hold.map(|_| "its size would leave too little of the namespace's disk quota".into())
    }

    /// Whether a volume has become a block volume, and is mounted.
    ///
    /// # Errors
    ///
    /// Gives the reason why its conversion has failed.
    pub fn is_mounted_block(&self, name: &str) -> Result<bool, String> {
        let env = &self.brain.env;
        let stored = qualify(self.namespace, name);
        if let Some((_, block)) = volumes::block_named(env, &stored) {
            return Ok(block.is_serving());
        }

        match volumes::conversion_of(env, &stored).map(|conversion| &conversion.phase) {
            Some(ConversionPhase::Failed { reason, .. }) => Err(reason.clone()),
            _ => Ok(false),
        }
    }

    /// Says that the drills of the view's namespace need more than its disk limit leaves them. `None` if they do not.
    pub fn drill_disk_excess(&self) -> Option<String> {
        let limit = self.brain.index().disk_limit(self.namespace)?;
        let of_drills = rules::drill_disk_used(&self.brain.env, self.namespace);
        if of_drills <= self.disk_room()? {
            return None;
        }

        let [limit, of_drills] = [limit, of_drills].map(|bytes| amount(DISK_BYTES, bytes));
        Some(format!("its {of_drills} no longer fit under the disk limit of {limit} of namespace {}", self.namespace))
    }
}
