//! The tunnel's TCP streams and relay headers, the packets that it joins, and the frames of its device.

use rialto_node_tunnel::client::PREAMBLE;
use rialto_node_tunnel::offload::{self, Coalescer};
use rialto_node_tunnel::wire::{self, DATAGRAM_MAX, Deframer, RELAY_HEADER};

/// Returns the datagrams of a valid stream that arrives in pieces of `size` bytes.
fn deframe(stream: &[u8], size: usize) -> Option<Vec<Vec<u8>>> {
    let (mut deframer, mut datagrams) = (Deframer::new(true), Vec::new());
    let mut buffer = vec![0; 2 + DATAGRAM_MAX + size];
    for piece in stream.chunks(size) {
        let kept = deframer.resume(&mut buffer);
        buffer[kept..][..piece.len()].copy_from_slice(piece);
        datagrams.extend(deframer.split(&buffer[..kept + piece.len()])?.map(<[u8]>::to_vec));
    }
    Some(datagrams)
}

fn split(mut frame: Vec<u8>) -> Vec<Vec<u8>> {
    let mut packets = Vec::new();
    offload::destination(&frame);
    offload::split(&mut frame, |packet| packets.push(packet.to_vec()));
    packets
}

/// Each datagram also serves as a decrypted packet and as a frame. Only a frame's packets get valid checksums.
pub fn check(stream: &[u8]) -> bool {
    let datagrams = deframe(stream, stream.len().max(1));
    assert_eq!(deframe(stream, 3), datagrams, "the result depends on the size of the reads");
    let (mut coalescer, mut frames, mut packets) = (Coalescer::default(), Vec::new(), 0);
    for datagram in datagrams.iter().flatten() {
        if let Some((source, destination, _)) = wire::relayed(datagram) {
            assert_eq!(wire::relay_header(source, destination), datagram[..RELAY_HEADER]);
        }
        for packet in split(datagram.clone()).iter().chain([datagram]) {
            coalescer.push([1; 6], [2; 6], packet, |frame| frames.push(frame.to_vec()));
            packets += usize::from(packet.len() >= 20 && packet[0] >> 4 == 4);
        }
    }
    coalescer.flush(|frame| frames.push(frame.to_vec()));
    assert_eq!(frames.into_iter().flat_map(split).count(), packets, "joining has lost or invented an IPv4 packet");
    datagrams.is_some()
}

pub fn seeds() -> Vec<Vec<u8>> {
    let relayed = [&wire::relay_header(1, 2)[..], &[4], &[0; 40]].concat();
    let frame = [
        &[1, 1][..],
        [54_u16, 10, 34, 16].map(u16::to_ne_bytes).as_flattened(),
        &[2, 2, 2, 2, 2, 2, 1, 1, 1, 1, 1, 1, 8, 0],
        &[0x45, 0, 0, 0, 0, 0, 0x40, 0, 64, 6, 0, 0, 10, 0, 0, 1, 10, 0, 0, 2],
        &[0, 1, 0, 2, 0, 0, 0, 3, 0, 0, 0, 4, 0x50, 0x10, 1, 0, 0, 0, 0, 0],
        &[7; 25],
    ]
    .concat();
    let stream = |datagram: Vec<u8>| [&PREAMBLE[..], &(datagram.len() as u16).to_be_bytes(), &datagram].concat();
    vec![stream(relayed), stream(frame)]
}
