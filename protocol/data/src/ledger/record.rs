//! Records, the signed frames that carry them, and the proof of authorship that each record keeps.
//!
//! An owner signs each frame once. The signature covers the owner's key, the sequence number before the first record,
//! and the root of a Merkle tree over the record hashes (RFC 6962 structure, with blake3). A stored record keeps that
//! number, its Merkle path and the signature. Any peer can therefore prove any record, even after its owner has
//! departed. Signatures are created and verified outside the brain.

use std::sync::{Arc, LazyLock};

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use serde::{Deserialize, Serialize};

use super::document::Document;
use super::index::{DecodedValue, Posting};
use super::memo::Memo;
use super::replica::Step;
use crate::base::codec;
use crate::base::ids::PeerId;
use crate::ledger::store_op::StoreOp;

/// The maximum total size of the records in one frame, in bytes.
pub const FRAME_BYTES_MAX: usize = 16 << 10;
/// The maximum size of one record, in bytes.
pub const VALUE_BYTES_MAX: usize = 256 << 10;
/// The approximate overhead of a record beyond its value and key text, in bytes.
pub const RECORD_BYTES: usize = 64;
/// The maximum number of records in one frame.
pub const FRAME_RECORDS_MAX: usize = 256;

/// The type of a record. The numbers are part of the wire and disk formats. Records of unknown kinds are stored and
/// forwarded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Kind(pub u8);

/// Identifies a record among its owner's records. Each key has one live version.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct RecordKey {
    pub kind: Kind,
    pub id: Arc<str>,
}

/// One version of a record.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Record {
    pub owner: PeerId,
    pub key: RecordKey,
    /// The sequence number, which counts the owner's writes. It alone determines the order of versions.
    pub seq: u64,
    /// The owner's wall clock, in ms. It is used for ages and for display, never for ordering.
    pub stamp: u64,
    /// The schema version of `value`.
    pub schema: u16,
    /// The value as CBOR. `None` is a tombstone.
    #[serde(with = "serde_bytes")]
    pub value: Option<Vec<u8>>,
}

/// The current schema version of all record values.
pub const SCHEMA: u16 = 1;

/// A blake3 hash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hash(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// An ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Signature(#[serde(with = "serde_bytes")] pub [u8; 64]);

impl Signature {
    /// The first eight bytes, which suffice to distinguish the signatures of one owner.
    pub fn head(&self) -> u64 {
        u64::from_le_bytes(self.0[..8].try_into().expect("the slice has eight bytes"))
    }
}

impl Record {
    /// The record's leaf hash in the Merkle tree of its frame.
    pub fn hash(&self) -> Hash {
        let mut hash = blake3::Hasher::new();
        hash.update(&[0]);
        hash.update(&codec::encode(self));
        Hash(*hash.finalize().as_bytes())
    }

    /// The approximate size of the record on the wire, in bytes.
    pub fn size(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len) + self.key.id.len() + RECORD_BYTES
    }
}

/// The data needed to verify a record without its frame.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Proof {
    /// The sequence number before the first record of the frame.
    pub prev: u64,
    /// The sibling hashes from the leaf to the root. `true` means that the sibling is on the left.
    pub path: Vec<(bool, Hash)>,
    pub signature: Signature,
}

/// A record with its proof, as ledgers store and forward it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Stored {
    pub record: Arc<Record>,
    pub proof: Proof,
    /// The decoded value, once it has been decoded.
    #[serde(skip)]
    reading: Memo<DecodedValue>,
    /// The document that results from this change, shared between peers in one process.
    #[serde(skip)]
    #[doc(hidden)]
    pub edition: Memo<Edition>,
    /// The owner's account that results from this claim, shared in the same way.
    #[serde(skip)]
    #[doc(hidden)]
    pub posting: Memo<Posting>,
}

/// A document before and after a change.
#[derive(Debug)]
#[doc(hidden)]
pub struct Edition {
    pub before: Option<Arc<Document>>,
    pub after: Arc<Document>,
}

