//! Delivers the queued changes to the components, oldest first.

use crate::brain::Brain;
use crate::brain::confined::Confined;
use crate::brain::env::{Change, Signal};

impl Brain {
    /// Delivers changes until the queue is empty. Only a removal of this machine makes a component write in response,
    /// and it stops each task once, so the loop ends.
    pub(in crate::brain) fn deliver_changes(&mut self) {
        while let Some(change) = self.env.next_change() {
            match change {
                Change::Applied(applied) => {
                    self.agent.observe(&mut self.env, &applied);
                    Confined::observe(&mut self.env, &applied);
                    self.cluster.observe(&applied);
                    self.steward.observe(&mut self.env, &applied);
                    self.frameworks.observe(&applied);
                    self.moves.observe(&self.env.cx, &applied);
                    self.copies.observe(&self.env, &applied);
                }
                Change::Signal(signal) => self.signalled(signal),
            }
        }
    }

    fn signalled(&mut self, signal: Signal) {
        let now_ms = self.env.cx.now().ms;
        match signal {
            Signal::SyncWanted(peer) => self.gossip.request_sync(peer),
            Signal::Liveness { owner, key, from } => {
                self.gossip.forward_liveness(&mut self.env.cx, &self.env.state, owner, &key, from);
            }
            Signal::Restored(records) => self.gossip.track_tombstones(&self.env.cx, &records),
            Signal::Described => self.gossip.machine_described(now_ms),
            Signal::DiskChanged => self.gossip.report_disk_change(&self.env),
            Signal::Witnessed(by) => self.retention.witnessed(&self.env, by),
            Signal::Removed => self.agent.stop_everything(&mut self.env),
            Signal::Slept => self.steward.settle_again(&mut self.env),
            Signal::AwardConfirmed(bid) => self.steward.send_award_now(&self.env.cx, &bid),
            Signal::RunHeld { app, by } => self.requests.handle_run_held(&self.env, &app, by),
            Signal::Verdict(peer) => self.copies.machine_changed(now_ms, &peer),
            Signal::MachineDown(peer) => self.identity.machine_down(now_ms, &peer),
        }
    }
}
