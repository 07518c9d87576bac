//! Escapes the bytes that clients leave raw in a request's target and that the `http` crate refuses.
//!
//! `curl -g` sends `?query=up{job="node"}` as it is, and most servers accept that. The escaping happens in the client's
//! input, before the HTTP libraries parse it.

use std::borrow::Cow;

use httlib_huffman::DecoderSpeed;

const PREFACE_LENGTH: usize = 24;
const FRAME_HEAD: usize = 9;
/// The largest payload of a frame. It is the default of HTTP/2, which the server keeps.
const MAX_PAYLOAD: usize = 16 << 10;
/// The type of a HEADERS frame, and its flags.
const HEADERS: u8 = 0x1;
const PADDED: u8 = 0x8;
const PRIORITY: u8 = 0x20;
/// Pseudo-headers come first, so the path is among this many fields, including changes of the table's size.
const FIRST_FIELDS: usize = 7;

/// Escapes a target or a part of one. Returns `None` if it needs no change.
pub(super) fn escape(text: &[u8], mut is_query: bool) -> Option<Vec<u8>> {
    if !text.iter().any(|byte| matches!(byte, b'"' | b'<' | b'>' | b'`' | 0x80..)) {
        return None;
    }
    let is_utf8 = std::str::from_utf8(text).is_ok();
    let mut escaped = Vec::with_capacity(text.len());
    for &byte in text {
        is_query |= byte == b'?';
        let is_refused = match byte {
            b'<' | b'>' => true,
            b'"' => is_query,
            b'`' => !is_query,
            _ => !is_utf8 && !byte.is_ascii(),
        };
        if is_refused {
            let digit = |value: u8| b"0123456789ABCDEF"[usize::from(value)];
            escaped.extend([b'%', digit(byte >> 4), digit(byte & 15)]);
        } else {
            escaped.push(byte);
        }
    }
    (escaped.len() > text.len()).then_some(escaped)
}

/// Follows the frames of an HTTP/2 client, and escapes the path of each request. It leaves malformed frames to the server.
pub(super) struct Frames {
    /// The bytes before the next frame.
    skip: usize,
    /// The start of a frame that must be read as a whole.
    held: Vec<u8>,
    /// Whether the server's header table has a longer path than the client's. The server then forgets entries too early,
    /// so the client should go on with a new connection.
    pub has_diverged: bool,
}

impl Frames {
    pub fn new() -> Self {
        Self { skip: PREFACE_LENGTH, held: Vec::new(), has_diverged: false }
    }

    /// Takes the client's next bytes. Returns those that the server gets in their place, if they differ.
    pub fn filter(&mut self, input: &[u8]) -> Option<Vec<u8>> {
        let mut joined = std::mem::take(&mut self.held);
        let mut output = (!joined.is_empty()).then(Vec::new);
        let input = if joined.is_empty() {
            input
        } else {
            joined.extend_from_slice(input);
            &joined
        };
        let mut copied = 0;
        let mut next = self.skip;
        while next < input.len() {
            let rest = &input[next..];
            let Some(head) = rest.first_chunk::<FRAME_HEAD>() else { break };
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            if head[3] == HEADERS && length <= MAX_PAYLOAD {
                let Some(frame) = rest.get(..FRAME_HEAD + length) else { break };
                if let Some(escaped) = self.escape_path(frame) {
                    let output = output.get_or_insert_default();
                    output.extend_from_slice(&input[copied..next]);
                    output.extend(escaped);
                    copied = next + frame.len();
                }
            }
            next += FRAME_HEAD + length;
        }
        let end = next.min(input.len());
        self.skip = next - end;
        self.held = input[end..].to_vec();
        if output.is_some() || end < input.len() {
            output.get_or_insert_default().extend_from_slice(&input[copied..end]);
        }
        output
    }

    /// The replacement for a HEADERS frame, if its path needs one. RFC 7541, section 6, describes the fields.
    fn escape_path(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let has_flag = |flag: u8| usize::from(frame[4] & flag != 0);
        let mut rest = frame.get(FRAME_HEAD + has_flag(PADDED) + 5 * has_flag(PRIORITY)..)?;
        for _ in 0..FIRST_FIELDS {
            let kind = *rest.first()?;
            let (prefix, is_literal) = match kind {
                0x80.. => (7, false),
                0x40..0x80 => (6, true),
                0x20..0x40 => (5, false),
                _ => (4, true),
            };
            let index = read_integer(&mut rest, prefix)?;
            if !is_literal {
                continue;
            }
            let is_path =
                if index == 0 { *Text::read(&mut rest)?.decode()? == *b":path" } else { matches!(index, 4 | 5) };
            let before = &frame[..frame.len() - rest.len()];
            let value = Text::read(&mut rest)?;
            if is_path {
                let path = escape(&Some(value).filter(Text::may_need_escapes)?.decode()?, false)?;
                let mut escaped = [before, &encode_length(path.len()), &path, rest].concat();
                let length = Some(escaped.len() - FRAME_HEAD).filter(|length| *length <= MAX_PAYLOAD)?;
                escaped[..3].copy_from_slice(&(length as u32).to_be_bytes()[1..]);
                self.has_diverged |= kind >= 0x40;
                return Some(escaped);
            }
        }
        None
    }
}

