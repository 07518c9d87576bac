//! Brings this machine's records in line with the volumes on its disks.
//!
//! A volume without its data gets a `missing volume` record, which keeps its tasks waiting. Data without a volume gets
//! a `volume` record, and competes for its name like a volume from the other side of a partition.

use std::collections::BTreeSet;

use super::ResourceState;
use crate::base::codec::encode;
use crate::base::ids::VolumeId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::Volume;
use crate::model::namespace::unqualify;
use crate::model::volume_scan::{UNFETCHED_OUTPUTS, VolumeScan, anonymous_id};

impl ResourceState {
    /// Handles the driver's scan of the disks.
    pub(in crate::brain) fn volumes_scanned(&mut self, env: &mut Env, scan: VolumeScan) {
        scan.forgotten.iter().for_each(|volume| record_found(env, volume));
        record_missing(env, &scan.missing);
        record_anonymous(env, &scan);
        volumes::record_stray_copies(env, &scan.stray_copies);
        self.unknown_volumes = scan.unknown;
    }

    /// Records the volumes that came with a disk, each once its namespace exists. A machine that is alone and has no
    /// app waits, because it could not join another cluster once it has volumes.
    pub(in crate::brain) fn record_unknown_volumes(&mut self, env: &mut Env) {
        if self.unknown_volumes.is_empty() || !env.has_other_members() && env.state.documents().is_empty() {
            return;
        }
        self.unknown_volumes.retain(|(id, name)| {
            if env.state.index().namespaces.get(unqualify(name).0).is_none() {
                return true;
            }
            // Its age is unknown, so it must not take the name from any volume.
            let after_holder = volumes::holder(env, name).map_or(0, |(_, held)| held.made_at + 1);
            let made_at = env.cx.now().wall.max(after_holder);
            record_found(env, &Volume { id: *id, name: name.clone(), made_at, given_up: false });
            false
        });
    }
}

/// Records a volume that is on the disk, unless it has just been removed or a move or the copies are responsible for it.
fn record_found(env: &mut Env, volume: &Volume) {
    let (me, index) = (env.cx.me(), &env.state.index().volumes);
    let key = RecordKey { kind: Kind::VOLUME, id: volume.id.hex().into() };
    // The record of a removal counts too.
    let is_accounted_for = env.state.ledger().get(&me, &key).is_some()
        || env.cx.writer().is_writing(&key)
        || index.moves.of_source(me).any(|(_, record)| record.phase.has_moved() && record.has(&volume.id))
        || index.moves.arrivals(&me).any(|(_, arrival)| arrival.copies.contains(&volume.id))
        || index.copies.get(&volume.id).is_some()
        || index.copies.conversions(me).any(|(_, conversion)| conversion.to == volume.id);
    if is_accounted_for || volume.fault().is_some() || volumes::volume_room(env, unqualify(&volume.name).0) == 0 {
        return;
    }
    volumes::write_volume(env, volume);
    let machine = env.state.machine_name(&me);
    volumes::note_volume(env, &volume.name, &format!("was found on the disk of {machine}, and is recorded again"));
}

fn record_missing(env: &mut Env, missing: &BTreeSet<VolumeId>) {
    let (me, index) = (env.cx.me(), &env.state.index().volumes);
    // The copy of a block volume reports its own files.
    let has_changed = |volume: &&Volume| {
        index.copies.get(&volume.id).is_none() && missing.contains(&volume.id) != index.missing.has(&me, &volume.id)
    };
    for volume in index.of(&me).filter(has_changed).cloned().collect::<Vec<_>>() {
        let is_missing = missing.contains(&volume.id);
        volumes::set_missing(env, &volume.id, is_missing);
        let (state, machine) = (if is_missing { "is missing" } else { "is back" }, env.state.machine_name(&me));
        volumes::note_volume(env, &volume.name, &format!("{state} on {machine}"));
    }
}

/// Records the replicas whose anonymous volumes are here. A global task never moves, so it needs no record.
fn record_anonymous(env: &mut Env, scan: &VolumeScan) {
    let me = env.cx.me();
    let mut gone: BTreeSet<VolumeId> = env.state.index().volumes.anonymous.of(me).collect();
    let of_tasks = scan.anonymous.iter().filter(|task| !task.slot.is_empty()).map(anonymous_id);
    for id in of_tasks.chain(scan.has_unfetched_outputs.then_some(UNFETCHED_OUTPUTS)) {
        if !gone.remove(&id) {
            env.write_and_apply(Kind::ANONYMOUS_VOLUME, &id.hex(), Some(encode(&())), Urgency::Now);
        }
    }
    for id in gone {
        env.write_and_apply(Kind::ANONYMOUS_VOLUME, &id.hex(), None, Urgency::Ordinary);
    }
}
