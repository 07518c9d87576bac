//! The messages that find out whether two daemons use one identity.
//!
//! A daemon sends a [`CheckIn`] to each neighbour. The neighbour, its *witness*, responds with the [`Sightings`] of all
//! daemons of that identity.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::ledger::sync::Mark;

/// Maximum number of daemons that a witness tracks for one identity.
#[doc(hidden)]
pub const SIGHTINGS_MAX: usize = 8;
/// Maximum length of [`CheckIn::label`], in characters.
#[doc(hidden)]
pub const LABEL_CHARS_MAX: usize = 160;

/// Identifies one run of a daemon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[doc(hidden)]
pub struct InstanceId {
    /// A random number.
    pub run: u64,
    /// 0 until the daemon finds records that it did not write. It separates copies that were made with their memory.
    pub branch: u64,
}

/// A daemon's claim to its identity.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct CheckIn {
    #[doc(hidden)]
    pub id: InstanceId,
    /// Increases whenever another field changes.
    #[doc(hidden)]
    pub version: u64,
    /// A hash of the boot and the data directory. Two daemons with the same hash cannot run at the same time.
    #[doc(hidden)]
    pub place: Option<u64>,
    /// The machine's name and address, for messages.
    #[doc(hidden)]
    pub label: String,
    /// The number of confirmed hardware changes.
    #[doc(hidden)]
    pub generation: u32,
    /// Whether the hardware has changed since then.
    #[doc(hidden)]
    pub unconfirmed: bool,
    /// The time of the first response from a witness, in ms since the Unix epoch, plus a penalty for signs of a copy.
    #[doc(hidden)]
    pub since: Option<u64>,
    /// The other daemons that this one has heard of. An entry proves that this daemon was alive after that one started.
    #[doc(hidden)]
    pub seen: Vec<InstanceId>,
}

impl CheckIn {
    /// Whether this daemon keeps the identity if `other` is alive too.
    ///
    /// The order is total, and the rank of a daemon never falls. Two daemons therefore never both yield, however old
    /// their knowledge of each other is.
    #[doc(hidden)]
    pub fn outranks(&self, other: &CheckIn) -> bool {
        let rank = |one: &CheckIn| (one.generation, !one.unconfirmed, one.since.map(Reverse), one.id);
        rank(self) > rank(other)
    }

    /// Whether the two daemons have heard of each other, which proves that they ran at the same time.
    #[doc(hidden)]
    pub fn has_met(&self, other: &CheckIn) -> bool {
        self.seen.contains(&other.id) && other.seen.contains(&self.id)
    }

    #[doc(hidden)]
    pub fn is_within_limits(&self) -> bool {
        self.seen.len() <= SIGHTINGS_MAX && self.label.chars().count() <= LABEL_CHARS_MAX
    }
}

/// The latest check-in of one daemon.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Sighting {
    pub check_in: CheckIn,
    /// Whether the daemon is presumed to have ended.
    pub ended: bool,
}

/// A witness's knowledge of one identity. The driver must deliver it to every daemon that is connected with that
/// identity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Sightings {
    #[doc(hidden)]
    pub all: Vec<Sighting>,
    /// The cluster's time, in ms since the Unix epoch. A clone's own clock may be far behind.
    #[doc(hidden)]
    pub wall: u64,
    /// The identity's latest write that the witness has.
    #[doc(hidden)]
    pub yours: Mark,
    /// The number of confirmed hardware changes, according to the identity's records.
    #[doc(hidden)]
    pub generation: u32,
    /// Whether those records were last written on unconfirmed hardware.
    #[doc(hidden)]
    pub unconfirmed: bool,
}