impl Stored {
    pub fn new(record: Arc<Record>, proof: Proof) -> Self {
        Self { record, proof, reading: Memo::default(), edition: Memo::default(), posting: Memo::default() }
    }

    /// The operation that deletes this record from the store.
    pub fn deletion(&self) -> StoreOp {
        StoreOp::Delete { owner: self.record.owner, key: self.record.key.clone() }
    }

    /// The decoded value. It is decoded once and cached.
    pub fn reading(&self) -> &DecodedValue {
        self.reading.get(|| DecodedValue::of(&self.record))
    }

    /// The hash that the owner must have signed for this record to be authentic.
    pub fn signed(&self) -> [u8; 32] {
        let mut root = self.record.hash();
        for (left, sibling) in &self.proof.path {
            root = if *left { branch(sibling, &root) } else { branch(&root, sibling) };
        }
        to_sign(&self.record.owner, self.proof.prev, &root)
    }
}

/// One entry of a frame.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// The record itself.
    Whole(Arc<Record>),
    /// The hash of a record that is too large for a frame. The record is fetched separately over a stream.
    Apart(Hash),
}

/// Consecutive records of one owner, signed together.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Frame {
    pub owner: PeerId,
    /// The sequence number before the first record. The entries have the numbers `prev + 1`, `prev + 2`, …
    pub prev: u64,
    pub entries: Vec<Entry>,
    pub signature: Signature,
    #[serde(skip)]
    leaves: Memo<Vec<Hash>>,
    #[serde(skip)]
    stored: Memo<Vec<Arc<Stored>>>,
    /// The cached result of merging this frame into its owner's records.
    #[serde(skip)]
    pub(super) step: Memo<Step>,
}

impl Frame {
    pub(crate) fn new(owner: PeerId, prev: u64, entries: Vec<Entry>, signature: Signature) -> Self {
        Self {
            owner,
            prev,
            entries,
            signature,
            leaves: Memo::default(),
            stored: Memo::default(),
            step: Memo::default(),
        }
    }

    /// The sequence number of the last record.
    pub fn last(&self) -> u64 {
        self.prev.saturating_add(self.entries.len() as u64)
    }

    /// Whether the frame affects membership: it contains a machine record, a suspicion or a departure.
    pub fn tells_of_life(&self) -> bool {
        let tells = |record: &Record| match record.key.kind {
            Kind::MACHINE | Kind::DEPARTURE => true,
            Kind::VERDICT => record.value.is_some(),
            _ => false,
        };
        self.entries.iter().any(|entry| matches!(entry, Entry::Whole(record) if tells(record)))
    }

    /// The hash that the owner must have signed.
    pub fn signed(&self) -> [u8; 32] {
        to_sign(&self.owner, self.prev, &root(self.leaves()))
    }

    fn leaves(&self) -> &[Hash] {
        self.leaves.get(|| self.entries.iter().map(Entry::hash).collect())
    }

    /// Whether the frame is well formed: within the limits, from one owner, and consecutively numbered.
    pub fn is_sound(&self) -> bool {
        let numbered = |(n, entry): (usize, &Entry)| match entry {
            Entry::Whole(record) => record.owner == self.owner && record.seq == self.prev + 1 + n as u64,
            Entry::Apart(_) => true,
        };
        (1..=FRAME_RECORDS_MAX).contains(&self.entries.len())
            && self.prev < u64::MAX - FRAME_RECORDS_MAX as u64
            && self.entries.iter().enumerate().all(numbered)
    }

    /// The inline records with their proofs. They are computed once and shared by all holders of the frame.
    pub fn stored(&self) -> &[Arc<Stored>] {
        self.stored.get(|| {
            let whole = |(entry, path): (&Entry, _)| match entry {
                Entry::Whole(record) => {
                    let proof = Proof { prev: self.prev, path, signature: self.signature };
                    Some(Arc::new(Stored::new(Arc::clone(record), proof)))
                }
                Entry::Apart(_) => None,
            };
            self.entries.iter().zip(paths(self.leaves())).filter_map(whole).collect()
        })
    }

