//! Creates, removes and releases volumes on request, and gives up this machine's volumes that no longer count.

use super::awaited::settle_awaited;
use crate::base::codec::encode;
use crate::base::ids::{PeerId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes::{self, volume_limit};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Volume;
use crate::model::copies::{CopyReport, Role};
use crate::model::copy_records::CopyRecord;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::volume::{Released, whole_name_fault};

/// Releases this machine's superseded volumes, and drops the release records that their holder has acted on.
pub(in crate::brain) fn volumes_tick(env: &mut Env, agent: &mut Agent) {
    if !env.dirty.take_volumes() {
        return;
    }
    let me = env.cx.me();
    let own: Vec<Volume> = env.state.index().volumes.of(&me).filter(|volume| !volume.given_up).cloned().collect();
    for volume in own {
        let holder = volumes::holder(env, &volume.name).map(|(holder, held)| (holder, held.id));
        let why = match holder {
            Some((_, id)) if id == volume.id => continue,
            _ if env.cx.has(InjectedBug::ForgetVolumes) => continue,
            // The view of a secondary may lag, so only the primary decides that a block volume has lost its name.
            _ if is_left_to_primary(env, &volume) => continue,
            // Its copy has taken the name, and the move deletes it.
            _ if volumes::move_of(env, &volume.id).is_some_and(|(_, one)| !one.phase.is_reversible()) => continue,
            Some((holder, _)) if env.state.index().volumes.counts(&volume) => {
                format!("{} has an older volume of that name", env.state.machine_name(&holder))
            }
            _ if env.state.index().volumes.missing.has(&me, &volume.id) => "a user released it".into(),
            _ => "a user released it while this machine was unreachable".into(),
        };
        let (namespace, name) = unqualify(&volume.name);
        let text = format!(
            "is no longer in use: {why}. Its data stays on this machine until you run `{} volume rm {name} \
             --machine {}`",
            cli_for(namespace),
            env.state.machine_name(&me)
        );
        volumes::note_volume(env, &volume.name, &text);
        volumes::write_volume(env, &Volume { given_up: true, ..volume });
    }
    agent.stop_released_volume_users(env);
    agent.stop_starts_on_held_volumes(env);
    for id in env.state.index().volumes.settled(&me) {
        env.write_and_apply(Kind::RELEASE, &id.hex(), None, Urgency::Ordinary);
    }
}

fn is_left_to_primary(env: &Env, volume: &Volume) -> bool {
    let index = &env.state.index().volumes;
    let block = index.copies.get(&volume.id);
    block.is_some_and(|block| block.is_removed() || block.primary() != env.cx.me() && index.counts(volume))
}

/// Creates a volume on this machine, unless it is already here.
pub(in crate::brain) fn volume_make(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    namespace: &str,
    name: &str,
) -> Result<(), RequestError> {
    if let Some(fault) = whole_name_fault(name) {
        return Err(RequestError::Invalid(fault));
    }
    if env.state.index().namespaces.get(namespace).is_none() {
        return Err(RequestError::NotFound(format!("namespace {namespace}")));
    }
    let stored = qualify(namespace, name);
    if let Some(target) = volumes::transit_of(env, &stored).map(|transit| env.state.machine_name(&transit.to)) {
        return Err(RequestError::Denied(format!("volume {name} is moving to {target}")));
    }
    let volume = match volumes::holder(env, &stored).map(|(holder, volume)| (holder, volume.clone())) {
        Some((holder, volume)) if holder == env.cx.me() => volume,
        Some((holder, _)) => {
            return Err(RequestError::Denied(format!(
                "volume {name} already exists on {}",
                env.state.machine_name(&holder)
            )));
        }
        None => {
            let full = || {
                RequestError::Denied(format!(
                    "cannot exceed the limit of {}; remove one or use another machine",
                    volume_limit(namespace)
                ))
            };
            volumes::make_volume(env, &stored).inspect(|volume| agent.mark_unused(volume.id)).ok_or_else(full)?
        }
    };
    env.cx.reply_when_durable(request, Reply::Volume(volume));
    Ok(())
}

/// Removes an unused volume from this machine. With `force`, it is removed even if an app refers to it.
///
/// A block volume is removed with all its copies. While its primary is unreachable, any machine can do that.
pub(in crate::brain) fn volume_remove(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    namespace: &str,
    id: &VolumeId,
    force: bool,
) -> Result<(), RequestError> {
    let (me, index) = (env.cx.me(), &env.state.index().volumes);
    let is_block = index.copies.get(id).is_some();
    let may_remove = |(owner, volume): &(PeerId, &Volume)| {
        index.is_listed(owner, volume) && (*owner == me || env.peers.members().state(owner) > State::Suspect)
    };
    let found = if is_block { index.of_block(id).filter(may_remove) } else { index.get(&me, id).map(|one| (me, one)) };
    let found = found.map(|(_, volume)| volume.clone()).filter(|volume| unqualify(&volume.name).0 == namespace);
    let volume = found.ok_or_else(|| RequestError::NotFound(format!("volume {} on this machine", id.hex())))?;
    let name = unqualify(&volume.name).1;
    if let Some((_, record)) = volumes::move_of(env, id) {
        let target = env.state.machine_name(&record.to);
        return Err(RequestError::Denied(format!("volume {name} is moving to {target}")));
    }
    if let Some(claim) = agent.user_of(id) {
        let task = &agent.bidder().claims[&claim].claim.task;
        return Err(RequestError::Denied(format!("volume {name} is in use by {task}; stop that task first")));
    }
    // Another machine may be only unreachable, and still run a task on the volume.
    let is_elsewhere = volumes::holder(env, &volume.name).is_some_and(|(owner, _)| owner != me);
    let is_active =
        volumes::holder(env, &volume.name).is_some_and(|(owner, held)| held.id == *id && (is_block || owner == me));
    let mut services = env.state.services_with(&volume.name);
    let may_force = !is_elsewhere || services.is_empty();
    services.extend(env.state.stopped_services_with(&volume.name).into_iter().map(|name| format!("{name} (stopped)")));
    if is_active && !services.is_empty() && !(force && may_force) {
        let service = crate::api::listed(services);
        let hint = if may_force { "remove that service first, or use --force" } else { "remove that service first" };
        return Err(RequestError::Denied(format!("volume {name} is referenced by {service}; {hint}")));
    }
    if is_block {
        let none = || CopyRecord {
            is_dropped: true,
            report: build!(CopyReport { role: Role::Deleted, ..CopyReport::default() }),
            ..CopyRecord::default()
        };
        let record = volumes::own_copy(env, id).cloned().unwrap_or_else(none);
        volumes::write_copy(env, id, &CopyRecord { removed_at: Some(env.cx.now().wall), ..record });
    } else {
        agent.erase_volume(env, id);
    }
    volumes::note_volume(env, &volume.name, &format!("was removed{}", env.cx.by_user()));
    env.cx.reply_when_durable(request, Reply::Volume(volume));
    Ok(())
}

/// Releases a volume whose machine is unreachable or whose data is missing. The next task that uses the name starts
/// with an empty volume. For a volume that awaits its data after a restore, this only ends the wait.
pub(in crate::brain) fn volume_release(
    env: &mut Env,
    request: u64,
    namespace: &str,
    name: &str,
) -> Result<(), RequestError> {
    let stored = qualify(namespace, name);
    if let Some(advice) = volumes::stray_copy_advice(env, &stored) {
        return Err(RequestError::Denied(format!("cannot release volume {name}: {advice}")));
    }
    if settle_awaited(env, &stored) {
        env.cx.reply_when_durable(request, Reply::Done);
        return Ok(());
    }
    let held = volumes::holder(env, &stored).map(|(holder, volume)| (holder, volume.id));
    let (holder, id) = held.ok_or_else(|| RequestError::NotFound(format!("volume {name}")))?;
    let machine = env.state.machine_name(&holder);
    if env.peers.members().state(&holder) <= State::Suspect && !volumes::is_missing(env, &stored) {
        let cli = cli_for(namespace);
        let hint = format!("remove it with `{cli} volume rm {name}`, or save it with `{cli} volume export {name}`");
        return Err(RequestError::Denied(format!(
            "cannot release volume {name}: it is on {machine}, which is up; {hint}"
        )));
    }
    if let Some(survivor) = volumes::survivor_of(env, &id) {
        let (cli, survivor) = (cli_for(namespace), env.state.machine_name(&survivor));
        return Err(RequestError::Denied(format!(
            "cannot release volume {name}: {survivor} is up and has a copy in sync; continue with it by `{cli} volume \
             promote {name}`, or delete all copies with `{cli} volume rm {name}`"
        )));
    }
    let released = Released { id, name: stored.clone(), holder, at: env.cx.now().wall };
    let value = encode(&released);
    env.write_and_apply(Kind::RELEASE, &id.hex(), Some(value), Urgency::Now);
    volumes::note_volume(env, &stored, &format!("on {machine} was released{}", env.cx.by_user()));
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}
