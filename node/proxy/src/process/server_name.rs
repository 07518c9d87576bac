//! Finds the server name in a client's first TLS message, and judges nothing else.
//!
//! A task behind a pass-through route decides itself which versions, ciphers and extensions it accepts. The parser of a
//! TLS library would reject whatever that library does not serve.

const RECORD_HEADER: usize = 5;
const MESSAGE_HEADER: usize = 4;
const HANDSHAKE: u8 = 22;
const CLIENT_HELLO: u8 = 1;
/// The version and the random value that begin the message.
const FIXED: usize = 2 + 32;
const SERVER_NAME: &[u8] = &[0, 0];
const HOST_NAME: &[u8] = &[0];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Incomplete,
    /// The name in lower case, without a final dot.
    Named(String),
    /// The message has no name, or is no TLS.
    Nameless,
}

/// Joins the records of the first message, which may arrive in any number of pieces.
#[derive(Default)]
pub(super) struct Reader {
    message: Vec<u8>,
    /// The number of received bytes that belong to whole records.
    consumed: usize,
}

impl Reader {
    /// `received` has all bytes of the connection so far.
    pub fn advance(&mut self, received: &[u8]) -> Progress {
        loop {
            let mut rest = &received[self.consumed..];
            match rest {
                [] | [HANDSHAKE] | [HANDSHAKE, 3, ..] => {}
                _ => return Progress::Nameless,
            }
            let Some(record) = take(&mut rest, 3).and_then(|_| counted(&mut rest, 2)) else {
                return Progress::Incomplete;
            };
            self.consumed += RECORD_HEADER + record.len();
            self.message.extend_from_slice(record);

            if record.is_empty() || self.message[0] != CLIENT_HELLO {
                return Progress::Nameless;
            }
            if let Some(body) = counted(&mut &self.message[1..], MESSAGE_HEADER - 1) {
                return name_in(body).map_or(Progress::Nameless, Progress::Named);
            }
        }
    }
}

fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Option<&'a [u8]> {
    bytes.split_off(..count)
}

/// Takes a length of `width` bytes, and then that many bytes.
fn counted<'a>(bytes: &mut &'a [u8], width: usize) -> Option<&'a [u8]> {
    let length = take(bytes, width)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte));
    take(bytes, length)
}

/// Reads the extension of RFC 6066, 3.
fn name_in(mut hello: &[u8]) -> Option<String> {
    take(&mut hello, FIXED)?;
    // The session, the cipher suites and the compression methods.
    for width in [1, 2, 1] {
        counted(&mut hello, width)?;
    }

    let mut extensions = counted(&mut hello, 2)?;
    let mut extension = loop {
        let kind = take(&mut extensions, 2)?;
        let data = counted(&mut extensions, 2)?;
        if kind == SERVER_NAME {
            break data;
        }
    };

    let mut names = counted(&mut extension, 2)?;
    take(&mut names, 1).filter(|kind| *kind == HOST_NAME)?;
    let name = std::str::from_utf8(counted(&mut names, 2)?).ok()?;
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_name = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    is_name.then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_length(width: usize, bytes: &[u8]) -> Vec<u8> {
        [&bytes.len().to_be_bytes()[8 - width..], bytes].concat()
    }

    /// The records of a TLS 1.0 message that offers RC4 with compression.
    fn hello(name: Option<&str>, record_bytes: usize) -> Vec<u8> {
        let mut extensions = vec![0xfa, 0xfa, 0, 1, 9];
        if let Some(name) = name {
            let entry = [HOST_NAME, &with_length(2, name.as_bytes())].concat();
            extensions.extend([SERVER_NAME, &with_length(2, &with_length(2, &entry))].concat());
        }
        let body = [&[3, 1][..], &[7; 32], &[0], &[0, 2, 0, 5], &[1, 1], &with_length(2, &extensions)].concat();
        let message = [vec![CLIENT_HELLO], with_length(3, &body)].concat();
        message.chunks(record_bytes).flat_map(|part| [vec![HANDSHAKE, 3, 1], with_length(2, part)].concat()).collect()
    }

    #[test]
    fn the_name_of_an_old_client_is_found_in_any_pieces() {
        for record_bytes in [1, 3, 50, 1_000] {
            let bytes = hello(Some("Own.test."), record_bytes);
            let mut reader = Reader::default();
            assert!((0..bytes.len()).all(|length| reader.advance(&bytes[..length]) == Progress::Incomplete));
            assert_eq!(reader.advance(&bytes), Progress::Named("own.test".into()));
        }
    }

    #[test]
    fn anything_else_has_no_name() {
        let empty_record = vec![HANDSHAKE, 3, 1, 0, 0];
        for bytes in [hello(None, 1_000), hello(Some("*.test"), 1_000), b"GET".to_vec(), empty_record] {
            assert_eq!(Reader::default().advance(&bytes), Progress::Nameless, "{bytes:?}");
        }
    }
}
