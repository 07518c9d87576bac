//! Serves DNS over UDP, which carries nearly all queries. Recent responses are cached as bytes and reused.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, Metadata, OpCode, ResponseCode};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};
use rialto_node_base::background;
use rialto_node_base::instruments::{DNS_OVERLOADED, DNS_RATE_LIMITED, count_dns_response};
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::handler::{Handler, Request};
use super::limits::Guard;
use super::namespaces::Sender;
use super::packet::{PLAIN_BYTES_MAX, Packet, Rotation, UDP_BYTES_MAX};
use super::source_address::{Client, Socket};
use super::upstream::Query;
use super::zone::{Answer, Question};

/// How long a response from the zone is reused. Changes become visible within this time.
const FRESH: Duration = Duration::from_millis(50);
/// Maximum number of cached responses.
const ANSWERS_MAX: usize = 4_096;
/// Maximum number of concurrent cache misses.
const WAITING_MAX: usize = 512;
/// Maximum number of datagrams read before yielding.
const AT_ONCE: usize = 64;
/// Maximum size of a query.
const QUESTION_BYTES_MAX: usize = 4_096;

/// A cached response.
struct CacheEntry {
    bytes: Vec<u8>,
    rotation: Rotation,
    until: Instant,
}

/// The result of resolving a cache miss.
struct Done {
    /// The cache key and the round-robin offset, if the response is cacheable.
    again: Option<(Vec<u8>, usize)>,
    end: usize,
    bytes: Vec<u8>,
    to: Client,
}

/// Serves until `closing` is cancelled.
pub async fn serve(socket: UdpSocket, handler: Arc<Handler>, guard: Arc<Guard>, closing: CancellationToken) {
    let socket = Socket::new(socket);
    let (send, mut done) = mpsc::channel::<Done>(WAITING_MAX);
    let mut kept: HashMap<Vec<u8>, CacheEntry> = HashMap::new();
    let (mut buffer, mut answer, mut key) = (vec![0; QUESTION_BYTES_MAX], Vec::new(), Vec::new());
    loop {
        tokio::select! {
            () = closing.cancelled() => return,
            Some(Done { again, end, mut bytes, to }) = done.recv() => {
                count_dns_response(&bytes);
                let _ = socket.try_answer(&bytes, &to);
                if let Some((key, offset)) = again {
                    if kept.len() >= ANSWERS_MAX {
                        kept.clear();
                    }
                    let rotation = Rotation::of(&bytes, end);
                    rotation.undo(&mut bytes, offset);
                    kept.insert(key, CacheEntry { bytes, rotation, until: Instant::now() + FRESH });
                }
            }
            ready = socket.readable() => {
                if ready.is_err() {
                    continue;
                }
                let now = Instant::now();
                for _ in 0..AT_ONCE {
                    let Ok((length, client)) = socket.try_receive(&mut buffer) else { break };
                    let question = &buffer[..length];
                    let packet = Packet::read(question);
                    if !guard.allows(client.from.ip(), now) {
                        DNS_RATE_LIMITED.increment();
                        if let Some(packet) = &packet {
                            packet.refer(&mut answer);
                            let _ = socket.try_answer(&answer, &client);
                        }
                        continue;
                    }
                    let from = handler.sender(client.from.ip());
                    if let Some(packet) = &packet {
                        packet.key(&mut key);
                        from.extend_key(&mut key);
                        if let Some(kept) = kept.get(&key).filter(|kept| kept.until > now) {
                            answer.clear();
                            answer.extend_from_slice(&kept.bytes);
                            packet.address(&mut answer);
                            kept.rotation.rotate(&mut answer, handler.next_offset());
                            count_dns_response(&answer);
                            // If the kernel's queue is full, the response is lost like any datagram.
                            let _ = socket.try_answer(&answer, &client);
                            continue;
                        }
                    }
                    // Drop the query when overloaded. The client retries.
                    let Ok(slot) = send.clone().try_reserve_owned() else {
                        DNS_OVERLOADED.increment();
                        continue;
                    };
                    let end = packet.as_ref().map_or(0, Packet::end);
                    let key = packet.is_some().then(|| key.clone());
                    let (question, handler) = (question.to_vec(), handler.clone());
                    background::spawn(async move {
                        let answer = resolve_message(&question, &handler, from, PLAIN_BYTES_MAX).await;
                        let Some((bytes, offset)) = answer else { return };
                        slot.send(Done { again: key.zip(offset), end, bytes, to: client });
                    });
                }
            }
        }
    }
}

