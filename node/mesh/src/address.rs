//! Converts peer ids and addresses between Rialto's types and libp2p's.

use std::net::{IpAddr, SocketAddr};

use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, identity};
use rialto_protocol::base::ids::PeerId;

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

/// Extracts the leading IP address and TCP port of a multiaddress.
pub(super) fn socket_addr(address: &Multiaddr) -> Option<SocketAddr> {
    let mut parts = address.iter();
    let ip: IpAddr = match parts.next()? {
        Protocol::Ip4(ip) => ip.into(),
        Protocol::Ip6(ip) => ip.into(),
        _ => return None,
    };
    match parts.next()? {
        Protocol::Tcp(port) => Some(SocketAddr::new(ip, port)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_node_base::identity::Identity;

    #[test]
    fn ids_and_addresses_round_trip() {
        let ours = Identity::from_secret([5; 32]).peer();
        assert_eq!(peer_of(&libp2p_peer(&ours).unwrap()), Some(ours));
        let pointless = (0..=255).filter(|n| libp2p_peer(&PeerId([*n; 32])).is_none()).count();
        assert!((50..200).contains(&pointless), "about half of all numbers are no point of the curve: {pointless}");
        for text in ["127.0.0.1:7400", "[fd00::1]:80"] {
            let address: SocketAddr = text.parse().unwrap();
            assert_eq!(socket_addr(&multiaddr(address)), Some(address));
        }
        assert_eq!(socket_addr(&"/dns4/example/tcp/1".parse().unwrap()), None);
    }
}
