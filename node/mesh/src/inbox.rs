//! Reads the messages of inbound link streams, and writes the responses to check-ins on them.

use std::sync::Arc;

use futures::{SinkExt, StreamExt};
use libp2p::Stream;
use rialto_data::base::ids::PeerId;
use rialto_data::wire::{PeerIncoming, PeerMessage};
use tokio::time::timeout;
use tokio_util::codec::LengthDelimitedCodecError;

use super::access::StreamPermit;
use super::context::Shared;
use super::frames::{HEADER_BYTES, framed};
use super::liveness::Lifeline;
use super::outbox::{Outbox, STALL_MAX};
use super::{MeshEvent, MeshNotice};

/// Reads messages until the stream ends. Messages from a newer version are counted and ignored. A malformed message
/// closes the stream, because the data after it cannot be trusted.
pub(super) async fn read(shared: Arc<Shared>, from: PeerId, stream: Stream, lifeline: Lifeline, permit: StreamPermit) {
    let outbox = Outbox::of(&shared, from);
    outbox.inbound_came();
    let reading = messages(&shared, from, stream, &lifeline, &outbox);
    let ended = shared.stop.clone().run_until_cancelled_owned(reading).await;
    outbox.inbound_went();
    drop(permit);
    if let Some(Err(why)) = ended {
        shared.counters.malformed.add(1);
        if shared.log_limits.malformed.allows() {
            tracing::warn!(peer = %from, reason = why, "received a malformed message; closing its stream");
        }
        shared.emit(MeshEvent::Malformed { from, why }).await;
    }
}

async fn messages(
    shared: &Shared,
    from: PeerId,
    stream: Stream,
    lifeline: &Lifeline,
    outbox: &Outbox,
) -> Result<(), String> {
    let mut frames = framed(stream);
    let mut responses = outbox.responses();
    loop {
        let frame = tokio::select! {
            // The messages that a closed connection has delivered still count.
            biased;
            response = responses.recv() => {
                // An error means that responses were skipped. Each one replaces the earlier ones.
                let Ok(packet) = response else { continue };
                if !matches!(timeout(shared.wires.patience(&from, STALL_MAX), frames.send(packet.bytes())).await, Ok(Ok(()))) {
                    break;
                }
                shared.outgoing.add(packet.kind(), packet.size() + HEADER_BYTES);
                continue;
            }
            frame = frames.next() => frame,
            () = lifeline.closed.cancelled() => break,
        };
        let Some(frame) = frame else { break };
        let bytes = match frame {
            Ok(bytes) => bytes,
            Err(error) if error.get_ref().is_some_and(|inner| inner.is::<LengthDelimitedCodecError>()) => {
                return Err(error.to_string());
            }
            // A lost connection is not the peer's fault.
            Err(_) => return Ok(()),
        };
        let came = PeerMessage::receive(&bytes).map_err(|error| error.to_string())?;
        outbox.touch();
        shared.counters.received.add(1);
        match came {
            PeerIncoming::Message(PeerMessage::Message(message)) => {
                shared.incoming.add(message.kind(), bytes.len() + HEADER_BYTES);
                shared.emit(MeshEvent::Message { from, message }).await;
            }
            PeerIncoming::Message(message) => {
                shared.incoming.add(message.kind(), bytes.len() + HEADER_BYTES);
                shared.emit(MeshNotice::Newer { from, message }).await;
            }
            PeerIncoming::Unknown(name) => {
                shared.counters.unknown.add(1);
                if shared.log_limits.unknown.allows() {
                    tracing::info!(peer = %from, name, "ignoring a message from a newer protocol version");
                }
            }
            _ => shared.counters.unknown.add(1),
        }
    }
    Ok(())
}
