//! The lock group's side of hard limits and disruption budgets. The decisions are the production code; the store is the
//! model in `leases`.

use rialto_protocol::Event;
use rialto_protocol::permits::PermitRequest;
use rialto_protocol::rights::{RightsRequest, RightsResponse};

use crate::world::{SimEvent, World};

/// The timeout of a request, in µs.
const REQUEST_TIMEOUT_US: u64 = 2_000_000;
/// The longest time for which a stalled voter keeps a request before it performs it, in µs.
const STALLED_US_MAX: u64 = 10_000_000;

/// A brain's request to the lock group.
#[derive(Clone, Debug)]
pub(crate) enum LockTransaction {
    Rights(RightsRequest),
    Permits(PermitRequest),
}

impl World {
    /// Sends a brain's request to the lock group.
    pub(super) fn send_transaction(&mut self, machine: usize, request: LockTransaction) {
        let target = &self.machines[machine];
        let (process, is_allowed) = (target.process, target.lock_traffic && !target.departed);
        let loss = self.network.weather.loss;
        if !is_allowed || self.network.dice.chance(loss) || self.leader_for(machine).is_none() {
            return self.time_out(machine, process, request);
        }
        let is_late = self.network.dice.chance(loss);
        let delay_us = if is_late { self.network.dice.below(STALLED_US_MAX) } else { self.network.delay() };
        if is_late {
            self.time_out(machine, process, request.clone());
        }
        let reply_to = (!is_late).then_some((machine, process));
        self.schedule(self.now_us + delay_us, SimEvent::Transaction { request, reply_to });
    }

    /// Performs a request that has reached the leader. It takes effect even if its sender has crashed since.
    pub(super) fn serve_transaction(&mut self, request: LockTransaction, reply_to: Option<(usize, u64)>) {
        let event = match &request {
            LockTransaction::Rights(request) => {
                Event::Rights { namespace: request.namespace.clone(), result: Ok(self.transact(request)) }
            }
            LockTransaction::Permits(request) => {
                let permits = self.locks.permits.entry(request.name.clone()).or_default();
                permits.apply(request);
                Event::Permits { name: request.name.clone(), result: Ok(permits.clone()) }
            }
        };
        let Some((machine, process)) = reply_to else { return };
        if self.network.dice.chance(self.network.weather.loss) {
            return self.time_out(machine, process, request);
        }
        let distance_us = self.locks.leader.map_or(0, |leader| self.lock_distance_us(machine, leader));
        let at_us = self.now_us + self.network.delay() + distance_us;
        self.schedule(at_us, SimEvent::Feed { machine, process, event });
    }

    /// Performs an operator's request at a machine. Returns `None` if that machine reaches no quorum.
    pub fn request_rights(&mut self, machine: usize, request: &RightsRequest) -> Option<RightsResponse> {
        self.leader_for(machine).map(|_| self.transact(request))
    }

    pub(crate) fn transact(&mut self, request: &RightsRequest) -> RightsResponse {
        let book = self.locks.rights.entry(request.namespace.clone()).or_default();
        let response = book.apply(&request.operation);
        self.promises.hard_limits.observe(&request.namespace, &book.pool);
        response
    }

    fn time_out(&mut self, machine: usize, process: u64, request: LockTransaction) {
        let reason = "too few voters can be reached".to_string();
        let event = match request {
            LockTransaction::Rights(request) => Event::Rights { namespace: request.namespace, result: Err(reason) },
            LockTransaction::Permits(request) => Event::Permits { name: request.name, result: Err(reason) },
        };
        self.schedule(self.now_us + REQUEST_TIMEOUT_US, SimEvent::Feed { machine, process, event });
    }
}