/// Fully parses and resolves a query. Returns the response and, if it is cacheable, its round-robin offset; or `None`
/// if no response is due. `max_bytes` is the size limit unless the client's EDNS payload size is larger.
pub(super) async fn resolve_message(
    bytes: &[u8],
    handler: &Handler,
    from: Sender,
    max_bytes: u16,
) -> Option<(Vec<u8>, Option<usize>)> {
    let Ok(request) = Message::from_vec(bytes) else { return Some((malformed(bytes)?, None)) };
    if request.metadata.message_type == hickory_proto::op::MessageType::Response {
        return None;
    }
    let payload = request.edns.as_ref().map_or(PLAIN_BYTES_MAX, |edns| edns.max_payload().max(PLAIN_BYTES_MAX));
    let asked = Request {
        query: Query { bytes, payload, is_over_tcp: max_bytes > UDP_BYTES_MAX },
        question: match &request.queries[..] {
            [query] => {
                Some(Question { name: query.name().clone(), kind: query.query_type(), class: query.query_class() })
            }
            _ => None,
        },
        op_code: request.metadata.op_code,
        edns_version: request.edns.as_ref().map(Edns::version),
        from,
    };
    let resolution = handler.answer(&asked).await;
    if resolution.relayed.is_some() {
        return resolution.relayed.map(|response| (response, None));
    }

    let offset = resolution.offset;
    let max_bytes = payload.min(UDP_BYTES_MAX).max(max_bytes);
    let mut response = Message::response(request.metadata.id, request.metadata.op_code);
    response.metadata = handler.metadata(&request.metadata, &resolution);
    // Do not echo multiple questions, so that the response to an invalid query stays short.
    if let [query] = &request.queries[..] {
        response.add_query(query.clone());
    }
    let Answer { code, answers, authority, additional } = resolution.answer;
    response.metadata.response_code = code;
    if let Some(asked) = &request.edns {
        let mut edns = Edns::new();
        edns.set_version(0).set_max_payload(UDP_BYTES_MAX).set_rcode_high(code.high());
        edns.set_dnssec_ok(asked.flags().dnssec_ok);
        response.set_edns(edns);
    }
    response.answers = answers;
    response.authorities = authority;
    response.additionals = additional;
    encoded(&mut response, usize::from(max_bytes)).map(|bytes| (bytes, offset))
}

/// Encodes a response. If it is too large, drops the additional records, and then sets the truncation flag and keeps
/// the answers that fit. Some resolvers never ask again over TCP.
fn encoded(response: &mut Message, max_bytes: usize) -> Option<Vec<u8>> {
    let write = |message: &Message| {
        let mut bytes = Vec::with_capacity(512);
        let mut encoder = BinEncoder::new(&mut bytes);
        message.emit(&mut encoder).ok().map(|()| bytes)
    };
    let bytes = write(response)?;
    if bytes.len() <= max_bytes {
        return Some(bytes);
    }
    response.additionals.clear();
    let bytes = write(response)?;
    if bytes.len() <= max_bytes {
        return Some(bytes);
    }

    response.authorities.clear();
    response.metadata.truncation = true;
    let answers = std::mem::take(&mut response.answers);
    let counts: Vec<usize> = (1..=answers.len()).collect();
    let fitting = counts.partition_point(|count| {
        response.answers = answers[..*count].to_vec();
        write(response).is_some_and(|bytes| bytes.len() <= max_bytes)
    });
    response.answers = answers[..fitting].to_vec();
    write(response)
}

/// Builds a FORMERR response from the header of a datagram that cannot be parsed.
fn malformed(bytes: &[u8]) -> Option<Vec<u8>> {
    let head = bytes.get(..12).filter(|head| head[2] & 0x80 == 0)?;
    let mut metadata =
        Metadata::new(u16::from_be_bytes([head[0], head[1]]), hickory_proto::op::MessageType::Response, OpCode::Query);
    metadata.response_code = ResponseCode::FormErr;
    let mut response = Message::response(metadata.id, OpCode::Query);
    response.metadata = metadata;
    response.to_vec().ok()
}
