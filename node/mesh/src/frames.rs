//! Message framing: a four-byte big-endian length followed by CBOR.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use futures::{AsyncRead, AsyncWrite};
use rialto_data::base::codec::MESSAGE_BYTES_MAX;
use rialto_data::ledger::record::Frame;
use rialto_data::wire::{self, Message};
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};

/// A message that is encoded once and can be sent to many peers.
#[derive(Clone, Debug)]
pub struct Packet {
    kind: &'static str,
    bytes: Bytes,
}

/// The size of the length prefix.
pub(super) const HEADER_BYTES: usize = 4;

impl Packet {
    /// Encodes a message.
    pub fn of(message: &Message) -> Self {
        Self { kind: message.kind(), bytes: wire::encode(message).into() }
    }

    /// Encodes a message of any protocol version.
    #[doc(hidden)]
    pub fn newer(message: &wire::PeerMessage) -> Self {
        Self { kind: message.kind(), bytes: wire::encode(message).into() }
    }

    /// Encodes a frame for a peer that reads the packed encoding.
    #[doc(hidden)]
    pub fn packed(frame: &Arc<Frame>) -> Self {
        Self { kind: Message::Frame(frame.clone()).kind(), bytes: wire::encode_packed(frame).into() }
    }

    /// Returns the message's size in bytes, without the length prefix.
    pub fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the message's kind.
    pub(super) fn kind(&self) -> &'static str {
        self.kind
    }

    /// Returns the message without the length prefix.
    pub(super) fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// Appends the framed message to a send buffer.
    pub(super) fn write_to(&self, buffer: &mut BytesMut) {
        buffer.reserve(self.size() + HEADER_BYTES);
        buffer.put_u32(u32::try_from(self.size()).expect("the size limit is far below u32::MAX"));
        buffer.put_slice(&self.bytes);
    }

    /// Whether the message is within the receiver's size limit.
    pub(super) fn fits(&self) -> bool {
        self.size() <= MESSAGE_BYTES_MAX
    }
}

impl From<&Message> for Packet {
    fn from(message: &Message) -> Self {
        Self::of(message)
    }
}

impl From<Message> for Packet {
    fn from(message: Message) -> Self {
        Self::of(&message)
    }
}

/// Splits a stream into frames. An oversized frame is an error before its body is read.
pub(super) fn framed<S: AsyncRead + AsyncWrite>(stream: S) -> Framed<Compat<S>, LengthDelimitedCodec> {
    Framed::with_capacity(stream.compat(), codec(), 4096)
}

pub(super) fn codec() -> LengthDelimitedCodec {
    LengthDelimitedCodec::builder().max_frame_length(MESSAGE_BYTES_MAX).new_codec()
}
