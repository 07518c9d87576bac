//! Splits the large TCP packets that the kernel writes to the device, and joins received ones for it.
//!
//! A frame of the device is a `virtio_net_hdr` in the machine's byte order, an Ethernet header and an IPv4 packet. One frame
//! can stand for 50 packets, so the kernel's routing, firewall and TCP run that much less often.

use crate::table::Mac;

const VIRTIO: usize = 10;
const ETHERNET: usize = 14;
/// The bytes in front of a frame's packet.
const PREFIX: usize = VIRTIO + ETHERNET;
pub const FRAME_MAX: usize = PREFIX + u16::MAX as usize;
/// The bytes of an IPv4 or TCP header without options.
const HEADER_MIN: usize = 20;
const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
/// From `linux/virtio_net.h`.
const NEEDS_CHECKSUM: u8 = 1;
const GSO_NONE: u8 = 0;
const GSO_TCPV4: u8 = 1;
const TCP: u8 = 6;
const DONT_FRAGMENT: [u8; 2] = [0x40, 0];
const MORE_FRAGMENTS: u16 = 0x2000;
const OFFSET_BITS: u16 = 0x1fff;
/// Offsets in a TCP header.
const SEQUENCE: usize = 4;
const FLAGS: usize = 13;
const CHECKSUM: usize = 16;
const FIN: u8 = 0x01;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// Returns the destination of a frame with an IPv4 packet.
pub fn destination(frame: &[u8]) -> Option<Mac> {
    (frame.get(PREFIX - 2..PREFIX)? == ETHERTYPE_IPV4).then(|| std::array::from_fn(|at| frame[VIRTIO + at]))
}

/// Returns the size of the largest packet in a frame.
pub(crate) fn packet_size(frame: &[u8]) -> usize {
    let Some((prefix, packet)) = frame.split_at_checked(PREFIX) else { return 0 };
    match tcp_headers(packet).filter(|_| prefix[1] != GSO_NONE) {
        Some((_, headers)) => packet.len().min(headers + usize::from(u16::from_ne_bytes([prefix[4], prefix[5]]))),
        None => packet.len(),
    }
}

/// Passes each packet of a frame to `each`, with complete checksums. It overwrites the frame. `None` means a malformed frame.
pub fn split(frame: &mut [u8], each: impl FnMut(&[u8])) -> Option<()> {
    split_within(frame, usize::MAX, &mut 0, each)
}

/// Like [`split`], but no packet exceeds `limit`, which must leave room behind the headers. TCP gets smaller segments, and
/// other packets become fragments. `last_id` numbers those that had no ID of their own.
pub(crate) fn split_within(
    frame: &mut [u8],
    limit: usize,
    last_id: &mut u16,
    mut each: impl FnMut(&[u8]),
) -> Option<()> {
    let (prefix, packet) = frame.split_at_mut_checked(PREFIX)?;
    let field = |at: usize| usize::from(u16::from_ne_bytes([prefix[at], prefix[at + 1]]));
    if !(HEADER_MIN..=u16::MAX.into()).contains(&packet.len()) || packet[0] >> 4 != 4 {
        return None;
    }
    if prefix[1] != GSO_NONE {
        return if prefix[1] == GSO_TCPV4 { segment(packet, field(4), limit, each) } else { None };
    }
    if prefix[0] & NEEDS_CHECKSUM != 0 {
        let covered = packet.get_mut(field(6).checked_sub(ETHERNET)?..)?;
        // To UDP, zero means that there is no checksum.
        let checksum = Some(!fold(sum(covered))).filter(|checksum| *checksum != 0).unwrap_or(u16::MAX);
        covered.get_mut(field(8)..field(8) + 2)?.copy_from_slice(&checksum.to_ne_bytes());
    }
    if packet.len() <= limit {
        each(packet);
        Some(())
    } else if joinable(packet).is_some() {
        segment(packet, limit, limit, each)
    } else {
        fragment(packet, limit, last_id, each)
    }
}