    /// The number of records that are sent separately.
    pub fn apart(&self) -> usize {
        self.entries.iter().filter(|entry| matches!(entry, Entry::Apart(_))).count()
    }

    /// The approximate size of the frame's records, in bytes.
    pub fn size(&self) -> usize {
        let size = |entry: &Entry| if let Entry::Whole(record) = entry { record.size() } else { 64 };
        self.entries.iter().map(size).sum()
    }
}

impl Entry {
    fn hash(&self) -> Hash {
        match self {
            Entry::Whole(record) => record.hash(),
            Entry::Apart(hash) => *hash,
        }
    }
}

/// An unsigned frame: consecutive records of one owner that fit the frame limits.
#[derive(Clone, Debug)]
pub struct Draft {
    pub owner: PeerId,
    pub prev: u64,
    pub records: Vec<Arc<Record>>,
}

impl Draft {
    /// Splits `records` into drafts. Their sequence numbers must follow `prev` without a gap.
    pub fn cut(owner: PeerId, prev: u64, records: Vec<Arc<Record>>) -> Vec<Draft> {
        let mut drafts: Vec<Draft> = Vec::new();
        let mut size = 0;
        for record in records {
            let fits = drafts.last().is_some_and(|draft| {
                draft.records.len() < FRAME_RECORDS_MAX && size + record.size() <= FRAME_BYTES_MAX
            });
            if !fits {
                let prev = drafts.last().map_or(prev, |draft| draft.prev + draft.records.len() as u64);
                drafts.push(Draft { owner, prev, records: Vec::new() });
                size = 0;
            }
            size += record.size();
            drafts.last_mut().expect("a draft was just pushed").records.push(record);
        }
        drafts
    }

    /// The hash to sign.
    pub fn to_sign(&self) -> [u8; 32] {
        to_sign(&self.owner, self.prev, &root(&self.leaves()))
    }

    /// Attaches the signature. Returns the frame to send and every record with its proof, including oversized ones.
    pub fn seal(self, signature: Signature) -> (Frame, Vec<Arc<Stored>>) {
        let leaves = self.leaves();
        self.seal_with(leaves, signature)
    }

    /// Signs and seals the draft. Unlike [`Draft::to_sign`] followed by [`Draft::seal`], it hashes each record once.
    pub fn sign(self, sign: impl FnOnce(&[u8; 32]) -> Signature) -> (Frame, Vec<Arc<Stored>>) {
        let leaves = self.leaves();
        let signature = sign(&to_sign(&self.owner, self.prev, &root(&leaves)));
        self.seal_with(leaves, signature)
    }

    fn seal_with(self, leaves: Vec<Hash>, signature: Signature) -> (Frame, Vec<Arc<Stored>>) {
        let paths = paths(&leaves);
        let stored = self.records.iter().zip(paths).map(|(record, path)| {
            let proof = Proof { prev: self.prev, path, signature };
            Arc::new(Stored::new(Arc::clone(record), proof))
        });
        let stored: Vec<Arc<Stored>> = stored.collect();
        let entry = |record: Arc<Record>| {
            if record.size() > FRAME_BYTES_MAX { Entry::Apart(record.hash()) } else { Entry::Whole(record) }
        };
        let entries = self.records.into_iter().map(entry).collect();
        let whole = stored.iter().filter(|one| one.record.size() <= FRAME_BYTES_MAX).cloned().collect();
        let (leaves, held) = (Memo::of(leaves), Memo::of(whole));
        (
            Frame {
                owner: self.owner,
                prev: self.prev,
                entries,
                signature,
                leaves,
                stored: held,
                step: Memo::default(),
            },
            stored,
        )
    }