/// A string in a header block.
struct Text<'a> {
    bytes: &'a [u8],
    is_huffman: bool,
}

impl<'a> Text<'a> {
    fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let is_huffman = *rest.first()? >= 0x80;
        let length = read_integer(rest, 7)?;
        Some(Self { bytes: rest.split_off(..length)?, is_huffman })
    }

    /// The Huffman code of each byte that needs an escape starts with seven ones. Few other codes do.
    fn may_need_escapes(&self) -> bool {
        let has_seven_ones = |pair: &[u8]| {
            let bits = u16::from_be_bytes([pair[0], pair[1]]);
            [1, 2, 3].iter().fold(bits, |runs, shift| runs & (runs << shift)) != 0
        };
        !self.is_huffman || self.bytes.windows(2).any(has_seven_ones)
    }

    fn decode(&self) -> Option<Cow<'a, [u8]>> {
        if !self.is_huffman {
            return Some(self.bytes.into());
        }
        let mut decoded = Vec::with_capacity(self.bytes.len() * 8 / 5);
        httlib_huffman::decode(self.bytes, &mut decoded, DecoderSpeed::FiveBits).ok()?;
        Some(decoded.into())
    }
}

/// Reads an integer that starts in the last `prefix` bits of a byte.
fn read_integer(rest: &mut &[u8], prefix: u8) -> Option<usize> {
    let mask = (1 << prefix) - 1;
    let mut number = usize::from(*rest.split_off_first()?) & mask;
    if number < mask {
        return Some(number);
    }
    for shift in [0, 7, 14] {
        let byte = *rest.split_off_first()?;
        number += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

/// The length of a string without Huffman's code.
fn encode_length(length: usize) -> Vec<u8> {
    let Some(mut rest) = length.checked_sub(0x7f) else { return vec![length as u8] };
    let mut bytes = vec![0x7f];
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    bytes.push(rest as u8);
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection with a body that looks like a request, and then a request with padding and a priority.
    fn connection(kind: u8, path: &[u8], is_huffman: bool) -> Vec<u8> {
        let mut value = Vec::new();
        if is_huffman {
            httlib_huffman::encode(path, &mut value).unwrap();
        } else {
            value.extend(path);
        }
        let mut length = encode_length(value.len());
        length[0] |= u8::from(is_huffman) << 7;
        let payload = [&[2, 0, 0, 0, 0, 9, 0x82, 0x41, 1, b'a', kind][..], &length, &value, &[0x86, 0, 0]].concat();
        let head = [&(payload.len() as u32).to_be_bytes()[1..], &[HEADERS, PADDED | PRIORITY, 0, 0, 0, 1]].concat();
        let body = b"\0\0\x0d\0\0\0\0\0\x01\0\0\x04\x01\0\0\0\0\x01\x04\x02/<";
        [&[0; PREFACE_LENGTH][..], body, &head, &payload, body].concat()
    }

    fn filtered(input: &[u8], size: usize) -> (Vec<u8>, bool) {
        let mut frames = Frames::new();
        let output =
            input.chunks(size).flat_map(|piece| frames.filter(piece).unwrap_or_else(|| piece.to_vec())).collect();
        (output, frames.has_diverged)
    }

    #[test]
    fn exactly_the_refused_targets_change() {
        for byte in (b'!'..=u8::MAX).filter(|&byte| byte != 0x7f) {
            for target in [vec![b'/', byte], vec![b'/', b'?', byte]] {
                let is_valid = |target: &[u8]| hyper::Uri::try_from(target).is_ok();
                let escaped = escape(&target, false);
                assert_eq!(escaped.is_none(), is_valid(&target), "{target:?}");
                assert!(escaped.is_none_or(|escaped| is_valid(&escaped)));
            }
        }
        assert_eq!(escape("/é?é".as_bytes(), false), None);
    }

    #[test]
    fn a_path_is_escaped_in_every_encoding_and_at_every_size_of_the_reads() {
        for byte in b'!'..=b'~' {
            for (length, size) in [(0, 1), (1, 7), (2, 40), (3, 999), (126, 10), (400, 999)] {
                let path = [&b"/?"[..], &b"a".repeat(length), &[byte]].concat();
                for (kind, is_huffman) in [(0x04, true), (0x15, false), (0x44, true)] {
                    let input = connection(kind, &path, is_huffman);
                    let expected = match escape(&path, false) {
                        Some(escaped) => (connection(kind, &escaped, false), kind == 0x44),
                        None => (input.clone(), false),
                    };
                    assert_eq!(filtered(&input, size), expected);
                }
            }
        }
    }

    #[test]
    fn the_result_for_a_damaged_frame_does_not_depend_on_the_reads() {
        let input = connection(0x04, b"/<a\xff>", true);
        for index in PREFACE_LENGTH..input.len() {
            for byte in [0, 1, 0x0f, 0x3f, 0x7f, 0x80, 0xff] {
                let mut damaged = input.clone();
                damaged[index] = byte;
                assert_eq!(filtered(&damaged, 1), filtered(&damaged, 999));
            }
        }
    }
}
