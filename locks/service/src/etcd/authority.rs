//! Corrects an invalid `:authority` in a client's HTTP/2 requests, before the HTTP server rejects them.
//!
//! Some etcd clients put their whole endpoint URL there, such as `etcdctl endpoint status` of version 3.4, and etcd
//! accepts that. A client uses one authority per connection. If the first request has a valid one, the rest of the
//! connection passes through unparsed.

use std::io;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use hyper::http::uri::Authority;
use loona_hpack::Decoder;
use loona_hpack::encoder::encode_integer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::io::{ReaderStream, StreamReader};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
/// The maximum size of a frame's payload and of the header table. They are HTTP/2's defaults, which the server keeps.
const PAYLOAD_BYTES_MAX: usize = 16 << 10;
const TABLE_BYTES_MAX: usize = 4 << 10;
/// The type of a HEADERS frame, and its flags.
const HEADERS: u8 = 0x1;
const END_HEADERS: u8 = 0x4;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;

/// Wraps a client's connection.
pub fn tolerant<S: AsyncRead + AsyncWrite>(stream: S) -> impl AsyncRead + AsyncWrite + Unpin {
    let (reader, writer) = tokio::io::split(stream);
    let mut filter = Filter::new();
    let filtered = ReaderStream::with_capacity(reader, PAYLOAD_BYTES_MAX).map(move |chunk| filter.push(chunk?));
    tokio::io::join(StreamReader::new(filtered), writer)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Preface,
    /// No request has arrived yet.
    Undecided,
    /// Every header block is encoded again, because later ones refer to earlier ones.
    Rewriting,
    Passing,
}

struct Filter {
    mode: Mode,
    /// The start of an incomplete frame.
    held: BytesMut,
    decoder: Decoder<'static>,
}

impl Filter {
    fn new() -> Self {
        let mut decoder = Decoder::new();
        decoder.set_max_allowed_table_size(TABLE_BYTES_MAX);
        Self { mode: Mode::Preface, held: BytesMut::new(), decoder }
    }

    /// Takes the client's next bytes and returns those that the server can read now.
    fn push(&mut self, chunk: Bytes) -> io::Result<Bytes> {
        if self.mode == Mode::Passing {
            return Ok(chunk);
        }
        self.held.extend_from_slice(&chunk);
        let mut out = Vec::new();
        if self.mode == Mode::Preface && self.held.starts_with(PREFACE) {
            out.extend_from_slice(&self.held.split_to(PREFACE.len()));
            self.mode = Mode::Undecided;
        } else if self.mode == Mode::Preface && !PREFACE.starts_with(&self.held) {
            self.mode = Mode::Passing;
        }
        while matches!(self.mode, Mode::Undecided | Mode::Rewriting) && self.held.len() >= FRAME_HEAD_BYTES {
            let length = u32::from_be_bytes([0, self.held[0], self.held[1], self.held[2]]) as usize;
            if length > PAYLOAD_BYTES_MAX {
                // The server reports the oversized frame and closes the connection.
                self.mode = Mode::Passing;
            } else if self.held.len() >= FRAME_HEAD_BYTES + length {
                let frame = self.held.split_to(FRAME_HEAD_BYTES + length);
                self.filter_frame(&frame, &mut out)?;
            } else {
                break;
            }
        }
        if self.mode == Mode::Passing {
            out.extend_from_slice(&std::mem::take(&mut self.held));
        }
        Ok(out.into())
    }

    fn filter_frame(&mut self, frame: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
        let (head, payload) = frame.split_at(FRAME_HEAD_BYTES);
        if head[3] != HEADERS {
            out.extend_from_slice(frame);
            return Ok(());
        }
        match (self.reencode(head[4], payload), self.mode) {
            (Some((block, true)), _) | (Some((block, _)), Mode::Rewriting) => {
                self.mode = Mode::Rewriting;
                out.extend_from_slice(&(block.len() as u32).to_be_bytes()[1..]);
                out.extend([HEADERS, head[4] & !(PADDED | PRIORITY)]);
                out.extend_from_slice(&head[5..]);
                out.extend(block);
            }
            (None, Mode::Rewriting) => return Err(io::Error::other("the request headers are invalid or too large")),
            _ => {
                self.mode = Mode::Passing;
                out.extend_from_slice(frame);
            }
        }
        Ok(())
    }

