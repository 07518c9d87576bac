//! Creates, removes and releases volumes on request, and gives up this machine's volumes that no longer count.

use super::awaited::settle_awaited;
use crate::base::codec::encode;
use crate::base::ids::VolumeId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes::{self, volume_limit};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Volume;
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
    for id in env.state.index().volumes.settled(&me) {
        env.write_and_apply(Kind::RELEASE, &id.hex(), None, Urgency::Ordinary);
    }
}

/// Creates a volume on this machine, unless it is already here.
pub(in crate::brain) fn volume_make(
    env: &mut Env,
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
            volumes::make_volume(env, &stored).ok_or_else(full)?
        }
    };
    env.cx.reply_when_durable(request, Reply::Volume(volume));
    Ok(())
}

/// Removes an unused volume from this machine. With `force`, it is removed even if an app refers to it.
pub(in crate::brain) fn volume_remove(
    env: &mut Env,
    agent: &mut Agent,
    request: u64,
    namespace: &str,
    id: &VolumeId,
    force: bool,
) -> Result<(), RequestError> {
    let found = env.state.index().volumes.of(&env.cx.me()).find(|volume| volume.id == *id).cloned();
    let found = found.filter(|volume| unqualify(&volume.name).0 == namespace);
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
    if !force
        && volumes::volume_counts(env, &env.cx.me(), &volume)
        && let services = env.state.services_with(&volume.name)
        && !services.is_empty()
    {
        let service = crate::api::listed(services);
        let hint = "remove that service first, or use --force";
        return Err(RequestError::Denied(format!("volume {name} is referenced by {service}; {hint}")));
    }
    agent.erase_volume(env, id);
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
    if settle_awaited(env, &stored) {
        env.cx.reply_when_durable(request, Reply::Done);
        return Ok(());
    }
    let held = volumes::holder(env, &stored).map(|(holder, volume)| (holder, volume.id));
    let (holder, id) = held.ok_or_else(|| RequestError::NotFound(format!("volume {name}")))?;
    let machine = env.state.machine_name(&holder);
    if env.peers.members().state(&holder) <= State::Suspect && !volumes::is_missing(env, &stored) {
        let cli = cli_for(namespace);
        let hint = format!("remove it with `{cli} volume rm {name}`, or save it with `{cli} volume backup {name}`");
        return Err(RequestError::Denied(format!(
            "cannot release volume {name}: it is on {machine}, which is up; {hint}"
        )));
    }
    let released = Released { id, name: stored.clone(), holder, at: env.cx.now().wall };
    let value = encode(&released);
    env.write_and_apply(Kind::RELEASE, &id.hex(), Some(value), Urgency::Now);
    volumes::note_volume(env, &stored, &format!("on {machine} was released{}", env.cx.by_user()));
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}
