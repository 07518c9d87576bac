//! The one rule for which peers may perform a duty. A duty is background work that one peer does for the cluster.
//!
//! A peer is *eligible* if it is alive or suspect, has not departed, and supports the duty's protocol. Each duty ranks the
//! eligible peers in its own way. A ranking must never change, or peers of two versions would choose differently.
//!
//! The chosen peer *acts* only after its first contact, because its ledger may be old. The others cannot see that wait, so
//! it does not pass the duty on. The wait has a deadline, and no duty needs a majority to be chosen, so a lone survivor
//! acts too. The end of the wait notifies the watchers of machines, so a worker needs no timer for it.
//!
//! The choice is no lock. Each side of a partition chooses a peer, and views differ for a moment after any failure.
//! The rankings for orders and backups also use the cluster's time. If no clocks agree, they can choose several peers or none.
//!
//! | Duty | Ranking | If two peers perform it |
//! |---|---|---|
//! | Notifications | `worker_for` | An event can arrive twice, with the same ID. The journals merge. |
//! | Sources | `worker_for` | Both deploy. The remaining worker finds the other's changes, and deploys the branch again. |
//! | Followed images | `worker_for` | Both deploy the tag's digest, and both judge its rollout. |
//! | The standing forecast | `worker_for` | Both compute and report it, which changes nothing in the cluster. |
//! | The keeper of certificates | `certificate_keeper` | Both may create an authority. The older one stays, and clients that trust the other must fetch the root again. |
//! | Orders of certificates | `Planner::ranking` | The later announcement is withdrawn. Across a partition both may order, which counts against the directory's limits. A minority waits longer for that reason. |
//! | Machine pools | `pool_controller` | Both reserve slots in the lock group first, so a pool stays within its maximum. |
//! | Pulls of images | `nearest` | A layer is pulled twice, and each coordinator paces the registry's requests on its own. |
//! | The scheduled backup | `History::runner` | The repository gets two backups. A peer with a stale state refuses to write one. |
//! | Floating addresses | `floating_survey` | The address can be on both machines until they hear of each other. The terms in their reports then decide. |
//! | Stopping and starting a restored app | `restore_runner` | Both make the same change. Both may also create a missing volume, and the record then shows a conflict if one aborts. |

use super::Env;
use crate::base::ids::PeerId;
use crate::membership::State;
use crate::wire::{PROTOCOL_POOL, PROTOCOL_V6};

/// A kind of work for which the peers choose one of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Work that is named by a key, such as the notifications of one target.
    Keyed,
    Certificates,
    Pools,
    Pulls,
    Backup,
    Floating,
    Restore,
}

impl Duty {
    /// The protocol that a peer needs for the duty. `None` if every version performs it.
    fn protocol(self) -> Option<u32> {
        match self {
            Duty::Pulls => None,
            Duty::Restore => Some(PROTOCOL_V6),
            Duty::Keyed | Duty::Certificates | Duty::Pools | Duty::Backup | Duty::Floating => Some(PROTOCOL_POOL),
        }
    }
}

impl Env {
    /// Whether a peer may be chosen for a duty.
    pub(crate) fn is_eligible_for(&self, duty: Duty, peer: &PeerId) -> bool {
        self.peers.members().state(peer) <= State::Suspect
            && !self.state.index().departed.contains_key(peer)
            && duty.protocol().is_none_or(|protocol| self.state.supports(peer, protocol))
    }

    /// The peers that may be chosen for a duty, in ID order.
    pub(crate) fn eligible_for(&self, duty: Duty) -> impl Iterator<Item = PeerId> {
        self.peers.members().live().filter(move |peer| self.is_eligible_for(duty, peer))
    }

    /// Whether this peer performs a duty for which a ranking has chosen `chosen`.
    pub(crate) fn acts_as(&self, chosen: Option<PeerId>, now_ms: u64) -> bool {
        chosen == Some(self.cx.me()) && !self.awaits_first_contact(now_ms)
    }

    /// Whether this peer has just restarted, and still waits for the first contact with another one.
    pub(crate) fn awaits_first_contact(&self, now_ms: u64) -> bool {
        self.cx.writer().is_in_doubt(now_ms)
    }

    /// Resumes this peer's writes and duties if they wait for the first contact, and notifies the watchers.
    pub(in crate::brain) fn end_first_contact_wait(&mut self) {
        if self.cx.writer().doubt_deadline().is_some() {
            self.cx.resume_writes();
            self.dirty.notify_machines();
        }
    }

    /// Ends the wait at its deadline.
    pub(in crate::brain) fn first_contact_tick(&mut self) {
        if !self.awaits_first_contact(self.cx.now().ms) {
            self.end_first_contact_wait();
        }
    }
}

#[cfg(test)]
mod tests;
