//! Named volumes: tracks which machine holds each, and keeps the tasks that use it on that machine.
//!
//! A machine creates a volume together with the claim of the first task that uses it. Both records travel together and
//! are durable before the task starts. A machine that is down still holds its volumes. If a name was created twice
//! during a partition, immutable facts decide the winner, and no data is deleted.
//!
//! - `blocks`: the records of block volumes, and what they mean for tasks.
//! - `conversions`: when a volume changes between plain and block, and which tasks stop for that.
//! - `ties`: the tasks and volumes that must share a machine.
//! - `transit`: the records of moves, and what they mean for tasks.
//! - `presence`: missing volumes, and the machines that keep anonymous ones.
//! - `stray_copies`: the copies of block volumes that came with a disk.
//! - `local_data`: the anonymous volumes and host paths that make a replica prefer a machine.
//! - `snapshots`: the records of snapshots, and what a move or a removal does to them.
//! - `renaming`: the volumes that are named after their machine.

mod blocks;
mod conversions;
mod local_data;
mod presence;
mod renaming;
mod snapshots;
mod stray_copies;
mod ties;
mod transit;

use std::collections::BTreeMap;

use crate::base::codec::encode;
use crate::base::ids::{AppId, PeerId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::model::app::NAMESPACE;
use crate::model::copy_records::Layout;
use crate::model::namespace::unqualify;
use crate::model::resources::DISK_BYTES;
use crate::model::volume::Named;
use crate::model::{Claim, Resources, ServiceSpec, Volume, pool};
use crate::wire::market::DeclineReason;
pub(crate) use blocks::{block_named, declared_blocks, survivor_of};
pub(super) use blocks::{is_fenced, is_mounted_here, new_blocks, own_copy, write_copy};
pub(crate) use conversions::conversion_of;
pub(super) use conversions::{can_convert, interrupted_revisions, is_conversion_due, is_converting, mounting_ties};
pub(crate) use local_data::{last_started, local_data_holders, local_data_on};
pub(super) use local_data::{marks_host_data, note_left_data};
pub(crate) use presence::{anonymous_holders, is_missing};
pub(super) use presence::{set_missing, unavailable};
pub(super) use renaming::follow_machine_name;
pub(super) use snapshots::{forget_snapshots, publish_snapshots, snapshots_in_the_way};
pub(super) use stray_copies::record_stray_copies;
pub(crate) use stray_copies::stray_copy_advice;
pub(super) use ties::tied_in_app;
pub(crate) use ties::{Ties, family, is_bound, tasks_tied_to, ties_of};
pub(crate) use transit::transit_of;
pub(super) use transit::{
    expected_bytes, expected_on, freeze, is_stopping_for, move_of, own_move, set_phase, write_move,
};

/// Maximum number of volumes per namespace and machine. Every peer holds a record of each.
pub(super) const VOLUMES_MAX: usize = 4_096;

/// Describes a namespace's limit on volumes.
pub(in crate::brain) fn volume_limit(namespace: &str) -> String {
    match namespace {
        NAMESPACE => format!("{VOLUMES_MAX} volumes on one machine"),
        _ => "the namespace's share of one machine's volumes".into(),
    }
}

/// The number of volumes that a namespace may still create on this machine.
pub(super) fn volume_room(env: &Env, namespace: &str) -> usize {
    let me = env.cx.me();
    let usage = env.state.index().volumes.of(&me).map(|volume| (unqualify(&volume.name).0, 1));
    pool::room(namespace, VOLUMES_MAX, usage)
}

/// Emits the event that the volume with this stored name `happened`.
pub(super) fn note_volume(env: &mut Env, stored: &str, happened: &str) {
    let (namespace, name) = unqualify(stored);
    env.note_here_in(namespace, "volume", name, format!("volume {name} {happened}"));
}

/// The volume with this stored name, and the machine that holds it.
pub(crate) fn holder<'a>(env: &'a Env, name: &str) -> Option<(PeerId, &'a Volume)> {
    if env.cx.has(InjectedBug::ForgetVolumes) {
        return None;
    }
    env.state.index().volumes.holder(name, |peer| env.state.index().departed.contains_key(peer))
}

/// Whether a volume is the current one for its name. Otherwise it has been released.
pub(crate) fn volume_counts(env: &Env, owner: &PeerId, volume: &Volume) -> bool {
    holder(env, &volume.name).is_some_and(|(holder, held)| (holder, held.id) == (*owner, volume.id))
}