/// Cuts a packet into fragments. They travel inside the tunnel, so no router sees them, and the flag that forbids them
/// can be ignored.
fn fragment(packet: &mut [u8], limit: usize, last_id: &mut u16, mut each: impl FnMut(&[u8])) -> Option<()> {
    let (ip, total) = (usize::from(packet[0] & 0xf) * 4, packet.len());
    let size = limit.checked_sub(ip)? / 8 * 8;
    if ip < HEADER_MIN || size == 0 {
        return None;
    }
    let mut template = [0; 60];
    template[..ip].copy_from_slice(&packet[..ip]);
    if packet[6..8] == DONT_FRAGMENT {
        *last_id = last_id.wrapping_add(1);
        template[4..6].copy_from_slice(&last_id.to_be_bytes());
    }
    // The packet may be a fragment itself.
    let first = u16::from_be_bytes([packet[6], packet[7]]) & (MORE_FRAGMENTS | OFFSET_BITS);
    for offset in (0..total - ip).step_by(size) {
        let end = total.min(offset + ip + size);
        let position = (first + (offset / 8) as u16) | if end < total { MORE_FRAGMENTS } else { 0 };
        let piece = &mut packet[offset..end];
        piece[..ip].copy_from_slice(&template[..ip]);
        piece[6..8].copy_from_slice(&position.to_be_bytes());
        finish_ip_header(piece, ip);
        each(piece);
    }
    Some(())
}

/// Cuts a TCP packet into packets of at most `limit` bytes, with at most `payload` bytes of payload.
fn segment(packet: &mut [u8], payload: usize, limit: usize, mut each: impl FnMut(&[u8])) -> Option<()> {
    let ((ip, headers), total) = (tcp_headers(packet)?, packet.len());
    let size = Some(payload.min(limit.checked_sub(headers)?)).filter(|size| *size > 0)?;
    let mut template = [0; 120];
    template[..headers].copy_from_slice(&packet[..headers]);
    let (id, sequence) = (u16::from_be_bytes([packet[4], packet[5]]), sequence(&packet[ip..]));
    for (number, offset) in (0..total - headers).step_by(size).enumerate() {
        // The headers replace the end of the previous packet, which saves a copy of the payload.
        let end = total.min(offset + headers + size);
        let segment = &mut packet[offset..end];
        segment[..headers].copy_from_slice(&template[..headers]);
        segment[4..6].copy_from_slice(&id.wrapping_add(number as u16).to_be_bytes());
        segment[ip + SEQUENCE..][..4].copy_from_slice(&sequence.wrapping_add(offset as u32).to_be_bytes());
        if end < total {
            segment[ip + FLAGS] &= !(FIN | PSH);
        }
        finish_ip_header(segment, ip);
        segment[ip + CHECKSUM..][..2].fill(0);
        let checksum = !fold(pseudo_header(segment, ip) + sum(&segment[ip..]));
        segment[ip + CHECKSUM..][..2].copy_from_slice(&checksum.to_ne_bytes());
        each(segment);
    }
    Some(())
}

/// Passes each packet of a joined frame to `write`, as a frame of its own. `None` means that the frame was not joined.
pub(crate) fn separate(frame: &[u8], mut write: impl FnMut(&[u8])) -> Option<()> {
    let ethernet = frame.get(VIRTIO..PREFIX).filter(|_| frame[1] == GSO_TCPV4)?;
    split(&mut frame.to_vec(), |packet| write(&[&[0; VIRTIO], ethernet, packet].concat()))
}

/// Joins consecutive packets of one TCP connection into one frame. A sender's frame arrives in one piece, so one is enough.
#[derive(Default)]
pub struct Coalescer {
    frame: Vec<u8>,
    /// The bytes of the headers and of the payload of the frame's first packet, if others may follow it.
    first: Option<(usize, usize)>,
}

impl Coalescer {
    /// Adds a packet. `write` gets the previous frame if the packet does not continue it.
    pub fn push(&mut self, source: Mac, destination: Mac, packet: &[u8], write: impl FnOnce(&[u8])) {
        let sizes = joinable(packet).map(|headers| (headers, packet.len() - headers));
        if let Some((headers, _)) = sizes.filter(|sizes| self.is_continued_by(source, packet, *sizes)) {
            self.frame.extend_from_slice(&packet[headers..]);
            self.frame[PREFIX + HEADER_MIN + FLAGS] = packet[HEADER_MIN + FLAGS];
            return;
        }
        self.flush(write);
        for part in [&[0; VIRTIO][..], &destination, &source, &ETHERTYPE_IPV4, packet] {
            self.frame.extend_from_slice(part);
        }
        self.first = sizes;
    }

    fn is_continued_by(&self, source: Mac, next: &[u8], (headers, payload): (usize, usize)) -> bool {
        let Some((_, size)) = self.first.filter(|first| first.0 == headers) else { return false };
        let (held, tcp) = (&self.frame[PREFIX..], HEADER_MIN);
        let held_payload = held.len() - headers;
        // All but the length, the ID, the sequence number, the flags and the checksums.
        let constant =
            [0..2, 6..10, 12..tcp + SEQUENCE, tcp + 8..tcp + FLAGS, tcp + 14..tcp + CHECKSUM, tcp + 18..headers];
        self.frame[VIRTIO + 6..][..6] == source
            && held[tcp + FLAGS] == ACK
            && held_payload.is_multiple_of(size)
            && payload <= size
            && self.frame.len() + payload <= FRAME_MAX
            && sequence(&next[tcp..]) == sequence(&held[tcp..]).wrapping_add(held_payload as u32)
            && constant.into_iter().all(|range| held[range.clone()] == next[range])
    }

