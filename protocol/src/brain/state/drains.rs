//! Reads the record of a machine's drains, and times the successors of its tasks.

use super::State;
use crate::base::codec::decode;
use crate::base::ids::{ClaimId, PeerId};
use crate::model::setting::{CLUSTER, Topic, key};
use crate::model::{Claim, ClaimState, Health};
use crate::steward::drain::Drains;

impl State {
    /// A machine's latest drains. A peer of protocol 5 records none.
    pub(crate) fn drains_of(&self, peer: &PeerId) -> Drains {
        let owners = self.index.reports.get(&key(Drains::NAME, CLUSTER, Drains::REPORT));
        let value = owners.and_then(|owners| owners.get(peer)).and_then(|entry| entry.value.as_deref());
        value.and_then(|value| decode(value).ok()).unwrap_or_default()
    }

    /// Notes when a task becomes ready in a slot that also has a claim on a draining machine.
    pub(super) fn time_successor(&mut self, now_ms: u64, id: ClaimId, before: Option<&Claim>, after: Option<&Claim>) {
        let is_ready = |claim: &&Claim| claim.state == ClaimState::Running && claim.health.serves();
        let Some(claim) = after.filter(is_ready) else {
            self.ready_successors.remove(&id);
            return;
        };
        if claim.attempt <= 1 || before.filter(is_ready).is_some() {
            return;
        }

        let task = &claim.task;
        let entries = self.index.slots(&task.app, &task.service).and_then(|slots| slots.get(&task.slot));
        if entries.into_iter().flatten().any(|entry| self.is_draining(&entry.owner)) {
            self.ready_successors.insert(id, now_ms);
        }
    }

    /// When this peer saw the successor of a drained task become ready, in monotonic ms.
    pub(crate) fn successor_ready_ms(&self, id: &ClaimId) -> Option<u64> {
        self.ready_successors.get(id).copied()
    }

    /// Notes when a task that is not ready begins to stop on a draining machine.
    pub(super) fn note_unready_stop(
        &mut self,
        owner: &PeerId,
        id: ClaimId,
        before: Option<&Claim>,
        after: Option<&Claim>,
    ) {
        let Some(after) = after else {
            self.unready_at_stop.remove(&id);
            return;
        };
        let Some(before) = before.filter(|before| before.state == ClaimState::Running) else { return };

        // This peer may have missed the record in which the task became ready.
        let was_ready = before.health.serves() || (after.state == ClaimState::Stopping && after.health.serves());
        if after.state >= ClaimState::Stopping && !was_ready && self.is_draining(owner) {
            self.unready_at_stop.insert(id, before.health);
        }
    }

    /// The last health of a drained task, if this peer saw it stop while it was not ready.
    pub(crate) fn unready_at_stop(&self, id: &ClaimId) -> Option<Health> {
        self.unready_at_stop.get(id).copied()
    }

    /// Whether a machine's working tasks stay for as long as their successors fail.
    pub(crate) fn holds_drain(&self, peer: &PeerId) -> bool {
        // A machine that shuts down cannot wait.
        if !self.index.machines.get(peer).is_some_and(|machine| machine.draining && !machine.switched_off) {
            return false;
        }

        // A drain without a record could not be forced.
        let is_unforced = self.drains_of(peer).all.last().is_some_and(|drain| !drain.is_forced);
        is_unforced && !self.must_leave_pool(peer)
    }

    /// Whether a machine's pool is being removed or exceeds its maximum. The pool undoes any other drain that is held
    /// up, but it would wait for this one forever.
    fn must_leave_pool(&self, peer: &PeerId) -> bool {
        let Some(pool) = self.pool_of(peer) else { return false };
        let members = self.index.machines.keys().filter(|other| !self.index.departed.contains_key(*other));
        let size = members.filter(|other| self.pool_of(other).is_some_and(|of| of.spec.name == pool.spec.name)).count();
        size > pool.bounds().1 as usize
    }
}
