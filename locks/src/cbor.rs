//! CBOR encoding for messages, log entries and snapshots.

use std::io::BufWriter;

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The error for bytes that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode CBOR: {0}")]
pub struct Unreadable(pub String);

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    cbor4ii::serde::to_vec(Vec::new(), value).expect("this crate's types always encode to memory")
}

/// Returns the BLAKE3 hash of a value's encoding, without holding the encoding in memory.
pub fn hash<T: Serialize>(value: &T) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    // The hasher is much faster on large blocks than on the encoder's single fields.
    let mut buffer = BufWriter::with_capacity(64 << 10, &mut hasher);
    cbor4ii::serde::to_writer(&mut buffer, value).expect("this crate's types always encode to memory");
    // Dropping the buffer flushes it.
    drop(buffer);
    hasher.finalize().into()
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    cbor4ii::serde::from_slice(bytes).map_err(|error| Unreadable(error.to_string()))
}
