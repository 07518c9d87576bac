//! The reactions to a silent machine that wait for the cluster's tolerance.
//!
//! A machine is down within seconds. Peers then route around it and replace its stateless tasks, which costs nothing if
//! it returns. Every reaction that would cost something asks this module when it is due.

use std::collections::BTreeSet;

use super::Env;
use crate::base::codec::decode;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::OutageBug;
use crate::membership::{Loss, State};
use crate::model::setting::{CLUSTER, Topic, key};
use crate::model::tolerance::Tolerance;
use crate::model::{Claim, ServiceSpec};
use crate::wire::market::Slot;

/// The monotonic times at which the tolerance for a machine or a task ends, in ms. The watchers are notified then.
#[derive(Debug, Default)]
pub(in crate::brain) struct ToleranceEnds(BTreeSet<u64>);

impl ToleranceEnds {
    pub fn deadline(&self) -> Option<u64> {
        self.0.first().copied()
    }
}

impl Env {
    pub(crate) fn tolerance(&self) -> Tolerance {
        let entry = self.state.index().setting(&key(Tolerance::NAME, CLUSTER, Tolerance::SETTING));
        let stored = entry.and_then(|entry| decode::<Tolerance>(entry.value.as_deref()?).ok());
        stored.filter(|tolerance| tolerance.fault().is_none()).unwrap_or_default()
    }

    /// The part of the tolerance that is left when a machine is marked down, in ms. A machine that has shut down or was
    /// removed gets none.
    pub(crate) fn patience_ms(&self, machine: &PeerId) -> u64 {
        let members = self.peers.members();
        let may_return = members.state(machine) == State::Down && !self.state.is_switched_off(machine);
        if !may_return || self.cx.outage_bug == Some(OutageBug::NoPatience) {
            return 0;
        }
        self.tolerance().machine_ms.saturating_sub(members.least_detection_ms(machine))
    }

    /// The delay between a machine being marked down and the replacement of a service's tasks, in ms.
    pub(crate) fn lost_after_ms(&self, service: &ServiceSpec, machine: &PeerId) -> u64 {
        let patience_ms = self.patience_ms(machine);
        let least_ms = if patience_ms > 0 && service.awaits_tolerance() { patience_ms } else { 0 };
        service.lost_after_ms().max(least_ms)
    }

    /// Whether a service's tasks on a machine are lost, if the machine is not known to be unreachable.
    pub(crate) fn loss(&self, service: &ServiceSpec, machine: &PeerId) -> Loss {
        self.peers.members().loss(self.cx.now(), machine, self.lost_after_ms(service, machine))
    }

    /// Whether a machine is down, and its task must not be harmed yet.
    pub(crate) fn tolerates(&self, now_ms: u64, machine: &PeerId, claim: &Claim) -> bool {
        self.tolerated_until(machine, claim).is_some_and(|until_ms| now_ms < until_ms)
    }

    /// Whether [`Env::tolerates`] holds for any task of a machine.
    pub(crate) fn tolerates_any(&self, now_ms: u64, machine: &PeerId) -> bool {
        self.state.index().claims_of(machine).any(|claim| self.tolerates(now_ms, machine, claim))
    }

    /// Whether [`Env::tolerates`] holds for a task in any of these slots. Their replacements must not preempt yet.
    pub(in crate::brain) fn tolerates_slots(&self, app: &AppId, service: &str, slots: &[Slot]) -> bool {
        let claims = self.state.index().slots(app, service);
        let mut entries = slots.iter().filter_map(|slot| claims?.get(&slot.slot)).flatten();
        entries.any(|entry| self.tolerates(self.cx.now().ms, &entry.owner, &entry.claim))
    }

    fn tolerated_until(&self, machine: &PeerId, claim: &Claim) -> Option<u64> {
        let members = self.peers.members();
        if members.state(machine) != State::Down || claim.state.has_ended() {
            return None;
        }
        let service = self.state.desired_service(&claim.task.app, &claim.task.service)?;
        let wait_ms = service.lost_after_ms.unwrap_or_else(|| self.patience_ms(machine));
        Some(members.since(machine)?.saturating_add(wait_ms))
    }

    /// Schedules the notifications for a machine about which the failure detector has a new verdict.
    pub(super) fn expect_end_of_tolerance(&mut self, machine: &PeerId) {
        if self.peers.members().state(machine) == State::Down {
            let claims = self.state.index().claims_of(machine);
            let ends: Vec<u64> = claims.filter_map(|claim| self.tolerated_until(machine, claim)).collect();
            self.tolerance_ends.0.extend(ends);
        }
    }

    pub(in crate::brain) fn tolerance_tick(&mut self) {
        while self.tolerance_ends.deadline().is_some_and(|end_ms| end_ms <= self.cx.now().ms) {
            self.tolerance_ends.0.pop_first();
            self.dirty.notify_machines();
        }
    }
}
