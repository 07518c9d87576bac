//! Replaces the tasks that their machines cannot resize in place.
//!
//! One task of a service moves at a time, in the order and with the delay of its update policy. It moves only to a
//! machine that has room, and stops only after that machine has started or prepared its replacement. The old machine
//! applies the disruption budget, as for a rollout.

use std::cmp::Reverse;

use super::Steward;
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::ResizeBug;
use crate::brain::env::Env;
use crate::brain::{rules, volumes};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::market::auction::free_share;
use crate::membership::Loss;
use crate::model::auto_resources::SIZED;
use crate::model::{AppSpec, Claim, ClaimState, Mode, OnLost, Sequence, ServiceSpec};
use crate::steward::reconcile::Plan;
use crate::steward::slot::{Outdated, serves};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// The time that machines get to resize their tasks in place, and the interval between searches for room, in ms.
const IN_PLACE_MS: u64 = 30_000;
/// The least time for which all tasks must serve before the next one moves, in ms.
const CALM_MS: u64 = 5_000;
/// The pause after a task could not be replaced, in ms.
const RETRY_MS: u64 = 600_000;

/// The replacement of one service's undersized tasks. Times are monotonic, in ms.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Replacement {
    /// The size that the tasks must reach.
    size: [u64; 2],
    not_before_ms: u64,
    /// Since when every slot has had exactly one task, which serves.
    calm_ms: Option<u64>,
    /// The task that was chosen last. The search continues after it, so that one task cannot block the others.
    last: ClaimId,
    /// While that task is being replaced, the order of the replacement and the time at which it is given up.
    active: Option<(Sequence, u64)>,
}

impl Steward {
    /// Advances the replacement of a service's undersized tasks. It may add a preparation and a stop to the plan.
    pub(super) fn replace_undersized(
        &mut self,
        env: &mut Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        plan: &mut Plan,
    ) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let (Some(sizer), Some(service)) = (stewarded.sizers.get_mut(name), spec.services.get(name)) else { return };
        let (mut state, tasks) = (std::mem::take(&mut sizer.replacement), undersized_tasks(env, app, name, service));
        if tasks.is_empty() {
            if service.auto_resources().is_none() {
                stewarded.sizers.remove(name);
            }
            return;
        }
        let (now, size) = (env.cx.now().ms, SIZED.map(|dimension| service.reserved(dimension)));
        if std::mem::replace(&mut state.size, size) != size {
            state.not_before_ms = now + IN_PLACE_MS;
        }
        let is_calm = !stewarded.is_rolling(name) && plan.stop.is_empty() && all_serve(env, app, name, service);
        state.calm_ms = is_calm.then(|| state.calm_ms.unwrap_or(now));
        match state.active {
            Some(_) if tasks.iter().all(|entry| entry.claim.id != state.last) => state.active = None,
            Some((_, until_ms)) if until_ms <= now => (state.active, state.not_before_ms) = (None, now + RETRY_MS),
            _ => {}
        }
        if let Some(calm_ms) = state.calm_ms.filter(|_| state.active.is_none()) {
            let pause_ms = service.rollout.pace(false).delay_ms.max(CALM_MS);
            match state.not_before_ms.max(calm_ms.saturating_add(pause_ms)) {
                due_ms if now < due_ms => self.timers.schedule(app, due_ms),
                _ => self.begin_replacement(env, (app, name, service), &tasks, &mut state),
            }
        }
        let stops_first = is_calm && matches!(state.active, Some((Sequence::StopFirst, _)));
        if let Some(entry) = tasks.iter().find(|entry| stops_first && entry.claim.id == state.last) {
            let old = outdated(entry);
            if self.readiness(env, app, name, entry.claim.revision).is_ready(&old) {
                plan.stop.push((old.owner, old.claim, old.why));
            }
            plan.prepare.push(old);
        }
        if env.cx.resize_bug == Some(ResizeBug::StopWithoutRoom) && is_calm {
            plan.stop.extend(tasks.first().map(|entry| (entry.owner, entry.claim.id, StopReason::Outdated)));
        }
        if let Some(sizer) = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.sizers.get_mut(name)) {
            sizer.replacement = state;
        }
    }

    fn begin_replacement(
        &mut self,
        env: &mut Env,
        of: (&AppId, &str, &ServiceSpec),
        tasks: &[ClaimEntry],
        state: &mut Replacement,
    ) {
        let (now, (app, _, service)) = (env.cx.now().ms, of);
        let movable = tasks.iter().filter(|entry| reason_to_stay(env, service, &entry.claim).is_none());
        let next = movable.min_by_key(|entry| (entry.claim.id <= state.last, entry.claim.id));
        next.into_iter().for_each(|entry| state.last = entry.claim.id);
        let next = next.filter(|entry| self.replacement_hold(env, of, Some(entry), 0).is_none());
        let Some((entry, to)) = next.and_then(|entry| Some((entry, self.destination(env, of, entry.owner)?))) else {
            state.not_before_ms = now + IN_PLACE_MS;
            return;
        };
        let overlaps = service.may_overlap() && self.quota_hold(env, of, None, 1).is_none();
        let order = if overlaps { service.rollout.pace(false).order } else { Sequence::StopFirst };
        state.active = Some((order, now.saturating_add(service.start_deadline_ms())));
        if order == Sequence::StartFirst {
            self.handle_move(env, app.clone(), entry.claim.id, to);
        }
        let text = format!("replacing the task, because it cannot grow on {}", env.state.machine_name(&entry.owner));
        env.note_in(&app.namespace, "resized", entry.claim.task.to_string(), text);
    }

    /// The best machine other than `from` that has room for a task, according to the ledger.
    fn destination(&self, env: &Env, of: (&AppId, &str, &ServiceSpec), from: PeerId) -> Option<PeerId> {
        let ((app, name, service), index) = (of, env.state.index());
        let (has, need) = (self.tasks_by_machine(env, app, name), service.need());
        let (order, apart) = (self.machine_order(env, of, &has), rules::apart_from(env, app, name, service));
        let repels = |claim: &Claim| {
            let task = &claim.task;
            !claim.state.has_ended()
                && task.app.namespace == app.namespace
                && apart.iter().any(|other| other.app == task.app.name && other.service == task.service)
        };
        let fitting = index.machines.iter().filter(|(peer, machine)| {
            **peer != from
                && machine.capacity.lacks(index.used(peer), &need).is_none()
                && rules::passed_over(env, app, peer, machine, service, has.get(*peer).copied().unwrap_or(0)).is_none()
                && (apart.is_empty() || !index.claims_of(peer).any(|claim| repels(claim)))
        });
        let best = fitting.min_by_key(|(peer, machine)| {
            (order.at(peer, &machine.labels), Reverse(free_share(&machine.capacity, index.used(peer))))
        });
        best.map(|(peer, _)| *peer)
    }
}

