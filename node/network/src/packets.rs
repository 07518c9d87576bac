//! Builds the two kinds of packet that the peer sends through raw sockets.

use std::net::SocketAddrV4;

use nix::libc::IPPROTO_TCP;

/// The size of an IPv4 header, and of a TCP header, without options.
const HEADER: u8 = 20;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;

/// Returns an IPv4 packet with an empty TCP acknowledgement. Its sequence number is almost certainly outside the
/// receiver's window, so the receiver answers with its own numbers (RFC 9293, section 3.10.7.4).
pub fn stray_ack(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    const ACK: u8 = 0x10;
    let addresses = [from.ip().octets(), to.ip().octets()].concat();
    let mut segment = [from.port().to_be_bytes(), to.port().to_be_bytes()].concat();
    segment.extend([0; 8]);
    segment.extend([(HEADER / 4) << 4, ACK, 0xff, 0xff, 0, 0, 0, 0]);
    let sum = checksum(&[&addresses[..], &[0, IPPROTO_TCP as u8, 0, HEADER], &segment].concat());
    segment[16..18].copy_from_slice(&sum);
    // The kernel fills in the ID and the header's checksum.
    [&[0x45, 0, 0, 2 * HEADER, 0, 0, 0, 0, 64, IPPROTO_TCP as u8, 0, 0][..], &addresses, &segment].concat()
}

/// Returns an ICMP echo request, without an IP header. Zeroes fill it, so that the packet has at least `size` bytes.
pub fn echo_request(id: u16, size: u32) -> Vec<u8> {
    let [high, low] = id.to_be_bytes();
    let mut message = vec![ECHO_REQUEST, 0, 0, 0, high, low, 0, 0];
    let sum = checksum(&message);
    message[2..4].copy_from_slice(&sum);
    message.resize(message.len().max(size.saturating_sub(HEADER.into()) as usize), 0);
    message
}

/// Returns the ID of an IPv4 packet that is an ICMP echo reply.
pub fn echo_reply_id(packet: &[u8]) -> Option<u16> {
    let header = usize::from(packet.first()? & 0x0f) * 4;
    let [kind, _, _, _, high, low] = *packet.get(header..)?.first_chunk()?;
    (kind == ECHO_REPLY).then_some(u16::from_be_bytes([high, low]))
}

/// The Internet checksum (RFC 1071) of an even number of bytes.
fn checksum(bytes: &[u8]) -> [u8; 2] {
    let mut sum: u32 = bytes.as_chunks::<2>().0.iter().map(|word| u32::from(u16::from_be_bytes(*word))).sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    (!(sum as u16)).to_be_bytes()
}