    fn leaves(&self) -> Vec<Hash> {
        self.records.iter().map(|record| record.hash()).collect()
    }
}

fn to_sign(owner: &PeerId, prev: u64, root: &Hash) -> [u8; 32] {
    static CONTEXT: LazyLock<ContextKey> = LazyLock::new(|| hash_derive_key_context("rialto frame 1"));
    let mut hash = blake3::Hasher::new_from_context_key(&CONTEXT);
    hash.update(&owner.0);
    hash.update(&prev.to_le_bytes());
    hash.update(&root.0);
    *hash.finalize().as_bytes()
}

fn branch(left: &Hash, right: &Hash) -> Hash {
    let mut hash = blake3::Hasher::new();
    hash.update(&[1]);
    hash.update(&left.0);
    hash.update(&right.0);
    Hash(*hash.finalize().as_bytes())
}

/// The Merkle root. A last node without a sibling moves up unchanged.
fn root(leaves: &[Hash]) -> Hash {
    let mut level = leaves.to_vec();
    while level.len() > 1 {
        level = level.chunks(2).map(|pair| pair.get(1).map_or(pair[0], |right| branch(&pair[0], right))).collect();
    }
    level.first().copied().unwrap_or(Hash([0; 32]))
}

/// Each leaf's path to the root.
fn paths(leaves: &[Hash]) -> Vec<Vec<(bool, Hash)>> {
    let depth = leaves.len().next_power_of_two().ilog2() as usize;
    let mut paths: Vec<_> = leaves.iter().map(|_| Vec::with_capacity(depth)).collect();
    let mut level = leaves.to_vec();
    let mut width = 1;
    while level.len() > 1 {
        for (leaf, path) in paths.iter_mut().enumerate() {
            let at = leaf / width;
            if let Some(sibling) = level.get(at ^ 1) {
                path.push((at % 2 == 1, *sibling));
            }
        }
        level = level.chunks(2).map(|pair| pair.get(1).map_or(pair[0], |right| branch(&pair[0], right))).collect();
        width *= 2;
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn record(seq: u64, bytes: usize) -> Arc<Record> {
        let key = RecordKey { kind: Kind::EVENT, id: format!("{seq}").into() };
        Arc::new(Record { owner: PeerId([1; 32]), key, seq, stamp: 0, schema: SCHEMA, value: Some(vec![7; bytes]) })
    }

    proptest! {
        #[test]
        fn every_record_of_a_frame_can_be_verified_alone(sizes in prop::collection::vec(0usize..20_000, 1..40), prev in 0u64..1000) {
            let records: Vec<_> = sizes.iter().enumerate().map(|(n, size)| record(prev + 1 + n as u64, *size)).collect();
            let drafts = Draft::cut(PeerId([1; 32]), prev, records.clone());
            let mut seen = Vec::new();
            let mut next = prev;
            for draft in drafts {
                prop_assert_eq!(draft.prev, next);
                let signed = draft.to_sign();
                let (frame, stored) = draft.seal(Signature([0; 64]));
                prop_assert!(frame.is_sound());
                prop_assert_eq!(frame.signed(), signed);
                next = frame.last();
                for one in &stored {
                    prop_assert_eq!(one.signed(), signed);
                }
                for one in frame.clone().stored() {
                    prop_assert!(stored.contains(one));
                }
                seen.extend(stored.into_iter().map(|one| one.record.clone()));
            }
            prop_assert_eq!(seen, records);
        }
    }

    #[test]
    fn a_modified_record_fails_verification() {
        let draft = Draft { owner: PeerId([1; 32]), prev: 0, records: (1..=5).map(|n| record(n, 10)).collect() };
        let signed = draft.to_sign();
        let (_, stored) = draft.seal(Signature([0; 64]));
        let mut forged = Stored::clone(&stored[3]);
        Arc::make_mut(&mut forged.record).value = Some(vec![8; 10]);
        assert_ne!(forged.signed(), signed);
    }
}
