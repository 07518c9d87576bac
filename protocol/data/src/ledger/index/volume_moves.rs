//! The index of the `volume move` and `arrival` records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::{MoveId, PeerId};
use crate::model::volume_move::{Arrival, VolumeMove};

/// A move's source and ID.
pub type MoveKey = (PeerId, MoveId);

/// All moves in the ledger, and their targets' answers.
#[derive(Clone, Debug, Default)]
pub struct VolumeMoves {
    moves: BTreeMap<MoveKey, Arc<VolumeMove>>,
    /// The moves of each volume, by its stored name.
    names: BTreeMap<String, BTreeSet<MoveKey>>,
    /// By target and ID.
    arrivals: BTreeMap<(PeerId, MoveId), Arrival>,
}

fn keys_of(owner: &PeerId) -> std::ops::RangeInclusive<(PeerId, MoveId)> {
    (*owner, MoveId([0; 16]))..=(*owner, MoveId([0xff; 16]))
}

impl VolumeMoves {
    /// Indexes a `volume move` record, or removes it if `record` is `None`.
    pub fn set_move(&mut self, key: MoveKey, record: Option<Arc<VolumeMove>>) {
        for volume in self.moves.remove(&key).iter().flat_map(|old| &old.volumes) {
            if self.names.get_mut(&volume.name).is_some_and(|keys| keys.remove(&key) && keys.is_empty()) {
                self.names.remove(&volume.name);
            }
        }
        if let Some(record) = record {
            for volume in &record.volumes {
                self.names.entry(volume.name.clone()).or_default().insert(key);
            }
            self.moves.insert(key, record);
        }
    }

    /// Indexes an `arrival` record, or removes it if `arrival` is `None`.
    pub fn set_arrival(&mut self, target: PeerId, id: MoveId, arrival: Option<Arrival>) {
        match arrival {
            Some(arrival) => self.arrivals.insert((target, id), arrival),
            None => self.arrivals.remove(&(target, id)),
        };
    }

    pub fn get(&self, key: &MoveKey) -> Option<&Arc<VolumeMove>> {
        self.moves.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&MoveKey, &Arc<VolumeMove>)> {
        self.moves.iter()
    }

    /// The moves from one machine.
    pub fn of_source(&self, source: PeerId) -> impl Iterator<Item = (MoveId, &Arc<VolumeMove>)> {
        self.moves.range(keys_of(&source)).map(|((_, id), record)| (*id, record))
    }

    /// The moves that include a volume with this stored name.
    pub fn of_name(&self, name: &str) -> impl Iterator<Item = (&MoveKey, &Arc<VolumeMove>)> {
        self.names.get(name).into_iter().flatten().filter_map(|key| self.moves.get_key_value(key))
    }

    /// The target's answer to a move.
    pub fn answer(&self, key: &MoveKey) -> Option<&Arrival> {
        self.arrivals.get(&(self.moves.get(key)?.to, key.1)).filter(|arrival| arrival.from == key.0)
    }

    /// The answers of one machine.
    pub fn arrivals(&self, target: &PeerId) -> impl Iterator<Item = (MoveId, &Arrival)> + use<'_> {
        self.arrivals.range(keys_of(target)).map(|((_, id), arrival)| (*id, arrival))
    }
}
