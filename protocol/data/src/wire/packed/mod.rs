//! The packed encoding of a frame, which peers of [`PROTOCOL_SAFETY`](super::PROTOCOL_SAFETY) and later read.
//!
//! Every peer forwards every frame, so frames are most of the traffic of a busy cluster. The packed encoding omits the
//! field names and each record's owner and sequence number, and shortens common values with `values`. It restores every
//! record byte for byte, so hashes and signatures are unaffected.
//!
//! ```text
//! message = the CBOR map {"f": frame}, in which frame is a byte string
//! frame   = owner (32 bytes), signature (64 bytes), prev, number of entries, entries
//! entry   = APART, hash (32 bytes)
//!         | form, kind (1 byte), schema, stamp, key, value (absent in a tombstone)
//! ```
//!
//! Numbers are LEB128. A stamp is the difference from the previous record's. A key and a value start with their length.
//!
//! # Invariants
//!
//! - The dictionary of the packed encoding never changes.

mod bytes;
mod values;

use std::sync::Arc;

use self::bytes::{Reader, put_difference, put_number, put_sized, unhex_lower};
use super::Message;
use crate::base::codec::{DecodeError, encode};
use crate::base::ids::{PeerId, hex};
use crate::ledger::record::{
    Entry, FRAME_BYTES_MAX, FRAME_RECORDS_MAX, Frame, Hash, Kind, Record, RecordKey, Signature,
};

/// The start of the envelope: a map with the one key `f`. An older peer ignores it as a message of an unknown kind.
const ENVELOPE: &[u8] = b"\xa1\x61f";
/// The CBOR header of a byte string whose length follows in two bytes.
const BYTE_STRING: u8 = 0x59;

/// The forms of an entry.
const APART: u8 = 0;
const TOMBSTONE: u8 = 1;
const PLAIN_VALUE: u8 = 2;
const PACKED_VALUE: u8 = 3;
/// Added to a record's form if its key is hexadecimal text, which is sent as bytes.
const HEX_KEY: u8 = 4;

/// Encodes a frame as a message for a peer that reads packed frames.
///
/// A frame that no correct peer writes, such as an oversized one, is encoded as plain CBOR.
pub fn encode_packed(frame: &Arc<Frame>) -> Vec<u8> {
    pack(frame).unwrap_or_else(|| encode(&Message::Frame(frame.clone())))
}

/// Decodes a packed frame. Returns `None` if the message is of another kind.
pub(super) fn decode(message: &[u8]) -> Option<Result<Frame, DecodeError>> {
    let frame = unpack(Reader(message.strip_prefix(ENVELOPE)?));
    Some(frame.ok_or_else(|| DecodeError::Cbor("a packed frame is malformed or too large".into())))
}

fn pack(frame: &Frame) -> Option<Vec<u8>> {
    if !frame.is_sound() || frame.size() > FRAME_BYTES_MAX {
        return None;
    }
    let mut out = Vec::with_capacity(128 + frame.size());
    out.extend_from_slice(ENVELOPE);
    out.extend_from_slice(&[BYTE_STRING, 0, 0]);
    let start = out.len();
    out.extend_from_slice(&frame.owner.0);
    out.extend_from_slice(&frame.signature.0);
    put_number(&mut out, frame.prev);
    put_number(&mut out, frame.entries.len() as u64);
    let mut stamp = 0;
    for entry in &frame.entries {
        match entry {
            Entry::Whole(record) => pack_record(&mut out, record, std::mem::replace(&mut stamp, record.stamp)),
            Entry::Apart(hash) => {
                out.push(APART);
                out.extend_from_slice(&hash.0);
            }
        }
    }
    let length = u16::try_from(out.len() - start).ok()?;
    out[start - 2..start].copy_from_slice(&length.to_be_bytes());
    Some(out)
}

fn pack_record(out: &mut Vec<u8>, record: &Record, previous_stamp: u64) {
    let binary_key = unhex_lower(record.key.id.as_bytes());
    let key = binary_key.as_deref().unwrap_or(record.key.id.as_bytes());
    // The dictionary has nothing for other kinds, so the attempt would only cost time.
    let is_common = matches!(record.key.kind, Kind::CLAIM | Kind::EVENT | Kind::STEWARDSHIP);
    let value = record.value.as_deref();
    let packed = value.filter(|_| is_common).and_then(|value| values::pack(value, key, record.stamp));
    let form = match (&packed, value) {
        (Some(_), _) => PACKED_VALUE,
        (None, Some(_)) => PLAIN_VALUE,
        (None, None) => TOMBSTONE,
    };
    out.extend_from_slice(&[if binary_key.is_some() { form | HEX_KEY } else { form }, record.key.kind.0]);
    put_number(out, record.schema.into());
    put_difference(out, record.stamp, previous_stamp);
    put_sized(out, key);
    if let Some(value) = packed.as_deref().or(value) {
        put_sized(out, value);
    }
}

/// Decodes the byte string of the envelope. It stops as soon as the records exceed [`FRAME_BYTES_MAX`].
fn unpack(mut input: Reader<'_>) -> Option<Frame> {
    if input.byte()? != BYTE_STRING || usize::from(u16::from_be_bytes(input.array()?)) != input.0.len() {
        return None;
    }
    let (owner, signature, prev) = (PeerId(input.array()?), Signature(input.array()?), input.number()?);
    let count = input.number().filter(|count| *count <= FRAME_RECORDS_MAX as u64)?;
    let mut entries = Vec::with_capacity(count as usize);
    let (mut stamp, mut room) = (0, FRAME_BYTES_MAX);
    for nth in 1..=count {
        let form = input.byte()?;
        if form == APART {
            entries.push(Entry::Apart(Hash(input.array()?)));
            continue;
        }
        let (kind, schema) = (Kind(input.byte()?), u16::try_from(input.number()?).ok()?);
        stamp = input.difference(stamp)?;
        let key = input.sized()?;
        let id = if form & HEX_KEY == 0 { str::from_utf8(key).ok()?.into() } else { hex(key).into() };
        let value = match form & !HEX_KEY {
            TOMBSTONE => None,
            PLAIN_VALUE => Some(input.sized()?.to_vec()),
            PACKED_VALUE => Some(values::unpack(input.sized()?, key, stamp, room)?),
            _ => return None,
        };
        let record = Record { owner, key: RecordKey { kind, id }, seq: prev.checked_add(nth)?, stamp, schema, value };
        room = room.checked_sub(record.size())?;
        entries.push(Entry::Whole(Arc::new(record)));
    }
    input.0.is_empty().then(|| Frame::new(owner, prev, entries, signature))
}