    /// Passes the frame to `write`, if there is one.
    pub fn flush(&mut self, write: impl FnOnce(&[u8])) {
        let Some((prefix, packet)) = self.frame.split_at_mut_checked(PREFIX) else { return };
        if let Some((headers, size)) = self.first.take().filter(|(headers, size)| packet.len() > headers + size) {
            finish_ip_header(packet, HEADER_MIN);
            let partial = fold(pseudo_header(packet, HEADER_MIN));
            packet[HEADER_MIN + CHECKSUM..][..2].copy_from_slice(&partial.to_ne_bytes());
            prefix[..2].copy_from_slice(&[NEEDS_CHECKSUM, GSO_TCPV4]);
            let fields = [ETHERNET + headers, size, ETHERNET + HEADER_MIN, CHECKSUM];
            prefix[2..VIRTIO].copy_from_slice(fields.map(|field| (field as u16).to_ne_bytes()).as_flattened());
        }
        write(&self.frame);
        self.frame.clear();
    }
}

/// Returns the length of the IP header, and that of both headers, of a TCP packet with a payload.
fn tcp_headers(packet: &[u8]) -> Option<(usize, usize)> {
    let ip = usize::from(packet.first()? & 0xf) * 4;
    let tcp = usize::from(packet.get(ip + 12)? >> 4) * 4;
    (ip >= HEADER_MIN && tcp >= HEADER_MIN && ip + tcp < packet.len() && packet[9] == TCP).then_some((ip, ip + tcp))
}

/// Returns the length of the headers of a packet that may be joined with others. The kernel does not verify the checksum
/// of a joined frame, so a packet that was damaged before it reached the tunnel stays alone.
fn joinable(packet: &[u8]) -> Option<usize> {
    let (ip, headers) = tcp_headers(packet)?;
    let is_plain = packet[0] == 0x45 && packet[6..8] == DONT_FRAGMENT && packet[ip + FLAGS] & !PSH == ACK;
    (is_plain && fold(pseudo_header(packet, ip) + sum(&packet[ip..])) == u16::MAX).then_some(headers)
}

fn sequence(tcp: &[u8]) -> u32 {
    u32::from_be_bytes(std::array::from_fn(|at| tcp[SEQUENCE + at]))
}

/// Sets the total length and the header's checksum.
fn finish_ip_header(packet: &mut [u8], ip: usize) {
    let length = packet.len() as u16;
    packet[2..4].copy_from_slice(&length.to_be_bytes());
    packet[10..12].fill(0);
    let checksum = !fold(sum(&packet[..ip]));
    packet[10..12].copy_from_slice(&checksum.to_ne_bytes());
}

fn pseudo_header(packet: &[u8], ip: usize) -> u64 {
    let [high, low] = ((packet.len() - ip) as u16).to_be_bytes();
    sum(&packet[12..20]) + sum(&[0, TCP, high, low])
}

