//! Graceful shutdown of a machine, and its return.
//!
//! A machine that shuts down drains until its next start, so other machines replace its tasks immediately. If all
//! machines shut down together, nothing is replaced, and the first to return would get every task permanently. A
//! returning peer therefore waits one minute for the machines that shut down with it. Each machine's tasks are placed
//! when that machine is back.

use std::collections::BTreeSet;

use super::Cluster;
use crate::base::ids::PeerId;
use crate::brain::Brain;
use crate::brain::context::Context;
use crate::brain::state::State;
use crate::membership;
use crate::model::Machine;

/// How long after its own start a peer waits for the other machines, in ms.
const RETURN_MS: u64 = 60_000;

/// The machines that shut down together with this one and have not returned.
#[derive(Debug, Default)]
pub(super) struct Awaited {
    machines: BTreeSet<PeerId>,
    /// Monotonic time, in ms.
    until_ms: u64,
}

impl Cluster {
    /// At startup, finds the machines in the ledger that shut down together with this one.
    pub(in crate::brain) fn restore_awaited(&mut self, cx: &Context, state: &State) {
        if state.is_switched_off(&cx.me()) {
            let others = state.index().machines.keys().filter(|peer| **peer != cx.me() && state.is_switched_off(peer));
            self.awaited = Awaited { machines: others.copied().collect(), until_ms: cx.now().ms + RETURN_MS };
            self.resuming = true;
        }
    }
}

impl Brain {
    /// Shuts this machine down: stops its tasks and accepts no new ones. A drain that a user started stays in force
    /// after the restart.
    pub(in crate::brain) fn shut_down(&mut self) {
        if let Some(machine) = self.own_machine().filter(|machine| !machine.draining) {
            self.write_machine(Machine { draining: true, switched_off: true, ..machine });
        }
        self.cluster.resuming = false;
        self.stop_for_shutdown();
    }

    /// Ends the drain of a machine that was shut down, now that it knows the state of its tasks.
    pub(in crate::brain) fn switch_on(&mut self) {
        if std::mem::take(&mut self.cluster.resuming)
            && let Some(machine) = self.own_machine().filter(|machine| machine.switched_off)
        {
            self.write_machine(Machine { draining: false, switched_off: false, ..machine });
        }
    }

    /// Stops waiting for a machine that has returned or was removed.
    pub(super) fn stop_awaiting(&mut self, peer: &PeerId) {
        let state = self.cluster.members.state(peer);
        if state == membership::State::Left || state == membership::State::Alive && !self.state.is_switched_off(peer) {
            self.cluster.awaited.machines.remove(peer);
        }
    }

    /// The monotonic time until which a machine's tasks wait for it to return, in ms.
    pub(crate) fn awaited_until(&self, now_ms: u64, machine: &PeerId) -> Option<u64> {
        let Awaited { machines, until_ms } = &self.cluster.awaited;
        (now_ms < *until_ms && machines.contains(machine)).then_some(*until_ms)
    }

    /// The monotonic time until which this peer waits for any machine, in ms.
    pub(crate) fn awaits_until(&self, now_ms: u64) -> Option<u64> {
        self.awaited_until(now_ms, self.cluster.awaited.machines.first()?)
    }
}