/// Why a machine cannot run tasks with these volumes, or `None` if it can. Each item is a name and whether the
/// volume must already exist.
pub(super) fn astray(env: &Env, peer: &PeerId, volumes: impl Iterator<Item = (String, bool)>) -> Option<DeclineReason> {
    for (name, is_external) in volumes {
        let on = match holder(env, &name) {
            _ if env.state.is_awaited(&name) => None,
            _ if transit_of(env, &name).is_some() => {
                transit_of(env, &name).map(|transit| env.state.machine_name(&transit.to))
            }
            Some((holder, _)) if holder != *peer => Some(env.state.machine_name(&holder)),
            None if is_external => None,
            _ => continue,
        };
        return Some(DeclineReason::Volume { volume: unqualify(&name).1.into(), on });
    }
    None
}

/// Whether a claim runs on a machine that does not hold its service's volumes.
pub(super) fn is_away_from_volumes(env: &Env, owner: &PeerId, claim: &Claim) -> bool {
    let document = env.state.documents().get(&claim.task.app);
    let service = document.and_then(|document| document.spec.services.get(&claim.task.service));
    let current = |service: &&ServiceSpec| service.revision() == claim.revision;
    let service = service.filter(|service| service.container.mounts.has_named()).filter(current);
    service.is_some_and(|service| {
        let mounts = &service.container.mounts;
        let mut names = mounts.names(&claim.task.app).chain(mounts.replica_names(&claim.task, None));
        names.any(|(name, _)| holder(env, &name).is_some_and(|(holder, _)| holder != *owner))
    })
}

/// This machine's volumes with these stored names, created if necessary. `None` if one cannot be created.
pub(super) fn own_volumes(env: &mut Env, names: Vec<(String, bool)>) -> Option<BTreeMap<String, VolumeId>> {
    let me = env.cx.me();
    let mut volumes = BTreeMap::new();
    for (name, _) in names {
        let id = match env.state.index().volumes.holder(&name, |peer| *peer != me) {
            Some((_, held)) => held.id,
            None => make_volume(env, &name)?.id,
        };
        volumes.insert(name, id);
    }
    Some(volumes)
}

/// Creates a volume on this machine. Returns `None` if the machine is at its limit.
pub(super) fn make_volume(env: &mut Env, name: &str) -> Option<Volume> {
    if volume_room(env, unqualify(name).0) == 0 {
        return None;
    }
    let volume =
        Volume { id: VolumeId(env.cx.draw16()), name: name.into(), made_at: env.cx.now().wall, given_up: false };
    write_volume(env, &volume);
    note_volume(env, name, &format!("was created{}", env.cx.by_user()));
    Some(volume)
}

pub(super) fn write_volume(env: &mut Env, volume: &Volume) {
    let value = encode(volume);
    env.write_and_apply(Kind::VOLUME, &volume.id.hex(), Some(value), Urgency::Now);
}

/// The disk space that the volumes among `sizes` reserve once they are created.
pub(super) fn new_volume_bytes(env: &Env, sizes: &BTreeMap<String, u64>) -> u64 {
    sizes.iter().filter(|(name, _)| holder(env, name).is_none()).map(|(_, size)| size).sum()
}

/// The disk space for the volumes that a service's next task creates: once for all tasks, and for each new replica.
pub(super) fn bytes_to_create(app: &AppId, service: &ServiceSpec, is_new: impl Fn(&str) -> bool) -> (u64, u64) {
    let (mut shared, mut each) = (0, 0);
    let blocks = declared_blocks(service).map(|(name, options, size)| (name, Layout::first(options, size).size));
    let sizes: BTreeMap<&Named, u64> = service.container.mounts.sized().chain(blocks).collect();
    for (name, size) in sizes.into_iter().filter(|(name, _)| is_new(&name.stored(app))) {
        *(if name.is_template() { &mut each } else { &mut shared }) += size;
    }
    (shared, each)
}

/// The resources that a machine needs for a service's task, including the volumes that the task may create.
pub(super) fn need_with_volumes(env: &Env, app: &AppId, service: &ServiceSpec) -> Resources {
    let (shared, each) = bytes_to_create(app, service, |name| holder(env, name).is_none());
    let mut need = service.need();
    if shared + each > 0 {
        need.set(DISK_BYTES, need.get(DISK_BYTES).saturating_add(shared + each));
    }
    need
}
