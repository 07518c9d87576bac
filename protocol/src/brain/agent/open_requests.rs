//! Lets a stopping task finish the requests that proxies have sent to it.
//!
//! A proxy closes its connections to a task that has left its table as soon as they are idle. After the drain period,
//! the executor therefore only waits for those connections to end, and no proxy needs to report anything.

use super::Agent;
use super::order::may_wait;
use crate::action::Action;
use crate::base::ids::ClaimId;
use crate::brain::env::Env;
use crate::model::Claim;
use crate::model::app::OPEN_REQUESTS_MS;

impl Agent {
    /// The ports of a stopping task at which requests may be open. There are none if the stop cannot wait, or has waited.
    pub(super) fn ports_to_await(&self, env: &Env, id: &ClaimId) -> Vec<u16> {
        let Some(mine) = self.bidder.claims.get(id) else { return Vec::new() };
        let is_live = mine.started && !mine.claim.state.has_ended();
        // After a restart of this peer, the reason is unknown.
        let waits = is_live && mine.stopping.is_none_or(|why| may_wait(env, why)) && !self.awaited.contains(id);
        if waits { env.state.routed_ports(&mine.claim) } else { Vec::new() }
    }

    /// Extends the drain period of a routed task until its open requests have ended. Returns whether it did.
    pub(super) fn await_requests(&mut self, env: &mut Env, claim: ClaimId) -> bool {
        let ports = self.ports_to_await(env, &claim);
        if ports.is_empty() {
            return false;
        }
        self.awaited.insert(claim);
        self.draining.insert(claim, env.cx.now().ms + OPEN_REQUESTS_MS);
        env.cx.emit(Action::AwaitRequests { claim, ports });
        true
    }

    /// Withholds the address of an ended task if proxies may still know it.
    pub(super) fn rest_address(&mut self, env: &Env, claim: &Claim) {
        if let Some(address) = claim.address.filter(|_| !env.state.routed_ports(claim).is_empty()) {
            self.bidder.resting.add(address, &claim.task.app.namespace, env.cx.now().ms);
        }
    }

    pub(in crate::brain) fn requests_ended(&mut self, env: &Env, claim: ClaimId) {
        if let Some(until_ms) = self.draining.get_mut(&claim) {
            *until_ms = env.cx.now().ms;
        }
    }
}
