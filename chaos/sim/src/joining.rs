//! The operator's part in joining: starting new machines, and reinstalling those whose admission was undone.

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_foresee::engine::Joining;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::Stored;

use crate::invariants::settles;
use crate::world::World;

impl World {
    /// Starts joining a machine at `at_ms`. It retries until it is a member.
    pub fn join(&mut self, newcomer: usize, at_ms: u64) {
        Joining::join(self, newcomer, at_ms);
    }

    /// Starts the daemon of a machine that has received its chain of admissions.
    pub fn start_admitted(&mut self, machine: usize, chain: Vec<Arc<Stored>>) {
        Joining::start_admitted(self, machine, chain);
    }

    /// Reinstalls and rejoins the machines whose admission was undone because their introducer was removed, as an
    /// operator would. A machine that was removed without such a reason is left for the invariants to find.
    pub(super) fn rejoin_undone_machines(&mut self) {
        let mut out: BTreeSet<PeerId> = self.machines.iter().filter(|one| one.departed).map(|one| one.id).collect();
        let next = |out: &BTreeSet<PeerId>| {
            self.introducers
                .iter()
                .find(|(peer, by)| !out.contains(*peer) && !by.is_disjoint(out))
                .map(|(peer, _)| *peer)
        };
        while let Some(peer) = next(&out) {
            out.insert(peer);
        }
        let is_undone = |peer: &&PeerId| {
            settles::honest(self).filter_map(|at| settles::look(self, at)).any(|view| view.has_departed(peer))
        };
        let undone: Vec<usize> = out.iter().filter(is_undone).filter_map(|peer| self.current(peer)).collect();
        for machine in undone {
            if self.machines[machine].joined {
                self.lose_disk(machine, false);
            } else if self.machines[machine].belongs() {
                // It is still retrying, with an identity that the cluster now rejects.
                self.reinstall(machine);
            }
        }
    }
}
