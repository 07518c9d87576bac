//! The first bytes of a connection between copies, which tell the daemon whose connection it is. TLS follows.

use rialto_data::base::ids::{PeerId, VolumeId};

/// Names the protocol and its version.
const MAGIC: [u8; 8] = *b"rialtov1";
pub(crate) const LENGTH: usize = 56;

pub(crate) fn encode(volume: VolumeId, from: PeerId) -> Vec<u8> {
    [&MAGIC[..], &volume.0, &from.0].concat()
}

/// Only the handshake proves that the sender is the returned peer.
pub(crate) fn decode(bytes: &[u8; LENGTH]) -> Option<(VolumeId, PeerId)> {
    let (volume, from) = bytes.strip_prefix(&MAGIC)?.split_first_chunk()?;
    Some((VolumeId(*volume), PeerId(from.try_into().ok()?)))
}
