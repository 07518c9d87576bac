//! Evaluates disruption budgets: which replicas are down, and which tasks may therefore stop.

use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::brain::env::Env;
use crate::ledger::index::ClaimEntry;
use crate::membership::State;
use crate::model::policy::DISRUPTION_BUDGET;
use crate::model::{Claim, ClaimState};
use crate::steward::array;
use crate::steward::slot::serves;

/// The disruption budget of one service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub replicas: u32,
    pub max_unavailable: u32,
}

/// The budget of a service, if it has one and its namespace's policy allows that.
pub(crate) fn budget_of(env: &Env, app: &AppId, service: &str) -> Option<Budget> {
    if app.is_framework() {
        return None;
    }
    let spec = env.state.desired_service(app, service)?;
    let budget = Budget { replicas: spec.replicas, max_unavailable: spec.rollout.max_unavailable? };
    let namespace = env.state.index().namespaces.get(&app.namespace);
    namespace.is_none_or(|namespace| namespace.policy.allows(DISRUPTION_BUDGET)).then_some(budget)
}

/// The budget that the stop of a claim counts against. A task that does not serve is down already.
pub(in crate::brain) fn budget_for(env: &Env, claim: &Claim) -> Option<Budget> {
    let is_serving = claim.state == ClaimState::Running && claim.health.serves();
    is_serving.then(|| budget_of(env, &claim.task.app, &claim.task.service)).flatten()
}

/// The slots of a service that have no serving task on a reachable machine, apart from the claims in `stopped`.
pub(crate) fn down_slots(env: &Env, app: &AppId, service: &str, budget: Budget, stopped: &[ClaimId]) -> Vec<String> {
    let claims = env.state.index().slots(app, service);
    let is_up =
        |entry: &ClaimEntry| serves(entry) && is_reachable(env, &entry.owner) && !stopped.contains(&entry.claim.id);
    let is_down = |slot: &String| !claims.and_then(|all| all.get(slot)).is_some_and(|all| all.iter().any(is_up));
    array::slots(None, budget.replicas).filter(is_down).collect()
}

/// Whether a machine is known to be alive. One that has announced a restart is not watched meanwhile.
fn is_reachable(env: &Env, machine: &PeerId) -> bool {
    let is_restarting = || env.state.index().machines.get(machine).is_some_and(|one| one.restarting_until.is_some());
    *machine == env.cx.me() || env.peers.members().state(machine) == State::Alive && !is_restarting()
}

/// Whether the budget allows the stop of a claim in addition to those in `stopped`. A stop costs nothing if another
/// task serves the same slot.
pub(in crate::brain) fn fits_budget(env: &Env, claim: &Claim, stopped: &[ClaimId]) -> bool {
    let Some(budget) = budget_for(env, claim) else { return true };
    let down = down_slots(env, &claim.task.app, &claim.task.service, budget, &[stopped, &[claim.id]].concat());
    down.len() <= budget.max_unavailable as usize || !down.contains(&claim.task.slot)
}

/// Whether a plan to preempt must leave a claim on any machine alone.
pub(super) fn is_protected(env: &Env, claim: &Claim) -> bool {
    !fits_budget(env, claim, &[])
}
