//! The summaries and record batches that two ledgers exchange during anti-entropy.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::record::Stored;
use crate::base::ids::PeerId;

/// One write of an owner: its number, and the beginning of the signature that it stands under. 0: not known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    pub seq: u64,
    pub head: u64,
}

/// What is held of one owner, in short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stand {
    /// The number that it is complete through.
    pub complete: u64,
    /// A hash over the numbers beyond it that are held all the same; 0: none are.
    pub loose: u64,
    /// A hash over the numbers of all records with a value. Two that are complete through the same number and hold the
    /// same beyond it hold the same; if not, one of them was told that it held everything, and does not.
    pub held: u64,
}

/// Every live record and tombstone of one owner with a number in `after + 1 ..= through`. The records prove themselves;
/// that these are all nobody signs, and it is believed with care (see [`crate::ledger::replica`]).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Records {
    pub owner: PeerId,
    pub after: u64,
    pub through: u64,
    /// Not 0: the asker was below the owner's floor, which this is, and of the numbers in the
    /// range it keeps only these records.
    pub replaces_below: u64,
    /// Beside those in the range there may be some beyond `through`, between which others are missing.
    pub records: Vec<Arc<Stored>>,
    /// There are more after `through`.
    pub more: bool,
    /// They do not follow by themselves: the exchange was long enough, and the rest is to be asked for.
    pub cut: bool,
}
