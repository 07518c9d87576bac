//! Simulator support: many brains in one process that share memory, and injected bugs.

use crate::action::Action;
use crate::base::injected_bug::InjectedBug;
use crate::base::time::Now;
use crate::brain::{Brain, Config};
use crate::membership::Membership;

impl Brain {
    /// Creates the brain of another peer whose disk holds the same ledger as this one.
    ///
    /// The two share memory until either changes it, which lets a thousand peers run in one process. `local` holds that
    /// disk's unreplicated values. The new brain advertises the same protocol version as this one.
    pub fn boot_beside(&self, config: Config, local: Vec<(String, Vec<u8>)>, now: Now) -> (Self, Vec<Action>) {
        self.start_beside(config, self.env.cx.protocol(), local, now)
    }

    /// Like [`Brain::boot_beside`], for a brain that advertises `protocol`.
    pub(crate) fn start_beside(
        &self,
        config: Config,
        protocol: u32,
        local: Vec<(String, Vec<u8>)>,
        now: Now,
    ) -> (Self, Vec<Action>) {
        let last = self.env.state.ledger().owner(&config.me).map_or(0, crate::ledger::Owner::top);
        let members = |me, tuning, remembered: Option<&[u8]>, now| {
            Membership::beside(self.env.peers.members(), me, tuning, remembered, now)
        };
        Self::start(config, protocol, last, local, now, members, |brain| brain.restore_shared(self))
    }

    /// Deduplicates the memory of equal state in this brain and another brain in the same process.
    pub fn share(&mut self, other: &Brain) {
        self.env.state.share(&other.env.state);
        self.env.assignment.share(&other.env.assignment);
    }

    /// Injects a bug for the simulator. Call it right after creating the brain.
    #[doc(hidden)]
    pub fn plant(&mut self, plant: InjectedBug) {
        self.env.cx.inject(plant);
    }

    /// Takes over the state that another newly started brain has built from the same ledger.
    fn restore_shared(&mut self, other: &Brain) {
        self.env.state.start_from(&other.env.state);
        self.env.state.documents().keys().for_each(|app| self.env.dirty.touch(app.clone()));
        self.env.state.journals().keys().for_each(|app| self.frameworks.journal_changed(app.clone()));
        self.env.assignment = other.env.assignment.clone();
        self.env.dirty.notify_machines();
        self.env.dirty.mark_members();
        self.env.dirty.mark_links();
        self.gossip.copy_tombstones(&other.gossip);
    }
}
