//! Follows the boundaries of the HTTP/1 requests on a connection, for three facts that hyper does not report.
//!
//! They are: a head has begun, its first line is too long, and it has both `Content-Length` and `Transfer-Encoding`.
//! Only hyper's reading of a request reaches a backend, so an error here can at most choose a wrong status. The
//! caller of [`Framing::escape_target`] must know from hyper that no request is open.

use super::{MAX_TARGET, target};

/// The part of a line that is kept. It has room for a header with a length.
const KEPT: usize = 64;

#[derive(Default)]
pub(super) struct Framing {
    part: Part,
    /// The bytes of a body or a chunk that come before `part`.
    skip: u64,
    line: Vec<u8>,
    line_length: usize,
    /// Whether the earlier pieces of an incomplete line have a question mark.
    has_query: bool,
    /// The number of complete heads.
    pub heads: u64,
    /// The number of heads before the first ambiguous one.
    pub ambiguous: Option<u64>,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Part {
    #[default]
    RequestLine,
    Headers {
        length: Option<u64>,
        is_chunked: bool,
    },
    ChunkSize,
    Trailers,
}

impl Framing {
    pub fn is_in_head(&self) -> bool {
        matches!(self.part, Part::Headers { .. }) || (self.part == Part::RequestLine && self.has_text())
    }

    /// Empty lines before a request do not count.
    fn has_text(&self) -> bool {
        !self.line.trim_ascii().is_empty()
    }

    /// The line also holds the method and the version.
    pub fn is_target_too_long(&self) -> bool {
        self.part == Part::RequestLine && self.line_length > MAX_TARGET + KEPT
    }

    /// Escapes the target if the next bytes start or continue a request line. Returns `None` if they need no change.
    pub fn escape_target(&self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.part != Part::RequestLine || self.skip > 0 {
            return None;
        }
        let start = if self.has_text() { 0 } else { bytes.len() - bytes.trim_ascii_start().len() };
        let end = bytes[start..].iter().position(|&byte| byte == b'\n').map_or(bytes.len(), |length| start + length);
        let line = target::escape(&bytes[start..end], self.has_query)?;
        Some([&bytes[..start], &line, &bytes[end..]].concat())
    }

    pub fn scan(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.skip.min(bytes.len() as u64);
            self.skip -= skipped;
            bytes = &bytes[skipped as usize..];
            let end = bytes.iter().position(|&byte| byte == b'\n');
            let text = &bytes[..end.unwrap_or(bytes.len())];
            self.line.extend_from_slice(&text[..text.len().min(KEPT - self.line.len())]);
            self.line_length = self.line_length.saturating_add(text.len());
            self.has_query = end.is_none() && (self.has_query || text.contains(&b'?'));
            let Some(end) = end.filter(|_| !self.is_target_too_long()) else { return };
            self.end_line();
            self.line.clear();
            self.line_length = 0;
            bytes = &bytes[end + 1..];
        }
    }

    fn end_line(&mut self) {
        let line = self.line.trim_ascii();
        let value =
            |name: &[u8]| line.split_at_checked(name.len()).filter(|(start, _)| start.eq_ignore_ascii_case(name));
        self.part = match self.part {
            Part::RequestLine | Part::Trailers if line.is_empty() => Part::RequestLine,
            Part::RequestLine => Part::Headers { length: None, is_chunked: false },
            Part::Headers { length, is_chunked } if line.is_empty() => {
                if is_chunked && length.is_some() {
                    self.ambiguous.get_or_insert(self.heads);
                }
                self.heads += 1;
                self.skip = length.unwrap_or(0);
                if is_chunked { Part::ChunkSize } else { Part::RequestLine }
            }
            Part::Headers { length, is_chunked } => Part::Headers {
                length: value(b"content-length:").map(|(_, digits)| number(digits, 10)).or(length),
                is_chunked: is_chunked || value(b"transfer-encoding:").is_some(),
            },
            Part::ChunkSize if number(line, 16) > 0 => {
                self.skip = number(line, 16).saturating_add(b"\r\n".len() as u64);
                Part::ChunkSize
            }
            Part::ChunkSize | Part::Trailers => Part::Trailers,
        };
    }
}

fn number(text: &[u8], radix: u32) -> u64 {
    let digits = text.trim_ascii().iter().map_while(|&byte| char::from(byte).to_digit(radix));
    digits.fold(0, |number, digit| number.saturating_mul(radix.into()).saturating_add(digit.into()))
}
