//! The one CBOR (RFC 8949) encoder and decoder for messages and record values.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The most bytes of one message; a longer one is refused before it is read.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// CBOR of any value of ours.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    cbor4ii::serde::to_vec(Vec::new(), value).expect("our types have no map keys or lengths that CBOR lacks")
}

/// As [`encode`], to a writer that does not fail.
pub fn encode_to<T: Serialize>(writer: &mut impl std::io::Write, value: &T) {
    let written = cbor4ii::serde::to_writer(writer, value);
    debug_assert!(written.is_ok(), "our types have no map keys or lengths that CBOR lacks: {written:?}");
}

/// Why bytes are no value of ours.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("not the CBOR that was expected: {0}")]
    Cbor(String),
    #[error("{0} bytes where at most {1} are allowed")]
    TooLong(usize, usize),
}

/// Reads what [`encode`] wrote. Fields that are not known are passed over.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(DecodeError::TooLong(bytes.len(), MESSAGE_BYTES_MAX));
    }
    cbor4ii::serde::from_slice(bytes).map_err(|error| DecodeError::Cbor(error.to_string()))
}
