//! Stops the tasks of global services last when a machine drains or shuts down.
//!
//! A global service, such as a log shipper or a proxy, serves the other tasks of its machine. The machine itself
//! defers the stop, because only it knows at once when those tasks have ended. This works with a steward of any version.

use super::Agent;
use super::machine::drains;
use super::order::is_drain;
use crate::base::ids::ClaimId;
use crate::brain::env::Env;
use crate::market::bidder::LocalClaim;
use crate::model::{ClaimState, Mode};
use crate::wire::StopReason;

/// For how long after an undrain a stop command for a global task may date from the drain, in ms.
const STALE_MS: u64 = 2_000;

impl Agent {
    /// Whether this machine has a container of any other kind of service.
    fn runs_other_tasks(&self, env: &Env) -> bool {
        self.bidder.claims.values().any(|mine| !mine.claim.state.has_ended() && !is_global(env, mine))
    }

    /// Stops a claim, unless it is a global task that must outlast the other tasks of this draining machine.
    pub(super) fn stop_or_defer(&mut self, env: &mut Env, id: ClaimId, why: StopReason) {
        let is_drain = is_drain(env, why);
        let is_global = |mine: &LocalClaim| mine.claim.state == ClaimState::Running && is_global(env, mine);
        let is_global = self.bidder.claims.get(&id).is_some_and(is_global);
        if is_global && why == StopReason::Unwanted && env.cx.now().ms < self.stale_stops_until_ms {
            // The steward repeats the command if it still applies.
            return;
        }
        let can_be_last = || self.claim(&id).is_some_and(|claim| !self.needs_local_task(env, claim));
        if is_drain && is_global && self.runs_other_tasks(env) && can_be_last() {
            let reason = self.deferred.entry(id).or_insert(why);
            if why == StopReason::Draining {
                *reason = why;
            }
        } else {
            // The reason of a shutdown takes precedence, because it makes the steward wait for this machine's return.
            let deferred = self.deferred.remove(&id).filter(|_| is_drain);
            self.stop_claim(env, id, deferred.unwrap_or(why));
        }
    }

    /// Stops all tasks for a shutdown, the global ones last.
    pub(in crate::brain) fn stop_for_shutdown(&mut self, env: &mut Env) {
        self.order.is_shutdown = true;
        let all: Vec<ClaimId> = self.bidder.claims.keys().copied().collect();
        all.into_iter().for_each(|id| self.stop_or_defer(env, id, StopReason::Draining));
    }

    /// Carries out the deferred stops once the other tasks have ended. The end of the drain cancels them, except in a
    /// shutdown.
    pub(super) fn stop_deferred(&mut self, env: &mut Env) {
        if self.deferred.is_empty() {
            return;
        }
        if !drains(env) {
            self.stale_stops_until_ms = env.cx.now().ms + env.wait_for_all_ms(STALE_MS, 8);
            self.deferred.retain(|_, why| *why == StopReason::Draining);
        }
        if !self.runs_other_tasks(env) {
            std::mem::take(&mut self.deferred).into_iter().for_each(|(id, why)| self.stop_claim(env, id, why));
        }
    }
}

/// Whether a claim belongs to a long-running global service that is still desired.
fn is_global(env: &Env, mine: &LocalClaim) -> bool {
    let task = &mine.claim.task;
    let service = env.state.desired_service(&task.app, &task.service);
    service.is_some_and(|service| service.mode == Mode::Global && service.replicas > 0 && !service.is_batch())
}
