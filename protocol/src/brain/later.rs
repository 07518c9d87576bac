//! Imitates a future protocol version, so that the simulator can test forward compatibility.

use crate::ledger::record::{Kind, RecordKey};

/// A record kind that no version defines.
const NEW_KIND: Kind = Kind(200);
/// The CBOR header of a small map is this value plus the number of fields (RFC 8949, section 3).
const MAP: u8 = 0xa0;
const MAP_FIELDS_MAX: u8 = 23;

/// Adds an unknown field to an encoded value. A value that is not a small map is left unchanged.
pub(super) fn with_a_new_field(mut value: Vec<u8>) -> Vec<u8> {
    if let Some(head) = value.first_mut().filter(|head| (MAP..MAP + MAP_FIELDS_MAX).contains(*head)) {
        *head += 1;
        // "later": [1, null]
        value.extend([0x65, b'l', b'a', b't', b'e', b'r', 0x82, 0x01, 0xf6]);
    }
    value
}

/// The key of a record of an unknown kind to write next to the given record.
pub(super) fn new_record(kind: Kind, id: &str) -> RecordKey {
    let id = id.get(..2).unwrap_or(id);
    RecordKey { kind: NEW_KIND, id: format!("{}/{id}", kind.name()).into() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};
    use crate::base::ids::PeerId;
    use crate::ledger::index::SuspicionRecord;

    #[test]
    fn unknown_field_is_ignored() {
        let verdict = SuspicionRecord { subject: PeerId([7; 32]), life: 3 };
        let later = with_a_new_field(encode(&verdict));
        assert_ne!(later, encode(&verdict));
        assert_eq!(decode::<SuspicionRecord>(&later).unwrap(), verdict);
    }
}
