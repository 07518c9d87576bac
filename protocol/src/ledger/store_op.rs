//! The changes that the ledger asks the driver to make to the on-disk store.

use std::sync::Arc;

use super::record::{RecordKey, Stored};
use crate::base::ids::PeerId;

/// One change to what a peer holds of others.
#[derive(Clone, Debug)]
pub enum StoreOp {
    Put(Arc<Stored>),
    Delete {
        owner: PeerId,
        key: RecordKey,
    },
    /// Everything through `complete` is held; everything forgotten lies at or below `floor`.
    Owner {
        owner: PeerId,
        complete: u64,
        floor: u64,
    },
    Local(Local),
}

/// What a brain keeps on disk for itself alone: not in the ledger, never sent. `None` deletes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    pub key: String,
    pub value: Option<Vec<u8>>,
}
