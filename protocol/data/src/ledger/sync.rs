//! The summaries and record batches that two ledgers exchange during anti-entropy.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::Stored;
use crate::base::ids::PeerId;

/// Identifies one write of an owner by its sequence number and the start of its signature. A `head` of 0 means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub seq: u64,
    pub head: u64,
}

/// A summary of the records that a peer has for one owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerDigest {
    /// The sequence number up to which the records are complete.
    pub complete: u64,
    /// A hash over the stored sequence numbers above `complete`, or 0 if there are none.
    pub loose: u64,
    /// A hash over the sequence numbers of all records with a value. If two peers agree on the other fields but not on
    /// this one, one of them was wrongly told that its records were complete.
    pub held: u64,
}

/// One part of a pull response: every live record and tombstone of one owner with a sequence number in `after + 1 ..=
/// through`.
///
/// The records carry proofs. Their completeness is unsigned and only partly trusted (see [`crate::ledger::replica`]).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Records {
    pub owner: PeerId,
    pub after: u64,
    pub through: u64,
    /// If not 0, the owner's floor, which the requester was below. The requester should then keep only the listed
    /// records in this range.
    pub replaces_below: u64,
    /// The records in the range. There may also be records above `through`, with gaps between them.
    pub records: Vec<Arc<Stored>>,
    /// Whether there are more records after `through`.
    pub more: bool,
    /// Whether the exchange reached its size limit, so that the requester must pull the rest.
    pub cut: bool,
}
