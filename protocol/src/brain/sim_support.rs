//! Simulator support: many brains in one process that share memory, and injected bugs.

use crate::base::injected_bug::InjectedBug;
use crate::base::time::Now;
use crate::brain::{Brain, Config};
use crate::effect::Effect;
use crate::membership::Membership;

impl Brain {
    /// Another peer's brain, whose disk remembers the same ledger as this brain holds: what both hold alike is held
    /// once, until either changes it. So a thousand peers live in one process. `local`: what that disk holds beside.
    pub fn beside(&self, config: Config, local: Vec<(String, Vec<u8>)>, now: Now) -> (Self, Vec<Effect>) {
        let last = self.state.ledger().owner(&config.me).map_or(0, crate::ledger::Owner::top);
        let members = |me, tuning, remembered: Option<&[u8]>, now| {
            Membership::beside(self.cluster.members(), me, tuning, remembered, now)
        };
        Self::start(config, last, local, now, members, |brain| brain.read_beside(self))
    }

    /// What this brain and another hold alike, though each has read it for itself, they hold once from now on.
    pub fn share(&mut self, other: &Brain) {
        self.state.share(&other.state);
        self.steward.share(&other.steward);
    }

    /// Throws a switch of the simulator's, right after the brain was made.
    #[doc(hidden)]
    pub fn plant(&mut self, plant: InjectedBug) {
        self.cx.inject(plant);
    }

    /// Takes over what another brain, which has only just begun, has read of the same ledger.
    fn read_beside(&mut self, other: &Brain) {
        self.state.start_from(&other.state);
        self.state.documents().keys().for_each(|app| self.dirty.touch(app.clone()));
        self.steward.beside(&other.steward);
        self.dirty.notify_machines();
        self.dirty.mark_members();
        self.cluster.links_stale();
        self.gossip.buried_beside(&other.gossip);
    }
}