    /// Encodes a frame's headers as plain literals, and returns whether the authority was corrected. Returns `None` if
    /// the headers are invalid or do not fit in one frame.
    fn reencode(&mut self, flags: u8, payload: &[u8]) -> Option<(Vec<u8>, bool)> {
        let is_set = |flag: u8| flags & flag != 0;
        let padding = if is_set(PADDED) { usize::from(*payload.first()?) } else { 0 };
        let start = usize::from(is_set(PADDED)) + 5 * usize::from(is_set(PRIORITY));
        let block = payload.get(start..payload.len().checked_sub(padding)?).filter(|_| is_set(END_HEADERS))?;
        let (mut literals, mut is_corrected) = (Vec::new(), false);
        let decoded = self.decoder.decode_with_cb(block, |name, value| {
            let value = if *name == *b":authority" && Authority::try_from(&*value).is_err() {
                is_corrected = true;
                corrected(&value)
            } else {
                &value
            };
            if literals.len() <= PAYLOAD_BYTES_MAX {
                // A zero byte starts a literal with a new name that is not added to the table.
                literals.push(0);
                for text in [&*name, value] {
                    literals.extend(encode_integer(text.len(), 7));
                    literals.extend_from_slice(text);
                }
            }
        });
        (decoded.is_ok() && literals.len() <= PAYLOAD_BYTES_MAX).then_some((literals, is_corrected))
    }
}

/// Returns the host and port of a URL, or a placeholder if it has none.
fn corrected(url: &[u8]) -> &[u8] {
    let host = url.split(|byte| *byte == b'/').nth(2);
    host.filter(|host| Authority::try_from(*host).is_ok()).unwrap_or(b"localhost")
}

#[cfg(test)]
mod tests {
    use loona_hpack::Encoder;

    use super::*;

    const SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];

    /// A connection with two requests. The second refers to the table entries of the first.
    fn connection(authority: &str) -> Vec<u8> {
        let (mut encoder, mut bytes) = (Encoder::new(), [PREFACE, SETTINGS].concat());
        for stream in [1, 3] {
            let block = encoder.encode([(&b":authority"[..], authority.as_bytes()), (b"x-name", b"value")]);
            bytes.extend([0, 0, block.len() as u8 + 3, HEADERS, END_HEADERS | PADDED, 0, 0, 0, stream, 2]);
            bytes.extend(block.into_iter().chain([0, 0]));
        }
        bytes
    }

    fn filtered(input: &[u8], chunk_bytes: usize) -> io::Result<Vec<u8>> {
        let mut filter = Filter::new();
        let chunks = input.chunks(chunk_bytes).map(|chunk| filter.push(Bytes::copy_from_slice(chunk)));
        Ok(chunks.collect::<io::Result<Vec<Bytes>>>()?.concat())
    }

    #[test]
    fn valid_connections_are_unchanged() {
        for input in [connection("10.0.0.1:2379"), b"POST /v3/kv/put HTTP/1.1\r\n\r\n".to_vec()] {
            for chunk_bytes in [1, 7, 4096] {
                assert_eq!(filtered(&input, chunk_bytes).unwrap(), input);
            }
        }
    }

    #[test]
    fn an_invalid_authority_is_corrected_in_every_request() {
        for (sent, expected) in [("http://10.0.0.1:2379/", "10.0.0.1:2379"), ("#initially=[a:1;b:1]", "localhost")] {
            for chunk_bytes in [1, 7, 4096] {
                let output = filtered(&connection(sent), chunk_bytes).unwrap();
                let frames = &output[PREFACE.len() + SETTINGS.len()..];
                for (frame, stream) in frames.chunks(frames.len() / 2).zip([1, 3]) {
                    let (head, block) = frame.split_at(FRAME_HEAD_BYTES);
                    assert_eq!(head, [0, 0, block.len() as u8, HEADERS, END_HEADERS, 0, 0, 0, stream]);
                    let headers = Decoder::new().decode(block).unwrap();
                    assert_eq!((&*headers[0].1, &*headers[1].1), (expected.as_bytes(), &b"value"[..]));
                }
            }
        }
    }

    #[test]
    fn damaged_input_causes_no_panic() {
        let intact = connection("http://10.0.0.1:2379");
        let mut rejected = 0;
        for (at, bit) in (0..intact.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut input = intact.clone();
            input[at] ^= 1 << bit;
            rejected += usize::from(filtered(&input, 16).is_err());
        }
        assert!(rejected > 0);
    }
}
