//! A task with a volume runs only on the machine that has the volume, even if that machine is dead. Another machine may
//! start with an empty volume only if it could not know of the existing one yet, or knows that it was released.

use std::collections::BTreeMap;

use rialto_protocol::base::codec;
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::ledger::record::{Kind, Record};
use rialto_protocol::ledger::store_op::StoreOp;
use rialto_protocol::model::volume::Released;
use rialto_protocol::model::{TaskSpec, Volume};

use crate::disk::Disk;

/// A volume record that arrived less than this many ms before a container was created may have come too late for it.
const KNOWN_MS: u64 = 3_000;

/// The simulated time, in ms, at which each machine first stored each of the other machines' volumes.
#[derive(Debug, Default)]
pub struct Volumes {
    heard: BTreeMap<usize, BTreeMap<(PeerId, VolumeId), u64>>,
}

impl Volumes {
    /// Tracks the records of other owners that a machine stores.
    pub fn heard(&mut self, now_ms: u64, machine: usize, ops: &[StoreOp]) {
        for op in ops {
            if let StoreOp::Put(stored) = op
                && let Some(volume) = read::<Volume>(&stored.record, Kind::VOLUME)
            {
                let heard = self.heard.entry(machine).or_default();
                heard.entry((stored.record.owner, volume.id)).or_insert(now_ms);
            }
        }
    }

    /// Records that a machine lost its stored records.
    pub fn forgot(&mut self, machine: usize) {
        self.heard.remove(&machine);
    }

    /// Checks a new container against the volume records on its machine's disk.
    pub fn made(&self, now_ms: u64, machine: usize, me: PeerId, disk: &Disk, spec: &TaskSpec) -> Result<(), String> {
        if spec.volumes.is_empty() {
            return Ok(());
        }
        let records = || disk.records.values().map(|stored| &stored.record);
        let released: Vec<VolumeId> =
            records().filter_map(|record| read::<Released>(record, Kind::RELEASE)).map(|one| one.id).collect();
        let has_departed =
            |peer: &PeerId| records().any(|record| record.key.kind == Kind::DEPARTURE && *record.key.id == peer.hex());
        // The register decides where a block volume is, and the module `copies` checks that.
        let is_block =
            |id: &VolumeId| records().any(|record| record.key.kind == Kind::COPY && *record.key.id == id.hex());
        let known = |owner: &PeerId, id: &VolumeId| {
            let heard = self.heard.get(&machine).and_then(|heard| heard.get(&(*owner, *id)));
            *owner == me || heard.is_some_and(|heard_ms| heard_ms + KNOWN_MS <= now_ms)
        };
        for (name, _) in spec.volumes.iter().filter(|(_, id)| !is_block(id)) {
            let volumes = records().filter_map(|record| Some((record.owner, read::<Volume>(record, Kind::VOLUME)?)));
            let counts = |(owner, volume): &(PeerId, Volume)| {
                let given_up = volume.given_up || released.contains(&volume.id);
                volume.name == *name
                    && !given_up
                    && known(owner, &volume.id)
                    && !has_departed(owner)
                    && !is_block(&volume.id)
            };
            let holder = volumes.filter(counts).min_by_key(|(owner, volume)| (volume.made_at, *owner, volume.id));
            if let Some((owner, _)) = holder
                && owner != me
            {
                return Err(format!("m{machine} runs {}, whose volume {name} is on {owner}", spec.task));
            }
        }
        Ok(())
    }
}

fn read<T: serde::de::DeserializeOwned>(record: &Record, kind: Kind) -> Option<T> {
    let value = record.value.as_ref().filter(|_| record.key.kind == kind)?;
    codec::decode(value).ok()
}
