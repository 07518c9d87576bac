//! Lets the fuzzer pass a datagram to the server without a socket.

use std::net::Ipv4Addr;
use std::sync::Arc;

use rialto_node_network::Sources;

use super::Directory;
use super::handler::Handler;
use super::packet::{PLAIN_BYTES_MAX, Packet, Rotation};
use super::udp::resolve_message;

/// Returns each response that a query can get over UDP: resolved, taken from the cache, and rate-limited.
pub async fn responses_to(directory: Arc<dyn Directory>, query: &[u8]) -> Vec<Vec<u8>> {
    let handler = Handler::new(directory, "m1", None, Sources::default());
    let client = handler.sender(Ipv4Addr::LOCALHOST.into());
    let resolved = resolve_message(query, &handler, client, PLAIN_BYTES_MAX).await;
    let mut responses: Vec<Vec<u8>> = resolved.iter().map(|(response, _)| response.clone()).collect();
    let Some(packet) = Packet::read(query) else { return responses };
    if let Some((mut cached, Some(offset))) = resolved {
        packet.key(&mut Vec::new());
        let rotation = Rotation::of(&cached, packet.end());
        rotation.undo(&mut cached, offset);
        packet.address(&mut cached);
        rotation.rotate(&mut cached, handler.next_offset());
        responses.push(cached);
    }
    let mut limited = Vec::new();
    packet.refer(&mut limited);
    responses.push(limited);
    responses
}
