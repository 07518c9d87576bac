//! Queries about the free space of disks, and about full and stalled ones.

use super::View;
use crate::base::ids::PeerId;
use crate::membership::State;

/// The maximum number of machines that the warning names.
const NAMED_MAX: usize = 8;

impl View<'_> {
    /// How long this peer's current write to its ledger has been in progress, in ms. 0 if there is none.
    pub fn write_pending_ms(&self) -> u64 {
        self.brain.commit_began_ms().map_or(0, |began_ms| self.now.ms.saturating_sub(began_ms))
    }

    /// The bytes that were left on a machine's disk at its last known measurement.
    pub(super) fn disk_free(&self, peer: &PeerId) -> Option<u64> {
        match *peer == self.brain.me() {
            true => self.brain.agent.disk_free(),
            false => self.brain.index().vitals.get(peer)?.signed.vitals.disk_free(),
        }
    }

    /// A warning about the other live machines that report a full disk. The driver checks this machine's own.
    pub fn full_disks(&self) -> Option<String> {
        let reports = self.brain.index().vitals.iter().filter(|(_, report)| report.signed.vitals.is_disk_full());
        let others = reports.map(|(peer, _)| peer).filter(|peer| **peer != self.brain.me());
        let live = others.filter(|peer| self.brain.members().state(peer) <= State::Suspect);
        let mut names: Vec<String> = live.map(|peer| self.name_of(peer)).collect();
        names.sort();
        let more = names.len().saturating_sub(NAMED_MAX);
        names.truncate(NAMED_MAX);
        names.extend((more > 0).then(|| format!("and {more} more machines")));
        (!names.is_empty())
            .then(|| format!("the disk is full on {}; no task starts there until space is freed", names.join(", ")))
    }
}
