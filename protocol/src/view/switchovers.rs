//! The switchovers of mirrors that a drain causes, and those that `rialto rebalance` proposes.

use std::collections::{BTreeMap, BTreeSet};

use super::View;
use crate::api::MoveRow;
use crate::base::ids::{PeerId, VolumeId};
use crate::brain::rules::{CopyGroup, SwitchDelay};
use crate::brain::{copies, volumes};
use crate::model::namespace::unqualify;

/// The maximum number of switchovers that one rebalancing starts.
const MOVES_MAX: usize = 32;

/// A switchover that spreads the primaries more evenly.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PrimaryMove {
    pub namespace: String,
    pub name: String,
    pub id: VolumeId,
    pub to: PeerId,
    pub row: MoveRow,
}

/// What a drain does to a mirror whose primary is on the machine.
pub(super) struct DrainSwitch {
    /// The first of the volumes that switch over together.
    pub volume: String,
    pub delay: Option<SwitchDelay>,
}

impl View<'_> {
    /// The switchover that a drain of `peer` causes for the volume with this stored name.
    pub(super) fn drain_switch(&self, name: &str, peer: &PeerId) -> Option<DrainSwitch> {
        let env = &self.brain.env;
        let (_, block) = volumes::block_named(env, name).filter(|(_, block)| block.primary() == *peer)?;
        let ties = volumes::ties_of(env, name);
        let group = CopyGroup::of(env, &ties);
        let (namespace, first) = unqualify(&group.blocks().first()?.0.name);
        let volume = self.titled(namespace, first.to_string());
        let has_begun = block.copy(peer).is_some_and(|record| record.switches_to.is_some());
        let delay = if has_begun { None } else { group.switch_delay(peer) };
        group.can_switch(block).then_some(DrainSwitch { volume, delay })
    }

    /// The switchovers after which no machine has two primaries more than another that could take one of them. Volumes
    /// that share tasks count as one.
    pub fn primary_moves(&self) -> Vec<PrimaryMove> {
        let (env, index) = (&self.brain.env, &self.brain.index().volumes);
        let mut seen = BTreeSet::new();
        let mut groups = Vec::new();
        let mut counts: BTreeMap<PeerId, i64> = BTreeMap::new();
        for (id, block) in index.copies.iter().filter(|(_, block)| !block.is_removed()) {
            let Some((_, volume)) = index.of_block(id).filter(|(_, volume)| !seen.contains(&volume.name)) else {
                continue;
            };
            let ties = volumes::ties_of(env, &volume.name);
            seen.extend(ties.volumes.iter().cloned());
            if CopyGroup::of(env, &ties).runs_on(&block.primary()) {
                *counts.entry(block.primary()).or_default() += 1;
                groups.push((volume, block));
            }
        }
        let mut moves = Vec::new();
        for (volume, block) in groups {
            let from = block.primary();
            let count = |peer: &PeerId| counts.get(peer).copied().unwrap_or(0);
            let can_take = |peer: &PeerId| {
                count(peer) + 1 < count(&from) && copies::plan_promotion(env, &volume.name, Some(*peer), false).is_ok()
            };
            let to = block.copies().map(|(peer, _)| peer).filter(can_take).min_by_key(count);
            let Some(to) = to.filter(|_| moves.len() < MOVES_MAX) else { continue };
            let (namespace, name) = unqualify(&volume.name);
            let row = MoveRow {
                task: format!("volume {}", self.titled(namespace, name.to_string())),
                from: self.name_of(&from),
                to: self.name_of(&to),
                pays: 0,
            };
            *counts.entry(from).or_default() -= 1;
            *counts.entry(to).or_default() += 1;
            moves.push(PrimaryMove { namespace: namespace.into(), name: name.into(), id: volume.id, to, row });
        }
        moves
    }
}
