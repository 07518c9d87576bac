//! Encodes and parses probes.
//!
//! A probe travels inside a session, whose payloads must look like IP packets. It is an IPv4 header without addresses,
//! followed by these fields in network byte order:
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | Flags |
//! | 4 | The sender's number for the route, which an answer repeats |
//! | 8 | The sender's clock, which an answer repeats |
//! | 1 + 18 n | The address from which the answered probe came, if any |
//! | 1 + 18 n | The sender's addresses |
//!
//! An address is 16 bytes of IPv6, or of mapped IPv4, and a port. Unknown flags are left to later versions, and further
//! bytes are padding.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::{MAX_ADDRESSES, Micros, RELAYS};

const HEADER: usize = 20;
/// The IP protocol number for experiments.
const PROTOCOL: u8 = 253;
const ANSWER: u8 = 1;
const IN_USE: u8 = 2;
const CALL: u8 = 4;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Probe {
    pub answer: bool,
    /// The sender needs the session, and sends its traffic on this route.
    pub in_use: bool,
    /// The sender is punching, or the answered probe said so. `addresses` is valid.
    pub call: bool,
    pub route: u32,
    pub sent: Micros,
    pub seen: Option<SocketAddr>,
    pub addresses: Vec<SocketAddr>,
}

/// Whether a payload belongs to [`Packet::Probe`](crate::Packet::Probe). Such packets from the device must be dropped.
pub fn is_probe(payload: &[u8]) -> bool {
    payload.len() >= HEADER && payload[0] >> 4 == 4 && payload[9] == PROTOCOL && payload[12..HEADER] == [0; 8]
}

impl Probe {
    pub fn encode(&self) -> Vec<u8> {
        self.padded(0)
    }

    /// Encodes the probe in at least `size` bytes.
    pub fn padded(&self, size: usize) -> Vec<u8> {
        let mut bytes = vec![0; HEADER];
        (bytes[0], bytes[9]) = (0x45, PROTOCOL);
        bytes.push((u8::from(self.answer) * ANSWER) | (u8::from(self.in_use) * IN_USE) | (u8::from(self.call) * CALL));
        bytes.extend(self.route.to_be_bytes());
        bytes.extend(self.sent.to_be_bytes());
        for list in [self.seen.as_slice(), &self.addresses] {
            bytes.push(list.len() as u8);
            for address in list {
                bytes.extend(match address.ip() {
                    IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                    IpAddr::V6(ip) => ip.octets(),
                });
                bytes.extend(address.port().to_be_bytes());
            }
        }
        bytes.resize(size.max(bytes.len()), 0);
        let length = bytes.len() as u16;
        bytes[2..4].copy_from_slice(&length.to_be_bytes());
        bytes
    }

    pub fn parse(payload: &[u8]) -> Option<Probe> {
        let rest = &mut payload.get(HEADER..).filter(|_| is_probe(payload))?;
        let [flags] = take(rest)?;
        Some(Probe {
            answer: flags & ANSWER != 0,
            in_use: flags & IN_USE != 0,
            call: flags & CALL != 0,
            route: u32::from_be_bytes(take(rest)?),
            sent: u64::from_be_bytes(take(rest)?),
            seen: addresses(rest, 1)?.pop(),
            addresses: addresses(rest, MAX_ADDRESSES + RELAYS)?,
        })
    }
}

fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (first, others) = rest.split_first_chunk()?;
    *rest = others;
    Some(*first)
}

fn addresses(rest: &mut &[u8], limit: usize) -> Option<Vec<SocketAddr>> {
    let [count] = take(rest).filter(|&[count]| usize::from(count) <= limit)?;
    let address = |_| {
        let ip = Ipv6Addr::from(take::<16>(rest)?).to_canonical();
        Some(SocketAddr::new(ip, u16::from_be_bytes(take(rest)?)))
    };
    (0..count).map(address).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_probe_parses() {
        let addresses = vec!["192.168.1.10:7400".parse().unwrap(), "[2001:db8::1]:9".parse().unwrap()];
        let seen = Some(addresses[0]);
        let probe = Probe { answer: true, in_use: false, call: true, route: 7, sent: u64::MAX, seen, addresses };
        let mut bytes = probe.encode();
        assert_eq!(usize::from(u16::from_be_bytes([bytes[2], bytes[3]])), bytes.len());
        for length in 0..bytes.len() {
            assert_eq!(Probe::parse(&bytes[..length]), None);
        }
        bytes[HEADER] |= 0x80;
        bytes.extend(b"a later field");
        assert_eq!(Probe::parse(&bytes).as_ref(), Some(&probe));

        bytes[19] = 1;
        assert!(!is_probe(&bytes), "a packet with a destination belongs to a task");
        let crowded = Probe { addresses: vec![probe.addresses[0]; 11], ..probe };
        assert_eq!(Probe::parse(&crowded.encode()), None);
    }
}
