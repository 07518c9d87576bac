//! Cluster membership: which machines belong to the cluster, which are alive, and how their clocks compare.
//!
//! - `members`: drives the failure detector and turns its commands into effects and records.
//! - `clocks`: estimates clock offsets from heartbeats.
//! - `admission`: invitations, and the admission of joining machines.
//! - `machine_record`: this machine's own record, and the requests that change it.
//! - `machine_labels`: the labels that users set on this machine while it runs.
//! - `removal`: permanent removal of a machine.
//! - `revocation`: revokes invitations, and undoes the admissions that were made without knowledge of that.
//! - `shutdown`: graceful shutdown, and the wait for other machines after a restart.
//! - `tokens`: creates and revokes users' tokens.
//! - `tls`: this machine's TLS listener, and the replacement of the cluster's TLS root.
//! - `versions`: refuses features that older members would misread.

mod admission;
mod clocks;
mod machine_labels;
mod machine_record;
mod members;
mod removal;
mod revocation;
mod shutdown;
pub(super) mod tls;
mod tokens;
mod versions;

use self::admission::Admissions;
use self::clocks::Clocks;
use self::members::Links;
use self::shutdown::Awaited;
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::membership::Membership;
use crate::wire::Stamp;
pub(super) use clocks::CLOCKS_AGREE_MS;
pub(super) use members::REMEMBERED;

/// This peer's knowledge of the other machines.
#[derive(Debug)]
pub(super) struct Cluster {
    members: Membership,
    links: Links,
    clocks: Clocks,
    /// The incarnation number that refutes a suspicion. It is applied once the executor has reported this machine's
    /// tasks.
    refuting: Option<u64>,
    awaited: Awaited,
    /// This machine was shut down, and stops draining once the executor has reported its tasks.
    resuming: bool,
    admissions: Admissions,
    lost_revocations: tokens::LostRevocations,
}

impl Cluster {
    pub(super) fn new(members: Membership) -> Self {
        Self {
            members,
            links: Links::default(),
            clocks: Clocks::default(),
            refuting: None,
            awaited: Awaited::default(),
            resuming: false,
            admissions: Admissions::default(),
            lost_revocations: tokens::LostRevocations::new(),
        }
    }

    pub(super) fn members(&self) -> &Membership {
        &self.members
    }

    /// How far the majority of neighbouring wall clocks is ahead of this peer's, in ms.
    pub(super) fn majority_offset_ms(&self, now: Now) -> i64 {
        self.clocks.majority_ms(now)
    }

    /// Records that the connection to a peer went up or down.
    pub(super) fn link_changed(&mut self, now: Now, peer: &PeerId, up: bool) {
        self.members.link(now, peer, up);
        if !up {
            self.clocks.forget(peer);
        }
    }

    /// Records a heartbeat for clock estimation and failure detection.
    pub(super) fn record_heartbeat(&mut self, now: Now, from: PeerId, incarnation: u64, clock: &Stamp) {
        self.clocks.record(now, from, clock);
        self.members.heard(now, &from, incarnation);
    }

    /// Records that `observer` suspects an incarnation of `subject`.
    pub(super) fn record_suspicion(&mut self, now: Now, observer: &PeerId, subject: &PeerId, incarnation: u64) {
        self.members.verdict(now, observer, subject, incarnation);
    }

    /// Records that a peer was removed from the cluster.
    pub(super) fn record_departure(&mut self, now: Now, peer: &PeerId) {
        self.members.depart(now, peer);
    }
}

#[cfg(test)]
impl Cluster {
    pub(super) fn members_mut(&mut self) -> &mut Membership {
        &mut self.members
    }

    pub(super) fn record_clock(&mut self, now: Now, from: PeerId, clock: &Stamp) {
        self.clocks.record(now, from, clock);
    }
}
