//! Chooses how to reach the tasks of another machine: by a direct route or through VXLAN.

use std::collections::BTreeSet;
use std::net::IpAddr;

use rialto_data::base::ids::PeerId;
use rialto_data::model::place::{is_inner, is_private};

use super::netlink::{Address, Mac};

/// The UDP port of VXLAN (RFC 7348).
pub const VXLAN_PORT: u16 = 4789;
/// The VXLAN network identifier (VNI) of the cluster's tunnels.
pub const VXLAN_NUMBER: u32 = 0x5249;

/// When to send task traffic through VXLAN.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Overlay {
    /// Route directly between machines on the same network segment if that works, and use VXLAN otherwise.
    #[default]
    Auto,
    /// Use VXLAN to every machine.
    Always,
}

/// The path to one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Path {
    /// The machine is on the same segment and is the next hop.
    Direct(IpAddr),
    /// Through a tunnel to this address.
    Tunnel(IpAddr),
}

impl Path {
    /// Chooses the path from a machine with the addresses `own` to one with `theirs`. Returns `None` if `theirs` is
    /// empty.
    pub fn choose(own: &[Address], theirs: &[IpAddr], overlay: Overlay) -> Option<Self> {
        // Tasks have IPv4 addresses, so the next hop needs one too.
        let near = theirs.iter().filter(|address| address.is_ipv4()).filter_map(|address| {
            let links = own.iter().filter(|own| shares(own.ip, own.prefix, *address));
            links.map(|own| own.has_hops).max().map(|has_hops| (has_hops, *address))
        });
        match near.min_by_key(|(has_hops, _)| !has_hops) {
            Some((true, address)) if overlay == Overlay::Auto => Some(Path::Direct(address)),
            Some((_, address)) => Some(Path::Tunnel(address)),
            None => theirs.first().map(|address| Path::Tunnel(*address)),
        }
    }

    /// Returns the path's name for status output.
    pub fn word(&self) -> &'static str {
        match self {
            Path::Direct(_) => "direct",
            Path::Tunnel(_) => "vxlan",
        }
    }
}

/// Returns whether `other` lies within the prefix of one of the addresses `own`.
pub(crate) fn is_on_segment(own: &[Address], other: IpAddr) -> bool {
    own.iter().any(|own| own.ip == other || shares(own.ip, own.prefix, other))
}

/// Returns the interfaces whose IPv4 addresses are all public.
pub(crate) fn public_links(own: &[Address]) -> BTreeSet<u32> {
    let of = |is_inside: bool| -> BTreeSet<u32> {
        let own = own.iter().filter(|own| own.ip.is_ipv4() && (is_private(own.ip) || is_inner(own.ip)) == is_inside);
        own.map(|own| own.link).collect()
    };
    &of(false) - &of(true)
}

/// Returns the script that keeps VXLAN to the private ones of `addresses` from the public interfaces. It would follow
/// the default route if the private network's route vanished. `table` must exist.
pub(crate) fn private_guard(table: &str, own: &[Address], addresses: impl Iterator<Item = IpAddr>) -> String {
    let private: BTreeSet<IpAddr> = addresses.filter(|ip| ip.is_ipv4() && is_inner(*ip)).collect();
    let private: Vec<String> = private.iter().map(IpAddr::to_string).collect();
    let links: Vec<String> = public_links(own).iter().map(u32::to_string).collect();
    if private.is_empty() || links.is_empty() {
        return String::new();
    }
    let (private, links) = (private.join(", "), links.join(", "));
    format!(
        "table inet {table} {{
  chain output {{
    type filter hook output priority 0; policy accept;
    udp dport {VXLAN_PORT} @th,96,24 {VXLAN_NUMBER} meta oif {{ {links} }} ip daddr {{ {private} }} drop
  }}
}}
"
    )
}

