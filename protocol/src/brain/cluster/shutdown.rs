//! Machines that are switched off in good order, and on again.
//!
//! One that goes down drains until its next start, and so it is no loss: others replace its tasks at once. Where all go down
//! together nobody does, and the first to be back would be given everything, for good. So a peer that returns gives those
//! that went down with it a minute to do the same, and each machine's tasks are given out when that machine is back.

use std::collections::BTreeSet;

use super::Cluster;
use crate::base::ids::PeerId;
use crate::brain::Brain;
use crate::brain::context::Context;
use crate::brain::state::State;
use crate::membership;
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

impl Cluster {
    /// At the start: finds in the ledger who went down with this machine.
    pub(in crate::brain) fn restore_awaited(&mut self, cx: &Context, state: &State) {
        if state.is_switched_off(&cx.me()) {
            let others = state.index().machines.keys().filter(|peer| **peer != cx.me() && state.is_switched_off(peer));
            self.awaited = Awaited { machines: others.copied().collect(), until_ms: cx.now().ms + RETURN_MS };
            self.resuming = true;
        }
    }
}

impl Brain {
    /// This machine goes down: its tasks end, and it takes no others. A drain that a person began stays theirs to end.
    pub(in crate::brain) fn shut_down(&mut self) {
        if let Some(machine) = self.own_machine().filter(|machine| !machine.draining) {
            self.write_machine(Machine { draining: true, switched_off: true, ..machine });
        }
        self.cluster.resuming = false;
        self.end_all(StopReason::Draining);
    }

    /// A machine that was switched off knows what is left of its tasks, and takes work again.
    pub(in crate::brain) fn switch_on(&mut self) {
        if std::mem::take(&mut self.cluster.resuming)
            && let Some(machine) = self.own_machine().filter(|machine| machine.switched_off)
        {
            self.write_machine(Machine { draining: false, switched_off: false, ..machine });
        }
    }

    /// There is news of a machine: nobody waits for one that is back, or that was taken out.
    pub(super) fn see_return(&mut self, peer: &PeerId) {
        let state = self.cluster.members.state(peer);
        if state == membership::State::Left || state == membership::State::Alive && !self.state.is_switched_off(peer) {
            self.cluster.awaited.machines.remove(peer);
        }
    }

    /// Until when the tasks that a machine had wait for it to be switched on again: monotonic, ms.
    pub(crate) fn awaited_until(&self, now_ms: u64, machine: &PeerId) -> Option<u64> {
        let Awaited { machines, until_ms } = &self.cluster.awaited;
        (now_ms < *until_ms && machines.contains(machine)).then_some(*until_ms)
    }

    /// Until when any machine is waited for.
    pub(crate) fn awaits_until(&self, now_ms: u64) -> Option<u64> {
        self.awaited_until(now_ms, self.cluster.awaited.machines.first()?)
    }
}
