//! Users' requests about block volumes: new ones, promotions, scrubs, and the check of a deploy's sizes.

use crate::action::Action;
use crate::base::ids::{AppId, PeerId, TaskId, VolumeId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::rules::{self, CopyGroup};
use crate::brain::volumes;
use crate::effect::{Reply, RequestError};
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::access::Scope;
use crate::model::copy_records::{CopyRecord, Layout, Promotion};
use crate::model::format::amount;
use crate::model::namespace::{qualify, unqualify};
use crate::model::options::{BLOCK_SIZES, VolumeOptions};
use crate::model::resources::DISK_BYTES;
use crate::model::{AppSpec, Volume};
use crate::steward::array;
use crate::wire::PROTOCOL_POOL;

/// How long after a promotion another one that names no machine counts as its repetition, in ms.
const REPETITION_MS: u64 = 600_000;

fn find<'a>(env: &'a Env, stored: &str) -> Result<(&'a Volume, &'a BlockVolume), RequestError> {
    let name = unqualify(stored).1;
    volumes::holder(env, stored).ok_or_else(|| RequestError::NotFound(format!("volume {name}")))?;
    let plain =
        || RequestError::Invalid(format!("volume {name} is a plain volume; set x-rialto.copies to give it copies"));
    volumes::block_named(env, stored).ok_or_else(plain)
}

/// Whether the primary is up and its volume is writable.
fn works(env: &Env, block: &BlockVolume) -> bool {
    let report = block.copy(&block.primary()).map(|record| &record.report);
    env.peers.members().state(&block.primary()) <= State::Suspect
        && report.is_some_and(|report| report.is_mounted && report.fault.is_none() && report.blocked.is_none())
}

/// Whether a user's promotion has recently made the working primary that.
pub(crate) fn is_newly_promoted(env: &Env, block: &BlockVolume) -> bool {
    let is_recent = |at: u64| at > 0 && env.cx.now().wall.abs_diff(at) < REPETITION_MS;
    let record = block.copy(&block.primary()).filter(|_| works(env, block));
    record.is_some_and(|record| record.promotion.is_some() || is_recent(record.promoted_at))
}

/// Checks the promotion of a copy of the volume with this stored name, and returns the copy's machine. Without
/// `machine`, that is a blocked or newly promoted primary, or else the machine that would take over.
pub(crate) fn plan_promotion(
    env: &Env,
    stored: &str,
    machine: Option<PeerId>,
    accept_data_loss: bool,
) -> Result<PeerId, RequestError> {
    let ((volume, block), name, ties) = (find(env, stored)?, unqualify(stored).1, volumes::ties_of(env, stored));
    let (group, primary, is_working) = (CopyGroup::of(env, &ties), block.primary(), works(env, block));
    let is_up = |peer: &PeerId| env.peers.members().state(peer) <= State::Suspect;
    let blocked = Some(primary).filter(|_| !is_working && is_up(&primary) && block.is_usable(&primary));
    let blocked = blocked.filter(|primary| group.can_serve(primary) || !group.has_able_successor(block));
    let repeated = is_newly_promoted(env, block).then_some(primary);
    let Some(peer) = machine.or(blocked).or(repeated).or_else(|| group.successors(block).first().copied()) else {
        return Err(RequestError::Denied(format!("volume {name} has no other usable copy on a machine that is up")));
    };
    let there = env.state.machine_name(&peer);
    let refuse = |why: &str| Err(RequestError::Denied(format!("cannot promote the copy of {name} on {there}: {why}")));
    let Some(record) = block.copy(&peer) else {
        return refuse("that machine has no copy; `rialto volume move` gives it one");
    };
    match (is_up(&peer), &record.report) {
        (false, _) => return refuse("that machine is down"),
        (_, report) if report.fault.is_some() => return refuse("it has a fault; see `rialto status`"),
        (_, report) if report.is_inconsistent => {
            return refuse(
                "it is inconsistent until its resync ends, with a mixture of old and new blocks; wait for a machine with \
                 a copy in sync, or restore a backup",
            );
        }
        (_, report) if !report.is_formatted => return refuse("it has not received the data"),
        _ if peer == primary => return Ok(peer),
        _ => {}
    }
    let is_mounted = is_up(&primary) && block.copy(&primary).is_some_and(|one| one.report.is_mounted);

    // The last copy in sync is of use without a mount, because it can fill another one.
    if let Some(reason) = env.state.mount_obstacle(&peer)
        && (is_mounted || group.has_able_successor(block))
    {
        return refuse(&format!("that machine cannot mount it, because {reason}"));
    }
    if !block.is_in_sync(&peer) && (is_mounted || !accept_data_loss) {
        return refuse(match is_mounted {
            true => "it is not in sync, and the primary is up; wait until it has caught up",
            false => "it lacks acknowledged writes; wait for a machine with a copy in sync, or use --accept-data-loss",
        });
    }
    if !is_mounted {
        return Ok(peer);
    }
    let lagging = group.blocks().iter().find(|(_, other)| !group.is_ready(other, &peer));
    let obstacle = match group.pinned_by(block) {
        Some(plain) => Some(format!("its tasks must stay with volume {}; move them together", unqualify(plain).1)),
        None if volumes::move_of(env, &volume.id).is_some() => Some("the volume is moving".into()),
        None if env.state.is_draining(&peer) => Some("that machine is draining".into()),
        None => lagging.map(|(other, _)| format!("it has no copy of {} in sync", unqualify(&other.name).1)),
    };
    obstacle
        .or_else(|| group.cannot_run(&peer))
        .or_else(|| (group.runs_on(&primary) && group.is_crowded(&peer)).then(|| "it has no room for the tasks".into()))
        .or_else(|| {
            group.work_on(&primary).map(|task| format!("{task} uses the volume; try again when it has finished"))
        })
        .or_else(|| group.budget_conflict())
        .map_or(Ok(peer), |why| refuse(&why))
}

