//! Signed vitals: the periodic report that a peer gossips in addition to its records.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use serde::{Deserialize, Serialize};

use super::record::Signature;
use crate::base::codec::{decode, encode};
use crate::base::ids::PeerId;
use crate::model::Vitals;

/// Vitals with their owner's signature. It covers the bytes as the owner wrote them, and these are handed on: a
/// field that only a later version knows is neither lost on the way nor makes the signature wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct SignedVitals {
    pub owner: PeerId,
    /// What this version reads in the bytes.
    pub vitals: Vitals,
    bytes: Vec<u8>,
    pub signature: Signature,
}

/// Signed vitals on the wire.
#[derive(Serialize, Deserialize)]
struct Written {
    owner: PeerId,
    #[serde(with = "serde_bytes")]
    vitals: Vec<u8>,
    signature: Signature,
}

/// What does not read is older than any vitals, and spoils none that come with it: an earlier version hands on in good
/// faith what it passed over.
impl From<Written> for SignedVitals {
    fn from(Written { owner, vitals: bytes, signature }: Written) -> Self {
        Self { owner, vitals: decode(&bytes).unwrap_or_default(), bytes, signature }
    }
}

impl From<SignedVitals> for Written {
    fn from(SignedVitals { owner, bytes, signature, .. }: SignedVitals) -> Self {
        Self { owner, vitals: bytes, signature }
    }
}

impl SignedVitals {
    /// Own vitals, signed as [`vitals_to_sign`] says.
    pub fn new(owner: PeerId, vitals: Vitals, signature: Signature) -> Self {
        Self { owner, bytes: encode(&vitals), vitals, signature }
    }

    /// What the owner must have signed.
    pub fn signed(&self) -> [u8; 32] {
        bytes_to_sign(&self.owner, &self.bytes)
    }
}

/// What a peer signs to vouch for its vitals.
pub fn vitals_to_sign(owner: &PeerId, vitals: &Vitals) -> [u8; 32] {
    bytes_to_sign(owner, &encode(vitals))
}

fn bytes_to_sign(owner: &PeerId, bytes: &[u8]) -> [u8; 32] {
    static CONTEXT: LazyLock<ContextKey> = LazyLock::new(|| hash_derive_key_context("rialto vitals 1"));
    let mut hash = blake3::Hasher::new_from_context_key(&CONTEXT);
    hash.update(&owner.0);
    hash.update(bytes);
    *hash.finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Vitals as a later version writes them.
    #[derive(Serialize)]
    struct LaterVitals {
        mood: &'static str,
        #[serde(flatten)]
        vitals: BTreeMap<&'static str, u64>,
        used: crate::model::Resources,
        images: Vec<String>,
    }

    #[test]
    fn vitals_pass_through_an_older_version_as_they_were_signed() {
        let numbers = [("started", 1), ("counter", 2), ("at", 3), ("load_millis", 4)].into();
        let later = LaterVitals { mood: "good", vitals: numbers, used: Default::default(), images: vec![] };
        let (owner, bytes, signature) = (PeerId([1; 32]), encode(&later), Signature([2; 64]));
        let sent = encode(&Written { owner, vitals: bytes.clone(), signature });
        let read: SignedVitals = decode(&sent).unwrap();
        assert_eq!((read.vitals.counter, read.vitals.load_millis), (2, 4));
        assert_eq!(read.signed(), bytes_to_sign(&owner, &bytes));
        assert_eq!(encode(&read), sent);
    }

    #[test]
    fn vitals_that_do_not_read_spoil_no_others() {
        let good = Vitals { started: 1, counter: 2, ..Vitals::default() };
        let written = |vitals| Written { owner: PeerId([1; 32]), vitals, signature: Signature([2; 64]) };
        let sent = encode(&vec![written(encode(&"nonsense")), written(encode(&good))]);
        let read: Vec<SignedVitals> = decode(&sent).unwrap();
        assert_eq!(read.into_iter().map(|one| one.vitals).collect::<Vec<_>>(), [Vitals::default(), good]);
    }
}
