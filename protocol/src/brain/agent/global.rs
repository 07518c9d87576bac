//! Stops the tasks of global services last when a machine drains or shuts down.
//!
//! A global service, such as a log shipper or a proxy, serves the other tasks of its machine. The machine itself
//! defers the stop, because only it knows at once when those tasks have ended. This works with a steward of any version.

use crate::base::ids::ClaimId;
use crate::brain::Brain;
use crate::market::bidder::LocalClaim;
use crate::model::{ClaimState, Mode};
use crate::wire::StopReason;

/// For how long after an undrain a stop command for a global task may date from the drain, in ms.
const STALE_MS: u64 = 2_000;

impl Brain {
    /// Whether a claim belongs to a long-running global service that is still desired.
    fn is_global(&self, mine: &LocalClaim) -> bool {
        let task = &mine.claim.task;
        let document = self.state.documents().get(&task.app).filter(|document| !document.deleted);
        let service = document.and_then(|document| document.spec.services.get(&task.service));
        service.is_some_and(|service| service.mode == Mode::Global && service.replicas > 0 && !service.is_batch())
    }

    /// Whether this machine has a container of any other kind of service.
    fn runs_other_tasks(&self) -> bool {
        self.agent.bidder.claims.values().any(|mine| !mine.claim.state.has_ended() && !self.is_global(mine))
    }

    /// Stops a claim, unless it is a global task that must outlast the other tasks of this draining machine.
    pub(super) fn stop_or_defer(&mut self, id: ClaimId, why: StopReason) {
        // A steward reports a global task on a draining machine as unwanted.
        let is_drain = matches!(why, StopReason::Unwanted | StopReason::Draining) && self.drains();
        let is_global = |mine: &LocalClaim| mine.claim.state == ClaimState::Running && self.is_global(mine);
        let is_global = self.agent.bidder.claims.get(&id).is_some_and(is_global);
        if is_global && why == StopReason::Unwanted && self.cx.now().ms < self.agent.stale_stops_until_ms {
            // The steward repeats the command if it still applies.
            return;
        }
        if is_drain && is_global && self.runs_other_tasks() {
            let reason = self.agent.deferred.entry(id).or_insert(why);
            if why == StopReason::Draining {
                *reason = why;
            }
        } else {
            // The reason of a shutdown takes precedence, because it makes the steward wait for this machine's return.
            let deferred = self.agent.deferred.remove(&id).filter(|_| is_drain);
            self.stop_claim(id, deferred.unwrap_or(why));
        }
    }

    /// Stops all tasks for a shutdown, the global ones last.
    pub(in crate::brain) fn stop_for_shutdown(&mut self) {
        let all: Vec<ClaimId> = self.agent.bidder.claims.keys().copied().collect();
        all.into_iter().for_each(|id| self.stop_or_defer(id, StopReason::Draining));
    }

    /// Carries out the deferred stops once the other tasks have ended. The end of the drain cancels them, except in a
    /// shutdown.
    pub(super) fn stop_deferred(&mut self) {
        if self.agent.deferred.is_empty() {
            return;
        }
        if !self.drains() {
            self.agent.stale_stops_until_ms = self.cx.now().ms + STALE_MS;
            self.agent.deferred.retain(|_, why| *why == StopReason::Draining);
        }
        if !self.runs_other_tasks() {
            std::mem::take(&mut self.agent.deferred).into_iter().for_each(|(id, why)| self.stop_claim(id, why));
        }
    }
}
