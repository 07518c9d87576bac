//! Replaces the unhealthy tasks of services with `on_unhealthy: replace`.

use super::Steward;
use crate::base::ids::{AppId, ClaimId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::index::ClaimEntry;
use crate::membership::Loss;
use crate::model::health::OnUnhealthy;
use crate::model::rollout::Phase;
use crate::model::{AppSpec, OnLost, ServiceSpec};
use crate::steward::reconcile::Plan;
use crate::steward::unhealthy::{self, Next, PAUSE_MS};
use crate::wire::{PROTOCOL_SAFETY, StopReason};

/// The last stop command for an unhealthy task of a service.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastReplaced {
    claim: ClaimId,
    /// The monotonic time of the command, in ms.
    at_ms: u64,
}

impl Steward {
    /// Adds the stop of an unhealthy task to a plan, if one is due. The slot is then placed like any other.
    pub(super) fn replace_unhealthy(
        &mut self,
        env: &mut Env,
        app: &AppId,
        spec: &AppSpec,
        name: &str,
        plan: &mut Plan,
    ) {
        let Some(service) = spec.services.get(name) else { return };
        let entry = match next_unhealthy(env, app, name, service) {
            Next::Nothing => return,
            Next::Wait(due_ms) => return self.timers.schedule(app, due_ms),
            Next::Replace(entry) => entry.clone(),
        };
        let stop = |entry: &ClaimEntry| (entry.owner, entry.claim.id, StopReason::Unhealthy);
        if env.cx.has(InjectedBug::ReplaceAllUnhealthy) {
            let claims = env.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
            return plan.stop.extend(claims.filter(|entry| unhealthy::is_unhealthy(entry)).map(stop));
        }
        let (now, claim) = (env.cx.now().ms, entry.claim.id);
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let last = stewarded.replaced.get(name).copied();
        // The claims may not show the effect of the last command yet.
        if let Some(last) = last.filter(|last| last.claim != claim && now < last.at_ms + PAUSE_MS) {
            return self.timers.schedule(app, last.at_ms + PAUSE_MS);
        }
        if plan.stop.iter().any(|(_, other, _)| *other == claim) {
            return;
        }
        stewarded.replaced.insert(name.to_string(), LastReplaced { claim, at_ms: now });
        plan.stop.push(stop(&entry));
        if last.is_none_or(|last| last.claim != claim) {
            let machine = env.state.machine_name(&entry.owner);
            env.note_in(
                &entry.claim.task.app.namespace,
                "unhealthy",
                entry.claim.task.to_string(),
                format!("replacing the unhealthy task on {machine}"),
            );
        }
    }
}

/// The next step for a service's unhealthy tasks.
pub(crate) fn next_unhealthy<'a>(env: &'a Env, app: &AppId, name: &str, service: &ServiceSpec) -> Next<'a> {
    // A task with limited retries must not run again without counting as one.
    let replaces = service.on_unhealthy == OnUnhealthy::Replace && service.on_lost == OnLost::Replace;
    let Some(claims) = replaces.then(|| env.state.index().slots(app, name)).flatten() else {
        return Next::Nothing;
    };
    if !claims.values().flatten().any(unhealthy::is_unhealthy) {
        return Next::Nothing;
    }
    let wanted = rules::wanted_slots(env, app, name, service);
    let slots: Vec<&[ClaimEntry]> = wanted.iter().filter_map(|slot| claims.get(slot)).map(Vec::as_slice).collect();
    let is_reachable = |entry: &ClaimEntry| env.peers.members().loss(env.cx.now(), &entry.owner, 0) == Loss::No;
    // An outdated task is left to its rollout. While that is halted, the task comes back at its own revision.
    let progress = env.state.progress_of(app, name);
    let is_halted = progress.is_some_and(|one| matches!(one.phase, Phase::Canary | Phase::Paused | Phase::Failed));
    let revision = service.revision();
    let may_stop = |entry: &ClaimEntry| {
        (entry.claim.revision == revision || is_halted) && env.state.supports(&entry.owner, PROTOCOL_SAFETY)
    };
    unhealthy::next(env.cx.now(), service, &slots, is_reachable, may_stop)
}
