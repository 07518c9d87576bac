//! Machines that are switched off in good order, and on again.
//!
//! One that goes down drains until its next start, and so it is no loss: others replace its tasks at once. Where all go down
//! together nobody does, and the first to be back would be given everything, for good. So a peer that returns gives those
//! that went down with it a minute to do the same, and each machine's tasks are given out when that machine is back.

use std::collections::BTreeSet;

use super::Brain;
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::model::Machine;
use crate::wire::StopReason;

/// For so long after its own start a peer waits for the others, ms.
const RETURN_MS: u64 = 60_000;

/// The machines that were switched off when this one was, and are not back.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    machines: BTreeSet<PeerId>,
    /// Monotonic, ms.
    until_ms: u64,
}

impl Brain {
    /// This machine goes down: its tasks end, and it takes no others. A drain that a person began stays theirs to end.
    pub(super) fn shut_down(&mut self) {
        if let Some(machine) = self.own_machine().filter(|machine| !machine.draining) {
            self.write_machine(Machine { draining: true, switched_off: true, ..machine });
        }
        self.machine.returns = false;
        self.end_all(StopReason::Draining);
    }

    /// At the start: finds in the ledger who went down with this machine.
    pub(super) fn restore_awaited(&mut self) {
        if self.is_switched_off(&self.me) {
            let others = self.readings.machines.keys().filter(|peer| **peer != self.me && self.is_switched_off(peer));
            self.awaited = Awaited { machines: others.copied().collect(), until_ms: self.now.ms + RETURN_MS };
            self.machine.returns = true;
        }
    }

    /// A machine that was switched off knows what is left of its tasks, and takes work again.
    pub(super) fn switch_on(&mut self) {
        if std::mem::take(&mut self.machine.returns)
            && let Some(machine) = self.own_machine().filter(|machine| machine.switched_off)
        {
            self.write_machine(Machine { draining: false, switched_off: false, ..machine });
        }
    }

    /// There is news of a machine: nobody waits for one that is back, or that was taken out.
    pub(super) fn see_return(&mut self, peer: &PeerId) {
        let state = self.members.state(peer);
        if state == State::Left || state == State::Alive && !self.is_switched_off(peer) {
            self.awaited.machines.remove(peer);
        }
    }

    /// Until when the tasks that a machine had wait for it to be switched on again: monotonic, ms.
    pub(crate) fn awaited_until(&self, now_ms: u64, machine: &PeerId) -> Option<u64> {
        let Awaited { machines, until_ms } = &self.awaited;
        (now_ms < *until_ms && machines.contains(machine)).then_some(*until_ms)
    }

    /// Until when any machine is waited for.
    pub(crate) fn awaits_until(&self, now_ms: u64) -> Option<u64> {
        self.awaited_until(now_ms, self.awaited.machines.first()?)
    }

    fn is_switched_off(&self, peer: &PeerId) -> bool {
        self.readings.machines.get(peer).is_some_and(|machine| machine.switched_off)
    }
}
