//! Stops the tasks of a volume for a switchover or a conversion, within their disruption budgets.

use crate::base::ids::{ClaimId, VolumeId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::brain::volumes::Ties;
use crate::market::bidder::LocalClaim;
use crate::model::{Claim, ClaimState, ServiceSpec};

/// Why the tasks of a volume stop.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    Drain,
    Switchover,
    Conversion,
}

/// Whether a claim's task mounts a volume.
pub(super) fn mounts(mine: &LocalClaim, id: &VolumeId) -> bool {
    mine.spec.as_ref().is_some_and(|spec| spec.volumes.values().any(|used| used == id))
}

/// This machine's live claims that mount a volume or are tied to it.
pub(super) fn users_of<'a>(agent: &'a Agent, id: &VolumeId, ties: &Ties) -> Vec<&'a Claim> {
    let users = agent.bidder().live().filter(|mine| mounts(mine, id) || ties.tasks.contains(&mine.claim.task));
    users.map(|mine| &mine.claim).collect()
}

/// Describes one of these claims that must run to its end.
pub(super) fn unfinished_work(env: &Env, users: &[&Claim]) -> Option<String> {
    let runs_once = |claim: &&&Claim| {
        let task = &claim.task;
        let service = env.state.desired_service(&task.app, &task.service);
        let is_work =
            task.app.is_framework() || service.is_some_and(|one: &ServiceSpec| one.is_batch() || one.runs_once());
        is_work && claim.state < ClaimState::Stopping
    };
    users.iter().find(runs_once).map(|claim| format!("{} to finish", claim.task))
}

/// Asks for the stop of a volume's tasks. Returns what that waits for, or `None` once all have ended. Tasks with a budget
/// stop first, so that the others are not down while those wait for their permits. They stop one
/// service after another in a fixed order, or two volumes could each hold a permit that the other needs.
pub(super) fn stop_users(env: &mut Env, agent: &mut Agent, id: &VolumeId, ties: &Ties, cause: Cause) -> Option<String> {
    let mut users = users_of(agent, id, ties);
    let stopping = format!("{} to stop", users.first()?.task);
    if let Some(work) = unfinished_work(env, &users) {
        return Some(work);
    }
    users.retain(|claim| claim.state < ClaimState::Stopping);
    let (mut budgeted, others): (Vec<&Claim>, Vec<&Claim>) =
        users.into_iter().partition(|claim| rules::budget_for(env, claim).is_some());
    let first = budgeted.iter().map(|claim| (&claim.task.app, &claim.task.service)).min();
    budgeted.retain(|claim| Some((&claim.task.app, &claim.task.service)) == first);
    let awaited = budgeted.first().map_or(stopping, |claim| format!("the disruption budget of {}", claim.task));
    let claims: Vec<ClaimId> = if budgeted.is_empty() { others } else { budgeted }.iter().map(|one| one.id).collect();
    for claim in claims {
        match cause {
            Cause::Drain => agent.disrupt_for_drain(env, claim),
            Cause::Switchover => agent.disrupt_for_volume(env, claim, "its volume is switching over to another copy"),
            Cause::Conversion => agent.disrupt_for_volume(env, claim, "its volume is being converted"),
        }
    }
    Some(awaited)
}
