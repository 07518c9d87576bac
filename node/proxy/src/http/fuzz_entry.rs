//! Lets the fuzzer reach the parsers that the proxy has besides hyper's.

use super::framing::Framing;
use super::path;

/// Scans the requests of a connection in pieces of `size` bytes. Returns the number of complete heads, and the number
/// before the first ambiguous one.
pub fn scan_requests(bytes: &[u8], size: usize) -> (u64, Option<u64>) {
    let mut framing = Framing::default();
    bytes.chunks(size).for_each(|piece| framing.scan(piece));
    (framing.heads, framing.ambiguous)
}

/// Returns the canonical reading of a path if it is valid, and the loose reading.
pub fn read_path(text: &str) -> (Option<Vec<u8>>, Vec<u8>) {
    (path::canonical(text).map(Into::into), path::Loose::new(text).path)
}
