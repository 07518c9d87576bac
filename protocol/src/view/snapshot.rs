//! A snapshot of a peer's ledger, from which `rialto simulate` starts a simulation of the cluster.
//!
//! A snapshot contains no private keys and no tokens. It does contain app documents, including the environment
//! variables of services.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::codec::{DecodeError, decode};
use crate::base::ids::{ClusterId, PeerId};
use crate::ledger::bundle::decode_bundle;
use crate::ledger::record::{Kind, Stored};
use crate::model::Claim;
use crate::view::View;

/// The maximum size of a snapshot.
pub const SNAPSHOT_BYTES_MAX: usize = 128 << 20;
/// The current snapshot format.
pub const FORMAT: u32 = 1;

/// One peer's ledger and membership state.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    pub format: u32,
    pub cluster: ClusterId,
    /// The peer that took the snapshot.
    pub peer: PeerId,
    /// That peer's wall clock, in ms since the Unix epoch.
    pub as_of: u64,
    /// How long the peer holds replacements in a minority, in ms. `None` means indefinitely.
    pub minority_hold_ms: Option<u64>,
    /// The peers that it considered alive, including itself.
    pub live: Vec<PeerId>,
    /// For each owner: its id, the sequence number through which its records are complete, and its floor.
    pub owners: Vec<(PeerId, u64, u64)>,
    pub records: Vec<Arc<Stored>>,
    /// The membership state that persists across restarts.
    #[serde(with = "serde_bytes")]
    pub membership: Vec<u8>,
}

/// An error in decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("not a ledger snapshot: {0}")]
    Unreadable(String),
    #[error(
        "the snapshot has format {0}, but this program reads format {FORMAT}; use a `rialto` of the peer's version"
    )]
    Format(u32),
    #[error(transparent)]
    TooLong(#[from] DecodeError),
}

impl Snapshot {
    /// Encodes the snapshot as CBOR.
    pub fn to_bytes(&self) -> Vec<u8> {
        crate::base::codec::encode(self)
    }

    /// Decodes the output of [`Snapshot::to_bytes`].
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a snapshot, have another format, or exceed [`SNAPSHOT_BYTES_MAX`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, SnapshotError> {
        if bytes.len() > SNAPSHOT_BYTES_MAX {
            return Err(DecodeError::TooLong(bytes.len(), SNAPSHOT_BYTES_MAX).into());
        }
        let read: Self =
            cbor4ii::serde::from_slice(bytes).map_err(|error| SnapshotError::Unreadable(error.to_string()))?;
        if read.format == FORMAT { Ok(read) } else { Err(SnapshotError::Format(read.format)) }
    }
}

/// The claims in a record of a snapshot. A record holds one claim of an app, or several of a framework.
pub fn claims_in(stored: &Stored) -> Vec<Claim> {
    match (stored.record.key.kind, stored.record.value.as_deref()) {
        (Kind::CLAIM, Some(value)) => decode::<Claim>(value).into_iter().collect(),
        (Kind::BUNDLE, Some(value)) => decode_bundle(value).unwrap_or_default(),
        _ => Vec::new(),
    }
}

impl View<'_> {
    /// Takes a snapshot. Records are shared with the ledger, not copied.
    pub fn snapshot(&self) -> Snapshot {
        let brain = self.brain;
        let owners = || brain.ledger().owners();
        Snapshot {
            format: FORMAT,
            cluster: brain.config().cluster,
            peer: brain.me(),
            as_of: self.now.wall,
            minority_hold_ms: brain.config().minority_hold_ms,
            live: brain.members().live().collect(),
            owners: owners().map(|owner| (owner.id, owner.complete, owner.floor)).collect(),
            records: owners().flat_map(|owner| owner.records()).cloned().collect(),
            membership: brain.members().remembered(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_snapshots_are_rejected() {
        let snapshot = Snapshot {
            format: FORMAT,
            cluster: ClusterId([1; 16]),
            peer: PeerId([1; 32]),
            as_of: 1,
            minority_hold_ms: None,
            live: vec![PeerId([1; 32])],
            owners: vec![(PeerId([1; 32]), 3, 0)],
            records: Vec::new(),
            membership: vec![1, 2],
        };
        let bytes = snapshot.to_bytes();
        assert_eq!(Snapshot::from_bytes(&bytes).unwrap(), snapshot);
        let later = Snapshot { format: FORMAT + 1, ..snapshot }.to_bytes();
        assert!(matches!(Snapshot::from_bytes(&later), Err(SnapshotError::Format(2))));
        for bad in [&b""[..], b"{}", b"\xff\xff", &bytes[..bytes.len() / 2], &[0; 64]] {
            assert!(matches!(Snapshot::from_bytes(bad), Err(SnapshotError::Unreadable(_))), "{bad:?}");
        }
    }
}
