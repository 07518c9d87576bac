//! The one CBOR (RFC 8949) encoder and decoder for messages and record values.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The maximum size of a message, in bytes. [`decode`] rejects longer input without parsing it.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;
/// The initial size of an encoding's buffer. Most values fit, so the buffer does not have to grow.
const INITIAL_BYTES: usize = 512;

/// Encodes a value as CBOR.
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    cbor4ii::serde::to_vec(Vec::with_capacity(INITIAL_BYTES), value)
        .expect("protocol types are always representable in CBOR")
}

/// Like [`encode`], but writes to `writer`, which must not fail.
pub fn encode_to<T: Serialize>(writer: &mut impl std::io::Write, value: &T) {
    let written = cbor4ii::serde::to_writer(writer, value);
    debug_assert!(written.is_ok(), "protocol types are always representable in CBOR: {written:?}");
}

/// An error from [`decode`].
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("invalid CBOR: {0}")]
    Cbor(String),
    #[error("message is {0} bytes long; the limit is {1}")]
    TooLong(usize, usize),
}

/// Decodes a value that [`encode`] wrote. Unknown fields are ignored.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    if bytes.len() > MESSAGE_BYTES_MAX {
        return Err(DecodeError::TooLong(bytes.len(), MESSAGE_BYTES_MAX));
    }
    cbor4ii::serde::from_slice(bytes).map_err(|error| DecodeError::Cbor(error.to_string()))
}

/// Whether a field has its default value, for `skip_serializing_if`.
#[doc(hidden)]
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
