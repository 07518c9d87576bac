//! The changes that the ledger asks the driver to make to the on-disk store.

use std::sync::Arc;

use super::record::{RecordKey, Stored};
use crate::base::ids::PeerId;

/// One write to the store, for other owners' records or for local state.
#[derive(Clone, Debug)]
pub enum StoreOp {
    Put(Arc<Stored>),
    Delete {
        owner: PeerId,
        key: RecordKey,
    },
    /// An owner's progress: all writes up to `complete` are stored, and all collected records are at or below `floor`.
    Owner {
        owner: PeerId,
        complete: u64,
        floor: u64,
    },
    Local(Local),
}

/// A private key-value entry that a brain keeps on disk. It is not in the ledger and is never sent. A `value` of `None`
/// deletes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Local {
    pub key: String,
    pub value: Option<Vec<u8>>,
}
