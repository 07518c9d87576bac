//! Records a volume whose data a restore has written.
//!
//! The data comes first. One commit then creates the volume, releases the one that it replaces and ends the wait of a
//! restored cluster. No task can therefore start on an empty volume in between, and a failed restore leaves no record.

use std::collections::BTreeSet;

use super::awaited::settle_awaited;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{PeerId, VolumeId};
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes::{self, volume_limit};
use crate::effect::{Reply, RequestError};
use crate::ledger::index::copies::BlockVolume;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Volume;
use crate::model::access::Scope;
use crate::model::namespace::{qualify, unqualify};
use crate::model::volume::{Released, whole_name_fault};

/// Makes this machine's data with the ID `id` the active volume of its name, and lets the volume's tasks start.
pub(in crate::brain) fn volume_restored(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    scope: &Scope,
    name: &str,
    id: VolumeId,
) {
    let (me, stored) = (env.cx.me(), qualify(&scope.namespace, name));
    let is_active = volumes::holder(env, &stored).is_some_and(|(holder, held)| (holder, held.id) == (me, id));
    let recorded = match whole_name_fault(name) {
        Some(fault) => Err(RequestError::Invalid(fault)),
        None if is_active => Ok(Vec::new()),
        None => record(env, &stored, id).inspect(|_| agent.mark_unused(id)),
    };
    let replaced = match recorded {
        Ok(replaced) => replaced,
        Err(refusal) => return env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    };
    env.cx.set_user(Some(scope.user.clone()));
    settle_awaited(env, &stored);
    let replaced: String = replaced.iter().map(|machine| format!("; the copy on {machine} was released")).collect();
    volumes::note_volume(env, &stored, &format!("was restored{}{replaced}", env.cx.by_user()));
    env.cx.set_user(None);
    env.cx.reply_when_durable(request, Reply::Done);
}

/// Records a new volume and releases all others of its name. Returns the names of their machines.
fn record(env: &mut Env, stored: &str, id: VolumeId) -> Result<Vec<String>, RequestError> {
    let ((namespace, name), index, at) = (unqualify(stored), env.state.index(), env.cx.now().wall);
    let denied = |message: String| Err(RequestError::Denied(message));
    if index.namespaces.get(namespace).is_none() {
        return Err(RequestError::NotFound(format!("namespace {namespace}")));
    }
    if index.volumes.of(&env.cx.me()).any(|volume| volume.id == id) {
        return denied(format!("volume {name} was released during the restore"));
    }
    let others = index.volumes.iter().filter(|(owner, volume)| {
        volume.name == stored && index.volumes.counts(volume) && !index.departed.contains_key(*owner)
    });
    // The primary stands for all copies of a block volume.
    let primary = |owner: &PeerId, id| index.volumes.copies.get(id).map_or(*owner, BlockVolume::primary);
    let others: BTreeSet<(PeerId, VolumeId)> = others.map(|(owner, one)| (primary(owner, &one.id), one.id)).collect();
    let released: Vec<Released> =
        others.into_iter().map(|(holder, id)| Released { id, name: stored.into(), holder, at }).collect();
    let is_usable = |one: &&Released| {
        let is_missing = match index.volumes.copies.get(&one.id) {
            Some(_) => volumes::is_missing(env, stored),
            None => index.volumes.missing.has(&one.holder, &one.id),
        };
        env.peers.members().state(&one.holder) <= State::Suspect && !is_missing
    };
    if let Some(up) = released.iter().find(is_usable) {
        let machine = env.state.machine_name(&up.holder);
        return denied(format!(
            "volume {name} is on {machine}, which is up now; repeat the restore to replace its data"
        ));
    }
    if let Some(transit) = volumes::transit_of(env, stored).filter(|_| released.is_empty()) {
        return denied(format!("volume {name} is moving to {}", env.state.machine_name(&transit.to)));
    }
    if volumes::volume_room(env, namespace) == 0 {
        return denied(format!("cannot exceed the limit of {}; use another machine", volume_limit(namespace)));
    }
    // The volume precedes the releases, so the name has a volume on every peer at all times.
    volumes::write_volume(env, &Volume { id, name: stored.into(), made_at: at, given_up: false });
    for one in &released {
        env.write_and_apply(Kind::RELEASE, &one.id.hex(), Some(encode(one)), Urgency::Now);
    }
    Ok(released.iter().map(|one| env.state.machine_name(&one.holder)).collect())
}
