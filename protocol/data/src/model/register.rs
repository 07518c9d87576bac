//! The register of a block volume in the lock group. It says which copy may write and which copies are in sync.
//!
//! Only a compare-and-swap changes it. The copies decide what to write; the lock group only compares.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::ids::{PeerId, VolumeId};

/// The value of a register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Register {
    /// Rises whenever a copy begins to act as the primary.
    pub epoch: u64,
    /// Rises with every swap.
    pub version: u64,
    /// The [`RegisterReply::group`] that the writer saw. Under another group the value may have been rolled back.
    pub group: u64,
    pub primary: PeerId,
    /// The copies that have every flushed write, including the primary.
    pub in_sync: BTreeSet<PeerId>,
}

impl Register {
    /// The first value of a new volume's register.
    pub fn first(primary: PeerId, group: u64) -> Self {
        Self { epoch: 1, version: 1, group, primary, in_sync: BTreeSet::from([primary]) }
    }
}

/// A linearizable operation on a volume's register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RegisterRequest {
    pub volume: VolumeId,
    pub operation: Operation,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Operation {
    Read,
    /// Writes `next` if the register equals `expected`. `None` is an absent register.
    Swap {
        expected: Option<Register>,
        next: Option<Register>,
    },
}

/// The register after an operation. A request without a reply may still take effect later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RegisterReply {
    pub register: Option<Register>,
    /// Identifies the lock group. `rialto locks force-new-group` changes it.
    pub group: u64,
}

impl RegisterRequest {
    pub fn new(volume: VolumeId, operation: Operation) -> Self {
        Self { volume, operation }
    }

    /// Performs the operation on the stored value in the lock group `group`.
    pub fn apply(&self, stored: &mut Option<Register>, group: u64) -> RegisterReply {
        if let Operation::Swap { expected, next } = &self.operation
            && expected == stored
            && next.as_ref().is_none_or(|next| next.group == group)
        {
            stored.clone_from(next);
        }
        RegisterReply { register: stored.clone(), group }
    }
}
