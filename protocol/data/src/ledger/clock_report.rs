//! Signed clock reports, which a peer gossips periodically in addition to its records.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt, hash_derive_key_context};
use serde::{Deserialize, Serialize};

use super::record::Signature;
use crate::base::codec::{decode, encode};
use crate::base::ids::PeerId;
use crate::model::ClockReport;

/// A clock report with its owner's signature.
///
/// The signature covers the original bytes, and peers forward those bytes. A field from a later version is therefore
/// preserved and does not invalidate the signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "WireClockReport", into = "WireClockReport")]
pub struct SignedClockReport {
    pub owner: PeerId,
    /// The report as this version decodes it.
    pub vitals: ClockReport,
    bytes: Vec<u8>,
    pub signature: Signature,
}

/// The wire format of a signed clock report.
#[derive(Serialize, Deserialize)]
struct WireClockReport {
    owner: PeerId,
    #[serde(with = "serde_bytes")]
    vitals: Vec<u8>,
    signature: Signature,
}

/// A report that cannot be decoded becomes the default, which is older than any real report. It must not fail the whole
/// batch, because an earlier version may have forwarded it in good faith.
impl From<WireClockReport> for SignedClockReport {
    fn from(WireClockReport { owner, vitals: bytes, signature }: WireClockReport) -> Self {
        Self { owner, vitals: decode(&bytes).unwrap_or_default(), bytes, signature }
    }
}

impl From<SignedClockReport> for WireClockReport {
    fn from(SignedClockReport { owner, bytes, signature, .. }: SignedClockReport) -> Self {
        Self { owner, vitals: bytes, signature }
    }
}

impl SignedClockReport {
    /// Wraps this peer's own report with its signature over [`clock_report_to_sign`].
    pub fn new(owner: PeerId, vitals: ClockReport, signature: Signature) -> Self {
        Self { owner, bytes: encode(&vitals), vitals, signature }
    }

    /// The hash that the owner must have signed.
    pub fn signed(&self) -> [u8; 32] {
        bytes_to_sign(&self.owner, &self.bytes)
    }
}

/// The hash that a peer signs to authenticate its clock report.
pub fn clock_report_to_sign(owner: &PeerId, vitals: &ClockReport) -> [u8; 32] {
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

    /// A clock report as a later version might write it.
    #[derive(Serialize)]
    struct LaterClockReport {
        mood: &'static str,
        #[serde(flatten)]
        vitals: BTreeMap<&'static str, u64>,
        used: crate::model::Resources,
        images: Vec<String>,
    }

    #[test]
    fn a_report_passes_through_an_older_version_unchanged() {
        let numbers = [("started", 1), ("counter", 2), ("at", 3), ("load_millis", 4)].into();
        let later = LaterClockReport { mood: "good", vitals: numbers, used: Default::default(), images: vec![] };
        let (owner, bytes, signature) = (PeerId([1; 32]), encode(&later), Signature([2; 64]));
        let sent = encode(&WireClockReport { owner, vitals: bytes.clone(), signature });
        let read: SignedClockReport = decode(&sent).unwrap();
        assert_eq!((read.vitals.counter, read.vitals.load_millis), (2, 4));
        assert_eq!(read.signed(), bytes_to_sign(&owner, &bytes));
        assert_eq!(encode(&read), sent);
    }

    #[test]
    fn an_undecodable_report_does_not_affect_others() {
        let good = ClockReport { started: 1, counter: 2, ..ClockReport::default() };
        let written = |vitals| WireClockReport { owner: PeerId([1; 32]), vitals, signature: Signature([2; 64]) };
        let sent = encode(&vec![written(encode(&"nonsense")), written(encode(&good))]);
        let read: Vec<SignedClockReport> = decode(&sent).unwrap();
        assert_eq!(read.into_iter().map(|one| one.vitals).collect::<Vec<_>>(), [ClockReport::default(), good]);
    }
}
