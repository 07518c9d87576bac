//! The lock group's side of hard limits and disruption budgets. The decisions are the production code; the store is the
//! model in `leases`.

use rialto_protocol::Event;
use rialto_protocol::permits::PermitRequest;
use rialto_protocol::rights::{RightsRequest, RightsResponse};

use super::{Driver, EngineEvent, Leases};

/// The timeout of a request, in µs.
const REQUEST_TIMEOUT_US: u64 = 2_000_000;
/// The longest time for which a stalled voter keeps a request before it performs it, in µs.
const STALLED_US_MAX: u64 = 10_000_000;

/// A brain's request to the lock group.
#[derive(Clone, Debug)]
pub enum LockTransaction {
    Rights(RightsRequest),
    Permits(PermitRequest),
}

/// Carries requests for rights and permits to the lock group.
pub trait Transactions: Driver {
    /// Sends a brain's request to the lock group.
    fn send_transaction(&mut self, machine: usize, request: LockTransaction) {
        let target = &self.machines()[machine];
        let (process, is_allowed) = (target.process, target.lock_traffic && !target.departed);
        let loss = self.network().weather.loss;
        if !is_allowed || self.network_mut().dice.chance(loss) || self.leader_for(machine).is_none() {
            return self.time_out(machine, process, request);
        }
        let is_late = self.network_mut().dice.chance(loss);
        let delay_us = if is_late { self.network_mut().dice.below(STALLED_US_MAX) } else { self.network_mut().delay() };
        if is_late {
            self.time_out(machine, process, request.clone());
        }
        let reply_to = (!is_late).then_some((machine, process));
        self.schedule(self.now_us() + delay_us, EngineEvent::Transaction { request, reply_to });
    }

    /// Performs a request that has reached the leader. It takes effect even if its sender has crashed since.
    fn serve_transaction(&mut self, request: LockTransaction, reply_to: Option<(usize, u64)>) {
        let event = match &request {
            LockTransaction::Rights(request) => {
                Event::Rights { namespace: request.namespace.clone(), result: Ok(self.transact(request)) }
            }
            LockTransaction::Permits(request) => {
                let permits = self.locks_mut().permits.entry(request.name.clone()).or_default();
                permits.apply(request);
                Event::Permits { name: request.name.clone(), result: Ok(permits.clone()) }
            }
        };
        let Some((machine, process)) = reply_to else { return };
        if self.network_mut().draw_loss() {
            return self.time_out(machine, process, request);
        }
        let distance_us = self.locks().leader.map_or(0, |leader| self.lock_distance_us(machine, leader));
        let at_us = self.now_us() + self.network_mut().delay() + distance_us;
        self.schedule(at_us, EngineEvent::Feed { machine, process, event });
    }

    fn transact(&mut self, request: &RightsRequest) -> RightsResponse {
        let book = self.locks_mut().rights.entry(request.namespace.clone()).or_default();
        let response = book.apply(&request.operation);
        self.on_rights_changed(&request.namespace);
        response
    }

    fn time_out(&mut self, machine: usize, process: u64, request: LockTransaction) {
        let reason = "too few voters can be reached".to_string();
        let event = match request {
            LockTransaction::Rights(request) => Event::Rights { namespace: request.namespace, result: Err(reason) },
            LockTransaction::Permits(request) => Event::Permits { name: request.name, result: Err(reason) },
        };
        self.schedule(self.now_us() + REQUEST_TIMEOUT_US, EngineEvent::Feed { machine, process, event });
    }
}

impl<T: Driver> Transactions for T {}
