//! Writes to the tables, encoded as bytes. The write-ahead log stores them in this form.
//!
//! ```text
//! write = table (1 byte), length of the key (4), key, length of the value (4), value
//! ```
//!
//! Lengths are little-endian. A deletion has the largest length and no value. Joining two batches gives a batch.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::record::Stored;
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_protocol::wire;

use super::tables::{ENVELOPE, row_key};

const RECORD: u8 = 1;
/// The value is the owner's `complete` mark, followed by its floor unless that stays the same.
const OWNER: u8 = 2;
const LOCAL: u8 = 3;
const DELETED: u32 = u32::MAX;

/// A sequence of writes.
#[derive(Debug, Default)]
pub struct Batch(pub Vec<u8>);

/// The last write to each row of a batch. `None` deletes a row.
#[derive(Debug, Default, PartialEq)]
pub struct Rows<'a> {
    pub records: BTreeMap<&'a [u8], Option<&'a [u8]>>,
    /// Each owner's `complete` mark, and its floor if that changes.
    pub owners: BTreeMap<&'a [u8; 32], (u64, Option<u64>)>,
    pub local: BTreeMap<&'a str, Option<&'a [u8]>>,
}

impl Batch {
    pub fn apply(&mut self, op: &StoreOp) {
        match op {
            StoreOp::Put(stored) => self.put(stored),
            StoreOp::Delete { owner, key } => self.write(RECORD, &row_key(owner, key), None),
            StoreOp::Owner { owner, complete, floor } => {
                self.write(OWNER, &owner.0, Some([*complete, *floor].map(u64::to_le_bytes).as_flattened()));
            }
            StoreOp::Local(local) => self.local(local),
        }
    }

    pub fn put(&mut self, stored: &Stored) {
        self.write(RECORD, &row_key(&stored.record.owner, &stored.record.key), Some(&[]));
        let start = self.0.len();
        self.0.push(ENVELOPE);
        wire::encode_to(&mut self.0, stored);
        let length = (self.0.len() - start) as u32;
        self.0[start - size_of::<u32>()..start].copy_from_slice(&length.to_le_bytes());
    }

    pub fn local(&mut self, local: &Local) {
        self.write(LOCAL, local.key.as_bytes(), local.value.as_deref());
    }

    /// Advances an owner's `complete` mark and keeps its floor.
    pub fn reach(&mut self, owner: &PeerId, complete: u64) {
        self.write(OWNER, &owner.0, Some(&complete.to_le_bytes()));
    }

    fn write(&mut self, table: u8, key: &[u8], value: Option<&[u8]>) {
        self.0.push(table);
        self.0.extend_from_slice(&(key.len() as u32).to_le_bytes());
        self.0.extend_from_slice(key);
        self.0.extend_from_slice(&value.map_or(DELETED, |value| value.len() as u32).to_le_bytes());
        self.0.extend_from_slice(value.unwrap_or_default());
    }
}

impl<'a> Rows<'a> {
    /// Adds the writes of a later batch. Returns `None` if it is malformed.
    pub fn add(&mut self, batch: &'a Batch) -> Option<()> {
        let mut rest = &batch.0[..];
        while let Some(table) = rest.split_off_first() {
            let (key, value) = (take_sized(&mut rest)??, take_sized(&mut rest)?);
            match *table {
                RECORD => _ = self.records.insert(key, value),
                LOCAL => _ = self.local.insert(str::from_utf8(key).ok()?, value),
                OWNER => {
                    let (complete, floor) = value?.split_first_chunk()?;
                    let row = self.owners.entry(key.try_into().ok()?).or_default();
                    *row = (u64::from_le_bytes(*complete), floor.try_into().ok().map(u64::from_le_bytes).or(row.1));
                }
                _ => return None,
            }
        }
        Some(())
    }
}

/// Takes a length and that many bytes. The inner `None` is a deletion.
fn take_sized<'a>(rest: &mut &'a [u8]) -> Option<Option<&'a [u8]>> {
    match u32::from_le_bytes(rest.split_off(..size_of::<u32>())?.try_into().ok()?) {
        DELETED => Some(None),
        length => rest.split_off(..length as usize).map(Some),
    }
}

#[cfg(test)]
mod tests {
    use rialto_protocol::ledger::record::{Kind, RecordKey};

    use super::*;

    #[test]
    fn the_encoding_is_stable_and_the_last_write_to_a_row_wins() {
        let (owner, mut batch) = (PeerId([b'o'; 32]), Batch::default());
        batch.local(&Local { key: "k".into(), value: Some(vec![1]) });
        batch.apply(&StoreOp::Owner { owner, complete: 2, floor: 1 });
        batch.reach(&owner, 3);
        batch.apply(&StoreOp::Delete { owner, key: RecordKey { kind: Kind::CLAIM, id: "c".into() } });
        batch.local(&Local { key: "k".into(), value: None });
        let expected: [&[u8]; 5] = [
            b"\x03\x01\0\0\0k\x01\0\0\0\x01",
            b"\x02\x20\0\0\0oooooooooooooooooooooooooooooooo\x10\0\0\0\x02\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0",
            b"\x02\x20\0\0\0oooooooooooooooooooooooooooooooo\x08\0\0\0\x03\0\0\0\0\0\0\0",
            b"\x01\x22\0\0\0oooooooooooooooooooooooooooooooo\x02c\xff\xff\xff\xff",
            b"\x03\x01\0\0\0k\xff\xff\xff\xff",
        ];
        assert_eq!(batch.0, expected.concat());

        let mut rows = Rows::default();
        rows.add(&batch).unwrap();
        assert_eq!(rows.owners, [(&owner.0, (3, Some(1)))].into());
        assert_eq!(rows.local, [("k", None)].into());
        assert_eq!(rows.records.into_values().collect::<Vec<_>>(), [None]);
        batch.0.pop();
        assert_eq!(Rows::default().add(&batch), None);
    }
}