/// Returns whether `other` is on the same segment as `own/prefix`.
fn shares(own: IpAddr, prefix: u8, other: IpAddr) -> bool {
    let (own, other, bits) = match (own, other) {
        (IpAddr::V4(own), IpAddr::V4(other)) => (u128::from(own.to_bits()), u128::from(other.to_bits()), 32),
        (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits(), other.to_bits(), 128),
        _ => return false,
    };
    // A host-length prefix has no segment.
    let host = bits - u32::from(prefix).min(bits);
    host > 0 && own != other && own.checked_shr(host).unwrap_or(0) == other.checked_shr(host).unwrap_or(0)
}

/// Derives the MAC address of a peer's tunnel interface from its ID, so that peers need not exchange it.
pub fn mac(peer: &PeerId) -> Mac {
    let hash = blake3::derive_key("rialto tunnel 1", &peer.0);
    // A locally administered unicast address.
    [0x02, hash[0], hash[1], hash[2], hash[3], hash[4]]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn machines_on_the_same_segment_are_direct_and_others_are_tunnelled() {
        let own = [
            ("127.0.0.1", 8, true),
            ("10.0.1.5", 24, true),
            ("192.0.2.7", 32, true),
            ("fd00::5", 64, true),
            // A WireGuard interface.
            ("10.9.0.5", 24, false),
        ];
        let own = own.map(|(own, prefix, has_hops)| Address { ip: ip(own), prefix, link: 1, has_hops });
        let cases: [(&[&str], Overlay, Option<Path>); 10] = [
            (&["10.0.1.9"], Overlay::Auto, Some(Path::Direct(ip("10.0.1.9")))),
            (&["203.0.113.1", "10.0.1.9"], Overlay::Auto, Some(Path::Direct(ip("10.0.1.9")))),
            (&["10.0.1.9"], Overlay::Always, Some(Path::Tunnel(ip("10.0.1.9")))),
            (&["10.0.2.9"], Overlay::Auto, Some(Path::Tunnel(ip("10.0.2.9")))),
            (&["192.0.2.8"], Overlay::Auto, Some(Path::Tunnel(ip("192.0.2.8")))),
            (&["fd00::9"], Overlay::Auto, Some(Path::Tunnel(ip("fd00::9")))),
            (&["fd00::9", "10.0.1.9"], Overlay::Auto, Some(Path::Direct(ip("10.0.1.9")))),
            (&["203.0.113.1", "10.9.0.9"], Overlay::Auto, Some(Path::Tunnel(ip("10.9.0.9")))),
            (&["10.9.0.9", "10.0.1.9"], Overlay::Auto, Some(Path::Direct(ip("10.0.1.9")))),
            (&[], Overlay::Auto, None),
        ];
        for (theirs, overlay, expected) in cases {
            let theirs: Vec<IpAddr> = theirs.iter().map(|text| ip(text)).collect();
            assert_eq!(Path::choose(&own, &theirs, overlay), expected, "{theirs:?} {overlay:?}");
        }
    }

    #[test]
    fn vxlan_to_a_private_address_is_kept_from_public_interfaces() {
        let own = [("127.0.0.1", 1), ("203.0.113.5", 2), ("fd00::5", 2), ("10.0.0.5", 3), ("198.51.100.5", 3)];
        let own = own.map(|(own, link)| Address { ip: ip(own), prefix: 32, link, has_hops: true });
        let guard = |own: &[Address], theirs: &[&str]| private_guard("t", own, theirs.iter().map(|text| ip(text)));
        assert!(guard(&own, &["10.0.0.9", "203.0.113.9"]).contains("meta oif { 2 } ip daddr { 10.0.0.9 } drop"));
        assert_eq!([guard(&own, &["203.0.113.9"]), guard(&own[3..], &["10.0.0.9"])], ["", ""]);
    }

    #[test]
    fn each_peer_has_its_own_mac_address() {
        let (one, two) = (mac(&PeerId([1; 32])), mac(&PeerId([2; 32])));
        assert_eq!(one, mac(&PeerId([1; 32])));
        assert_ne!(one, two);
        assert_eq!((one[0] & 1, one[0] & 2), (0, 2), "unicast and locally administered");
    }
}