/// The sum of RFC 1071, which works in either byte order. This loop compiles to vector instructions.
fn sum(bytes: &[u8]) -> u64 {
    let ((words, rest), mut last) = (bytes.as_chunks(), [0; 4]);
    last[..rest.len()].copy_from_slice(rest);
    let add = |sum: u64, word: &[u8; 4]| sum.wrapping_add(u32::from_ne_bytes(*word).into());
    words.iter().fold(add(0, &last), add)
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A frame whose sequence number wraps, for packets of 100 bytes of payload.
    pub fn frame(payload: usize) -> Vec<u8> {
        let mut frame = vec![NEEDS_CHECKSUM, GSO_TCPV4];
        frame.extend([54_u16, 100, 34, 16].map(u16::to_ne_bytes).as_flattened());
        frame.extend([[2; 6], [1; 6]].as_flattened().iter().chain(&ETHERTYPE_IPV4));
        frame.extend([0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, TCP, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2]);
        frame.extend([0, 1, 0, 2, 0xff, 0xff, 0xff, 0xf0, 0, 0, 0, 9, 0x50, ACK | PSH, 1, 0, 0, 0, 0, 0]);
        frame.extend((0..payload).map(|at| (at % 251) as u8));
        frame
    }

    pub fn packets(mut frame: Vec<u8>) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        split(&mut frame, |packet| packets.push(packet.to_vec())).unwrap();
        packets
    }

    fn join(packets: &[Vec<u8>], source: impl Fn(usize) -> u8) -> Vec<Vec<u8>> {
        let (mut coalescer, mut frames) = (Coalescer::default(), Vec::new());
        for (number, packet) in packets.iter().enumerate() {
            coalescer.push([source(number); 6], [2; 6], packet, |frame| frames.push(frame.to_vec()));
        }
        coalescer.flush(|frame| frames.push(frame.to_vec()));
        frames
    }

    #[test]
    fn a_frame_splits_into_valid_packets_that_join_again() {
        let parts = packets(frame(251));
        let summary = |packet: &Vec<u8>| (packet.len(), sequence(&packet[20..]), packet[33], fold(sum(&packet[..20])));
        let expected = [(140, 0xffff_fff0, ACK, 0xffff), (140, 84, ACK, 0xffff), (91, 184, ACK | PSH, 0xffff)];
        assert_eq!(parts.iter().map(summary).collect::<Vec<_>>(), expected);
        let [joined] = &join(&parts, |_| 1)[..] else { panic!("not one frame") };
        assert_eq!((&joined[..PREFIX], &joined[64..]), (&frame(251)[..PREFIX], &frame(251)[64..]));
        assert_eq!(packets(joined.clone()), parts);
        // The example of RFC 1071.
        assert_eq!(fold(sum(&[0, 1, 0xf2, 3, 0xf4, 0xf5, 0xf6, 0xf7])).to_ne_bytes(), [0xdd, 0xf2]);
    }

    fn within(mut frame: Vec<u8>, limit: usize) -> Vec<Vec<u8>> {
        let mut packets = Vec::new();
        split_within(&mut frame, limit, &mut 6, |packet| packets.push(packet.to_vec())).unwrap();
        assert!(packets.iter().all(|packet| packet.len() <= limit && fold(sum(&packet[..20])) == 0xffff));
        packets
    }

    #[test]
    fn a_limit_gives_tcp_smaller_segments() {
        let single = join(&packets(frame(100)), |_| 1).remove(0);
        for (whole, count) in [(frame(251), 5), (single, 2)] {
            assert_eq!(packet_size(&whole), 140);
            let parts = within(whole.clone(), 100);
            let [joined] = &join(&parts, |_| 1)[..] else { panic!("not one frame") };
            assert_eq!((parts.len(), &joined[64..]), (count, &whole[64..]));
        }
    }

    #[test]
    fn a_limit_cuts_other_packets_into_fragments() {
        // The ID and the position of a datagram that forbids fragments, and of a fragment in the middle of one.
        for (before, expected) in [
            ([0, 0, 0x40, 0], [[0, 7, 0x20, 0], [0, 7, 0x20, 10], [0, 7, 0, 20]]),
            ([1, 2, 0x20, 5], [[1, 2, 0x20, 5], [1, 2, 0x20, 15], [1, 2, 0x20, 25]]),
        ] {
            let mut whole = frame(180);
            whole[..VIRTIO].fill(0);
            whole[PREFIX + 4..][..4].copy_from_slice(&before);
            whole[PREFIX + 9] = 17;
            let parts = within(whole.clone(), 105);
            assert_eq!(parts.iter().map(|part| &part[4..8]).collect::<Vec<_>>(), expected);
            assert_eq!(parts.iter().flat_map(|part| part[20..].to_vec()).collect::<Vec<_>>(), whole[PREFIX + 20..]);
        }
    }

    #[test]
    fn gaps_damage_and_other_senders_are_not_joined() {
        let parts = packets(frame(300));
        assert_eq!(join(&[parts[0].clone(), parts[2].clone()], |_| 1).len(), 2);
        assert_eq!(join(&parts, |number| number as u8).len(), 3);
        // The congestion mark, the time to live, and the payload.
        for at in [1, 8, 77] {
            let mut changed = parts.clone();
            changed[1][at] ^= 3;
            assert_eq!(join(&changed, |_| 1).into_iter().flat_map(packets).collect::<Vec<_>>(), changed);
        }
    }

    #[test]
    fn a_frame_has_a_limit() {
        let mut parts = packets(frame(65_400));
        let mut more = frame(1_000);
        more[PREFIX + 24..][..4].copy_from_slice(&(65_300 - 16_u32).to_be_bytes());
        parts.splice(653.., packets(more));
        assert_eq!(join(&parts, |_| 1).iter().map(Vec::len).collect::<Vec<_>>(), [64 + 65_400, 64 + 900]);
    }
}