/// Records a user's request to make this machine the primary of a volume and of those tied to it.
pub(in crate::brain) fn promote(env: &mut Env, request: u64, scope: &Scope, name: &str, accept_data_loss: bool) {
    let (me, stored) = (env.cx.me(), qualify(&scope.namespace, name));
    if let Err(refusal) = plan_promotion(env, &stored, Some(me), accept_data_loss) {
        return env.cx.emit(Action::Reply { request, reply: Err(refusal) });
    }
    let ties = volumes::ties_of(env, &stored);
    let mut records: Vec<(VolumeId, CopyRecord)> = Vec::new();
    for (volume, block) in CopyGroup::of(env, &ties).blocks() {
        // The user has accepted a loss only for the named volume.
        let promotion = Promotion { epoch: block.epoch(), accept_data_loss: accept_data_loss && volume.name == stored };
        if let Some(record) = block.copy(&me).filter(|_| block.primary() != me || !works(env, block)) {
            records.push((volume.id, CopyRecord { promotion: Some(promotion), ..record.clone() }));
        }
    }
    records.iter().for_each(|(id, record)| volumes::write_copy(env, id, record));
    let (here, loss) =
        (env.state.machine_name(&me), if accept_data_loss { ", who accepts a loss of data" } else { "" });
    super::log(env, &ties, &stored, &format!("is to be promoted on {here}, as requested by {}{loss}", scope.user));
    env.cx.reply_when_durable(request, Reply::Done);
}

/// Records a user's request for a scrub of all copies.
pub(in crate::brain) fn scrub(env: &mut Env, request: u64, scope: &Scope, name: &str) {
    let found = find(env, &qualify(&scope.namespace, name)).and_then(|(volume, block)| {
        let missing = || RequestError::NotFound(format!("a copy of volume {name} on this machine"));
        Ok((volume.id, block.copy(&env.cx.me()).ok_or_else(missing)?.clone()))
    });
    match found {
        Ok((id, record)) => {
            volumes::write_copy(env, &id, &CopyRecord { scrub_at: env.cx.now().wall, ..record });
            env.cx.reply_when_durable(request, Reply::Done);
        }
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

/// Makes a block volume of the volume that this step has created under this stored name. If this machine cannot store
/// it, the volume stays plain, and its conversion tells the user why.
pub(in crate::brain) fn make_block(env: &mut Env, agent: &mut Agent, stored: &str, size: u64) {
    let me = env.cx.me();
    let Some(id) = volumes::holder(env, stored).map(|(_, volume)| volume.id) else { return };

    // The other copies follow the deploy, because only its services tell which machines suit them.
    let layout = Layout::first(&VolumeOptions::default(), size);

    env.accounts_tick();
    let is_supported = env.check_protocol(PROTOCOL_POOL, "a block volume").is_ok()
        && env.state.lacks_copy_support(&me).is_none()
        && env.changed_hardware().is_none();
    let fits = BLOCK_SIZES.contains(&layout.size)
        && !agent.is_disk_full()
        && layout.size <= agent.unreserved_disk(env)
        && rules::volume_hold(env, unqualify(stored).0, layout.bytes(), 0).is_none();
    if is_supported && fits {
        agent.set_volume_size(env, id, layout.size);
        volumes::write_copy(env, &id, &CopyRecord::first(me, layout));
    }
}

/// Refuses a deploy that asks for a block volume to shrink. A size that the app already has stays acceptable, because
/// another app or a rollback may have left the volume larger.
pub(in crate::brain) fn check_sizes(env: &Env, app: &AppId, spec: &AppSpec) -> Result<(), RequestError> {
    let deployed = env.state.documents().get(app).into_iter().flat_map(|document| document.spec.services.values());
    let known: Vec<_> = deployed.flat_map(volumes::declared_blocks).map(|(name, _, size)| (name, size)).collect();
    for (service_name, service) in &spec.services {
        let sized =
            volumes::declared_blocks(service).filter(|(name, _, size)| *size > 0 && !known.contains(&(*name, *size)));
        for (name, _, size) in sized {
            let slots = array::slots(None, if name.is_template() { service.replicas.max(1) } else { 1 });
            for slot in slots {
                let stored =
                    name.filled(&TaskId { app: app.clone(), service: service_name.clone(), slot }, "").stored(app);
                let has = volumes::block_named(env, &stored).map_or(0, |(_, block)| block.layout().size);
                if size < has {
                    let (name, has, size) = (unqualify(&stored).1, amount(DISK_BYTES, has), amount(DISK_BYTES, size));
                    return Err(RequestError::Invalid(format!(
                        "volume {name} cannot shrink from {has} to {size}; set a size of at least {has}, or restore a \
                         backup into a new volume"
                    )));
                }
            }
        }
    }
    Ok(())
}
