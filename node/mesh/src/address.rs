//! Converts peer ids and addresses between Rialto's types and libp2p's.

use std::net::SocketAddr;

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, identity};
use rialto_data::base::ids::PeerId;

/// Converts a libp2p peer id. Returns `None` unless its key is ed25519.
pub(super) fn peer_of(theirs: &libp2p::PeerId) -> Option<PeerId> {
    // An ed25519 peer id embeds the key instead of a hash, and that key is Rialto's peer id.
    let key = identity::PublicKey::try_decode_protobuf(theirs.as_ref().digest()).ok()?;
    Some(PeerId(key.try_into_ed25519().ok()?.to_bytes()))
}

/// Converts to a libp2p peer id. Returns `None` if the bytes are not a point on the curve.
pub(super) fn libp2p_peer(ours: &PeerId) -> Option<libp2p::PeerId> {
    let key = identity::ed25519::PublicKey::try_from_bytes(&ours.0).ok()?;
    Some(identity::PublicKey::from(key).to_peer_id())
}

/// Converts a socket address to `/ip4/…/tcp/…` or its IPv6 equivalent.
pub(super) fn multiaddr(address: SocketAddr) -> Multiaddr {
    Multiaddr::from(address.ip()).with(Protocol::Tcp(address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_node_base::identity::Identity;

    #[test]
    fn ids_round_trip() {
        let ours = Identity::from_secret([5; 32]).peer();
        assert_eq!(peer_of(&libp2p_peer(&ours).unwrap()), Some(ours));
        let pointless = (0..=255).filter(|n| libp2p_peer(&PeerId([*n; 32])).is_none()).count();
        assert!((50..200).contains(&pointless), "about half of all numbers are no point of the curve: {pointless}");
    }
}
