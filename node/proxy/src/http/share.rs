//! The part of a limit that one client may use.

use std::net::{IpAddr, Ipv6Addr};

/// The address under which a client is counted. One IPv6 client has a whole /64.
pub fn client_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Whether a client that holds `held` slots gets another one. It can take four fifths of what the others leave.
pub fn has_room(held: u64, free: u64) -> bool {
    held < 4 * free
}
