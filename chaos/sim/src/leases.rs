//! What tests do to the engine's lock group, and the check that follows the deletion of its keys.

use rialto_foresee::engine::{Leases, Transactions};
use rialto_protocol::lease::TTL_SECONDS;
use rialto_protocol::rights::{RightsRequest, RightsResponse};

use crate::invariants::STRICT;
use crate::world::{SimEvent, World};

impl World {
    /// Deletes the lock key of every running singleton and leaves its lease, as an etcd client of an older peer can.
    pub fn delete_lock_keys(&mut self) {
        for queue in self.locks.queues.values_mut() {
            let now_ms = self.now_us / 1000;
            queue.retain(|place| !self.promises.strict.key_deleted(place.token as u64, now_ms));
        }
        // The holders must stop within one lease lifetime.
        self.schedule(self.now_us + TTL_SECONDS as u64 * 1_000_000, SimEvent::CheckLostKeys);
    }

    pub(super) fn check_lost_keys(&mut self) {
        let now_ms = self.now_us / 1000;
        let result = self.promises.strict.check_lost_keys(now_ms);
        self.promises.judge(STRICT, now_ms, result);
    }

    /// Performs an operator's request at a machine. Returns `None` if that machine reaches no quorum.
    pub fn request_rights(&mut self, machine: usize, request: &RightsRequest) -> Option<RightsResponse> {
        self.leader_for(machine).map(|_| self.transact(request))
    }

    /// Whether any machine can grant leases. If none can, tasks that need a lease stay pending.
    pub fn grants_leases(&self) -> bool {
        Leases::grants_leases(self)
    }
}
