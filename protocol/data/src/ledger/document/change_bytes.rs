//! The bytes of an applied change. Once the ledger has the change's record, the document keeps no copy of its own.

use std::ops::{Deref, Range};
use std::sync::Arc;

use crate::ledger::record::Record;

#[derive(Clone, Debug)]
pub(super) enum ChangeBytes {
    Copied(Arc<[u8]>),
    /// A part of the record's value.
    InRecord(Arc<Record>, Range<u32>),
}

impl ChangeBytes {
    /// Replaces a copy with a reference to the record, if the record contains the same bytes.
    pub(super) fn refer_to(&mut self, record: &Arc<Record>) -> bool {
        let (Self::Copied(bytes), Some(value)) = (&*self, &record.value) else { return false };
        let is_same = |part: &[u8]| part[0] == bytes[0] && part == &bytes[..];
        let start = value.windows(bytes.len().max(1)).position(|part| !bytes.is_empty() && is_same(part));
        let range = start.and_then(|start| Some(start.try_into().ok()?..(start + bytes.len()).try_into().ok()?));
        range.map(|range| *self = Self::InRecord(record.clone(), range)).is_some()
    }
}

impl Deref for ChangeBytes {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Copied(bytes) => bytes,
            Self::InRecord(record, range) => {
                &record.value.as_deref().unwrap_or_default()[range.start as usize..range.end as usize]
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;
    use crate::ledger::record::{Kind, RecordKey, SCHEMA};

    fn record(value: Option<&[u8]>) -> Arc<Record> {
        let key = RecordKey { kind: Kind::CHANGE, id: "1".into() };
        Arc::new(Record { owner: PeerId([1; 32]), key, seq: 1, stamp: 0, schema: SCHEMA, value: value.map(Vec::from) })
    }

    #[test]
    fn only_a_record_with_the_same_bytes_replaces_the_copy() {
        let mut bytes = ChangeBytes::Copied(b"change"[..].into());
        for other in [None, Some(&b""[..]), Some(b"chang"), Some(b"a chance")] {
            assert!(!bytes.refer_to(&record(other)));
        }
        assert!(bytes.refer_to(&record(Some(b"a chance, a change, a tail"))));
        assert!(matches!(bytes, ChangeBytes::InRecord(..)));
        assert_eq!(&*bytes, b"change");
    }
}
