//! CBOR encoding for messages, log entries and snapshots.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The error for bytes that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode CBOR: {0}")]
pub struct Unreadable(pub String);

pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    cbor4ii::serde::to_vec(Vec::new(), value).expect("this crate's types always encode to memory")
}

pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Unreadable> {
    cbor4ii::serde::from_slice(bytes).map_err(|error| Unreadable(error.to_string()))
}
