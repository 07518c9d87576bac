//! The copies of block volumes that came with a disk: from a lost machine, or from the cluster before its restore.
//!
//! No machine runs such a copy, because the register that says whether it is in sync does not name that machine. A record
//! makes it known, so that nobody starts an empty volume in the belief that it has the disk's data.

use std::collections::BTreeSet;

use super::{holder, own_copy};
use crate::base::codec::encode;
use crate::base::ids::VolumeId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::namespace::{cli_for, unqualify};

/// Records those of the copies on this machine's disk that belong to a volume which is awaited or in use.
pub(in crate::brain) fn record_stray_copies(env: &mut Env, found: &BTreeSet<VolumeId>) {
    let index = &env.state.index().volumes;
    let is_wanted = |id: &VolumeId| {
        let is_current = index.copies.get(id).is_some_and(|block| !block.is_removed());
        own_copy(env, id).is_none() && (is_current || index.awaited.iter().any(|volume| volume.id == *id))
    };
    let wanted: BTreeSet<VolumeId> = found.iter().copied().filter(is_wanted).collect();
    let recorded: BTreeSet<VolumeId> = index.stray_copies.of(env.cx.me()).collect();
    for id in wanted.symmetric_difference(&recorded) {
        env.write_and_apply(Kind::STRAY_COPY, &id.hex(), wanted.contains(id).then(|| encode(&())), Urgency::Now);
    }
}

/// If a machine that is up has a stray copy of the volume with this stored name, says how to get its files.
pub(crate) fn stray_copy_advice(env: &Env, stored: &str) -> Option<String> {
    let index = env.state.index();
    let awaited = index.volumes.awaited.get(stored).map(|volume| volume.id);
    let id = awaited.or_else(|| holder(env, stored).map(|(_, volume)| volume.id))?;
    let mut owners = index.volumes.stray_copies.owners(id);
    let owner =
        owners.find(|peer| !index.departed.contains_key(peer) && env.peers.members().state(peer) <= State::Suspect)?;
    let (namespace, name) = unqualify(stored);
    Some(format!(
        "{} has a copy on its disk that tasks cannot use directly; run `rialtod export-copy DATA/volumes/copies/{} FILE` \
         there and then `{} volume restore {name} FILE`, or move that directory away to start without its data",
        env.state.machine_name(&owner),
        id.hex(),
        cli_for(namespace)
    ))
}