fn slots<'a>(env: &'a Env, app: &AppId, name: &str) -> &'a Slots {
    env.state.index().slots(app, name).unwrap_or(&rules::NO_SLOTS)
}

/// The running tasks of a service's current revision that are smaller than its size, on machines that are up.
pub(crate) fn undersized_tasks(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<ClaimEntry> {
    let revision = rules::revision_of_any(env, app, name, service);
    let is_meant = |entry: &&ClaimEntry| {
        (entry.claim.state, entry.claim.revision) == (ClaimState::Running, revision)
            && service.outgrows(&entry.claim)
            && env.peers.members().loss(env.cx.now(), &entry.owner, 0) == Loss::No
    };
    slots(env, app, name).values().flatten().filter(is_meant).cloned().collect()
}

/// Why a task is never moved for its size.
pub(crate) fn reason_to_stay(env: &Env, service: &ServiceSpec, claim: &Claim) -> Option<&'static str> {
    let (mounts, task) = (&service.container.mounts, &claim.task);
    let has_data = mounts.has_named()
        || mounts.has_per_replica()
        || mounts.binds.iter().any(|bind| !bind.read_only && !mounts.has_fallback(bind))
        || !volumes::anonymous_holders(env, &task.app, &task.service, &task.slot).is_empty();
    let reasons = [
        (service.is_batch() || service.on_lost != OnLost::Replace, "it would lose its work"),
        (service.gang, "it belongs to a gang"),
        (service.mode == Mode::Global, "its service is global"),
        (has_data, "its data is there"),
    ];
    reasons.into_iter().find(|(applies, _)| *applies).map(|(_, reason)| reason)
}

/// Whether every slot has exactly one task, and that task serves.
fn all_serve(env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
    let loss = |entry: &ClaimEntry| env.loss(service, &entry.owner);
    rules::wanted_slots(env, app, name, service).iter().all(|slot| {
        let entries = slots(env, app, name).get(slot).into_iter().flatten();
        let mut live = entries.filter(|entry| !entry.claim.state.has_ended() && loss(entry) != Loss::Lost);
        live.next().is_some_and(|entry| serves(entry) && loss(entry) == Loss::No) && live.next().is_none()
    })
}

fn outdated(ClaimEntry { owner, claim, .. }: &ClaimEntry) -> Outdated {
    let slot = Slot { slot: claim.task.slot.clone(), attempt: claim.attempt.saturating_add(1), of: claim.of };
    Outdated { owner: *owner, claim: claim.id, why: StopReason::Outdated, slot, serves: true, not_before_ms: 0 }
}
