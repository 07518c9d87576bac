//! Reads and writes the records of block volumes, for the component `copies` and for those that place their tasks.

use super::{holder, is_conversion_due};
use crate::base::codec::encode;
use crate::base::ids::{PeerId, TaskId, VolumeId};
use crate::base::injected_bug::CopyBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::index::copies::BlockVolume;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::copy_records::{CopyRecord, Layout};
use crate::model::namespace::unqualify;
use crate::model::volume::Named;
use crate::model::{Claim, ServiceSpec, Volume, VolumeOptions};
use crate::wire::market::DeclineReason;

/// The current volume with this stored name and its copies, if it is a block volume.
pub(crate) fn block_named<'a>(env: &'a Env, name: &str) -> Option<(&'a Volume, &'a BlockVolume)> {
    let (_, volume) = holder(env, name)?;
    Some((volume, env.state.index().volumes.copies.get(&volume.id)?))
}

/// A live machine other than the primary whose copy of a block volume has every flushed write.
pub(crate) fn survivor_of(env: &Env, id: &VolumeId) -> Option<PeerId> {
    let block = env.state.index().volumes.copies.get(id)?;
    let mut others = block.copies().map(|(peer, _)| peer).filter(|peer| *peer != block.primary());
    others.find(|peer| block.is_usable(peer) && env.peers.members().state(peer) <= State::Suspect)
}

/// This machine's record of a block volume.
pub(in crate::brain) fn own_copy<'a>(env: &'a Env, id: &VolumeId) -> Option<&'a CopyRecord> {
    env.state.index().volumes.copies.get(id)?.record(&env.cx.me())
}

/// Writes this machine's record of a block volume, if it has changed.
pub(in crate::brain) fn write_copy(env: &mut Env, id: &VolumeId, record: &CopyRecord) {
    if own_copy(env, id) != Some(record) {
        env.write_and_apply(Kind::COPY, &id.hex(), Some(encode(record)), Urgency::Now);
    }
}

/// The block volumes that a service declares, each with its options and its size in bytes, which is 0 by default.
pub(crate) fn declared_blocks(service: &ServiceSpec) -> impl Iterator<Item = (&Named, &VolumeOptions, u64)> {
    let size_of = |name: &Named| service.container.mounts.sized().find(|(sized, _)| *sized == name);
    let blocks = service.volumes_with_options().filter(|(_, options)| options.copies > 0);
    blocks.map(move |(name, options)| (name, options, size_of(name).map_or(0, |(_, size)| size)))
}

/// The block volumes that a task on `machine` would create, each with its stored name and its first layout.
pub(in crate::brain) fn new_blocks(
    env: &Env,
    service: &ServiceSpec,
    task: &TaskId,
    machine: &str,
) -> Vec<(String, Layout)> {
    let all = declared_blocks(service)
        .map(|(name, options, size)| (name.filled(task, machine).stored(&task.app), Layout::first(options, size)));
    all.filter(|(name, _)| holder(env, name).is_none()).collect()
}

/// Why this machine starts no task with its volume of this stored name yet.
pub(super) fn not_ready(env: &Env, name: &str) -> Option<DeclineReason> {
    let block = block_named(env, name).map(|(_, block)| block).filter(|block| !block.is_serving());
    let state = match block.and_then(|block| block.copy(&env.cx.me())) {
        _ if is_conversion_due(env, name) => "is being converted",
        _ if block.is_none() || env.cx.has_copy_bug(CopyBug::StartUnmounted) => return None,
        Some(CopyRecord { switches_to: Some(_), .. }) => "is switching over to another machine",
        _ => "is not mounted",
    };
    let on = format!("{}, where it {state}", env.state.machine_name(&env.cx.me()));
    Some(DeclineReason::Volume { volume: unqualify(name).1.into(), on: Some(on) })
}

/// Whether a task may start on one of this machine's volumes. That is always so for a plain one.
pub(in crate::brain) fn is_mounted_here(env: &Env, id: &VolumeId) -> bool {
    let block = env.state.index().volumes.copies.get(id);
    block.is_none_or(|block| block.primary() == env.cx.me() && block.is_serving())
}

/// Whether a claim is on a former primary of one of its block volumes. Its task can no longer write there.
pub(in crate::brain) fn is_fenced(env: &Env, owner: &PeerId, claim: &Claim) -> bool {
    let task = &claim.task;
    let document = env.state.documents().get(&task.app).filter(|_| !env.state.index().volumes.copies.is_empty());
    let Some(document) = document else { return false };
    // An earlier revision may not mount the volume, and then keeps running.
    let is_current = document.revisions.get(&task.service) == Some(&claim.revision);
    let service = document.spec.services.get(&task.service);
    service.filter(|_| is_current || env.peers.members().state(owner) != State::Alive).is_some_and(|service| {
        let mounts = &service.container.mounts;
        let names = mounts.names(&task.app).chain(mounts.replica_names(task, None));
        let mut blocks = names.filter_map(|(name, _)| block_named(env, &name));
        blocks.any(|(_, block)| block.primary() != *owner && block.record(owner).is_some())
    })
}
