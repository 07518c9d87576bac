//! The messages that find out whether two daemons use one identity.
//!
//! A daemon sends a [`CheckIn`] to each neighbour. The neighbour, its *witness*, responds with the [`Sightings`] of all
//! daemons of that identity.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::ledger::sync::Mark;

/// Maximum number of daemons that a witness tracks for one identity.
pub(crate) const SIGHTINGS_MAX: usize = 8;
/// Maximum length of [`CheckIn::label`], in characters.
pub(crate) const LABEL_CHARS_MAX: usize = 160;

/// Identifies one run of a daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct InstanceId {
    /// A random number.
    pub run: u64,
    /// 0 until the daemon finds records that it did not write. It separates copies that were made with their memory.
    pub branch: u64,
}

/// A daemon's claim to its identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct CheckIn {
    pub(crate) id: InstanceId,
    /// Increases whenever another field changes.
    pub(crate) version: u64,
    /// A hash of the boot and the data directory. Two daemons with the same hash cannot run at the same time.
    pub(crate) place: Option<u64>,
    /// The machine's name and address, for messages.
    pub(crate) label: String,
    /// The number of confirmed hardware changes.
    pub(crate) generation: u32,
    /// Whether the hardware has changed since then.
    pub(crate) unconfirmed: bool,
    /// The time of the first response from a witness, in ms since the Unix epoch, plus a penalty for signs of a copy.
    pub(crate) since: Option<u64>,
    /// The other daemons that this one has heard of. An entry proves that this daemon was alive after that one started.
    pub(crate) seen: Vec<InstanceId>,
}

impl CheckIn {
    /// Whether this daemon keeps the identity if `other` is alive too.
    ///
    /// The order is total, and the rank of a daemon never falls. Two daemons therefore never both yield, however old
    /// their knowledge of each other is.
    pub(crate) fn outranks(&self, other: &CheckIn) -> bool {
        let rank = |one: &CheckIn| (one.generation, !one.unconfirmed, one.since.map(Reverse), one.id);
        rank(self) > rank(other)
    }

    /// Whether the two daemons have heard of each other, which proves that they ran at the same time.
    pub(crate) fn has_met(&self, other: &CheckIn) -> bool {
        self.seen.contains(&other.id) && other.seen.contains(&self.id)
    }

    pub(crate) fn is_within_limits(&self) -> bool {
        self.seen.len() <= SIGHTINGS_MAX && self.label.chars().count() <= LABEL_CHARS_MAX
    }
}

/// The latest check-in of one daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sighting {
    pub check_in: CheckIn,
    /// Whether the daemon is presumed to have ended.
    pub ended: bool,
}

/// A witness's knowledge of one identity. The driver must deliver it to every daemon that is connected with that
/// identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Sightings {
    pub(crate) all: Vec<Sighting>,
    /// The cluster's time, in ms since the Unix epoch. A clone's own clock may be far behind.
    pub(crate) wall: u64,
    /// The identity's latest write that the witness has.
    pub(crate) yours: Mark,
    /// The number of confirmed hardware changes, according to the identity's records.
    pub(crate) generation: u32,
    /// Whether those records were last written on unconfirmed hardware.
    pub(crate) unconfirmed: bool,
}
