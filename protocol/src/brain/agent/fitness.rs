//! Publishes the abilities that this machine lacks, and gives up the claims that cannot start without them.

use super::Agent;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::Needs;
use crate::ledger::record::Kind;
use crate::model::fitness::{Ability, GIVEN_UP};
use crate::model::volume_move::bounded_reason;
use crate::model::{Claim, ClaimState, Guard, OnLost};
use crate::wire::StopReason;

impl Agent {
    /// Records why this machine lacks an ability, or deletes that record. An unchanged result writes nothing.
    pub(in crate::brain) fn tried(&mut self, env: &mut Env, ability: Ability, result: Result<(), String>) {
        let reason = result.err().map(|reason| bounded_reason(&reason));
        let recorded = env.state.index().lacks.get(&env.cx.me()).and_then(|lacks| lacks.get(&ability));
        if recorded == reason.as_ref() {
            return;
        }
        env.write_and_apply(Kind::LACK, ability.key(), reason.as_ref().map(encode), Urgency::Now);

        if reason.is_some() {
            self.give_up_unstartable(env);
        } else {
            self.keep_global_room(env);
            self.capacity_freed = true;
        }
    }

    /// Stops the claims that have not started and need an ability that this machine lacks. A stopped claim is no
    /// failure, so its steward places the task again whatever its restart policy.
    pub(super) fn give_up_unstartable(&mut self, env: &mut Env) {
        // Until the executor has reported, a claim that seems to be starting may have a running task.
        if !self.found {
            return;
        }

        let me = env.cx.me();
        let mut stops = Vec::new();
        for local in self.bidder.claims.values().filter(|local| local.claim.state <= ClaimState::Starting) {
            let Some(spec) = &local.spec else { continue };
            // The lock group grants no second start, so this machine is the task's only chance.
            if spec.guard == Some(Guard::Once) && local.claim.fence.is_some() {
                continue;
            }
            if let Some(lack) = Needs::of_task(spec).unmet_on(env, &me) {
                stops.push((local.claim.id, format!("{GIVEN_UP}{lack}")));
            }
        }

        // The closed enum has no reason of its own for this. This one stops at once.
        for (id, reason) in stops {
            self.stop_claim_because(env, id, StopReason::Readdressed, &reason);
        }
    }
}

/// Completes a claim that was given up for `reason`, and has now ended.
pub(super) fn end_given_up(env: &Env, claim: &mut Claim, reason: Option<String>) {
    // The executor only knows that the start was cancelled.
    claim.reason = reason;

    // The task can have started just before the stop arrived. That is a loss if its runs are limited.
    let service = env.state.desired_service(&claim.task.app, &claim.task.service);
    let may_run_again = service.is_some_and(|service| service.on_lost == OnLost::Replace);
    if claim.started_at.is_some() && !may_run_again {
        claim.state = ClaimState::Failed;
    }
}
