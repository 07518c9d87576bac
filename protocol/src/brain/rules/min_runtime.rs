//! Tells which tasks are within their namespace's minimum run time. Only another namespace's guarantee preempts them.

use super::preemption::active_claims;
use crate::base::injected_bug::OutageBug;
use crate::brain::env::Env;
use crate::model::{Claim, ClaimState};

/// The minimum run time of a namespace's tasks, in ms. It is 0 if there is none.
pub(in crate::brain) fn min_runtime_ms(env: &Env, namespace: &str) -> u64 {
    if env.cx.outage_bug == Some(OutageBug::IgnoreMinRuntime) {
        return 0;
    }
    env.state.index().namespaces.get(namespace).map_or(0, |namespace| namespace.policy.min_runtime_ms)
}

pub(in crate::brain) fn is_within_min_runtime(env: &Env, claim: &Claim) -> bool {
    remaining_ms(env, claim) > 0
}

/// The time until the next task has had its minimum run time, in ms. No record marks that moment.
pub(in crate::brain) fn next_min_runtime_end_ms(env: &Env) -> Option<u64> {
    let namespaces = env.state.index().namespaces.iter().filter(|namespace| namespace.policy.min_runtime_ms > 0);
    let claims = namespaces.flat_map(|namespace| active_claims(env, &namespace.name));
    claims.map(|claim| remaining_ms(env, claim)).filter(|ms| *ms > 0).min()
}

fn remaining_ms(env: &Env, claim: &Claim) -> u64 {
    let min_ms = min_runtime_ms(env, &claim.task.app.namespace);
    if min_ms == 0 || claim.state >= ClaimState::Stopping || claim.need.is_spare() {
        return 0;
    }

    // A task that is still starting counts too, because the rest of its gang may already run.
    let since = claim.started_at.unwrap_or(claim.accepted_at);

    // The task's own machine has the last word, and measures with the clock that wrote the claim.
    let is_own = env.state.index().claim_of(&env.cx.me(), &claim.id).is_some();
    let wall = if is_own { env.cx.now().wall } else { env.majority_now().wall };
    since.saturating_add(min_ms).saturating_sub(wall)
}
