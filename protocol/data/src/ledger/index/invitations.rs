//! The records about invitations, and their index: open invitations, revocations and admission cutoffs.
//!
//! A revocation and a cutoff each hold the sequence numbers up to which their writer had seen the admitting peers'
//! records. That orders them relative to an admission without any clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::set_by_owner;
use crate::base::ids::{ClusterId, InvitationId, PeerId};

/// The value of an `invitation` record. Its key is the invitation's ID in hexadecimal, and its owner is the inviter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationRecord {
    /// Wall-clock time, in ms.
    pub expires: u64,
    pub terms: Terms,
}

/// Who may admit a machine with an invitation, and how often.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Terms {
    /// Only the inviter, which keeps the hash of the secret on its own disk.
    Counted { uses_left: u32 },
    /// Any member, any number of times.
    Reusable {
        #[serde(with = "serde_bytes")]
        secret_hash: [u8; 32],
    },
}

impl InvitationRecord {
    pub fn is_reusable(&self) -> bool {
        matches!(self.terms, Terms::Reusable { .. })
    }
}

/// The value of a `revocation` record. Its key is the invitation's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// For each admitting peer, the sequence number up to which its admissions with this invitation stay valid.
    pub seen: BTreeMap<PeerId, u64>,
    /// The latest time at which the invitation expires, in wall-clock ms. Only garbage collection uses it.
    pub expires: u64,
}

impl Revocation {
    /// Whether the admission that `by` wrote under this sequence number precedes the revocation.
    pub fn spares(&self, by: &PeerId, seq: u64) -> bool {
        self.seen.get(by).is_some_and(|seen| seq <= *seen)
    }
}

/// The value of a `cutoff` record. Its key is a removed peer's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cutoff {
    /// The removed peer's admissions and invitations after this sequence number are void.
    pub seq: u64,
}

/// The value of an `admission` record with the field that release 0a461c7 lacks. It decodes as an
/// [`Admission`](super::Admission) too, and the reverse.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitedAdmission {
    pub peer: PeerId,
    pub cluster: ClusterId,
    #[serde(default)]
    pub invitation: Option<InvitationId>,
    pub at: u64,
    /// For a reusable invitation, the owner and sequence number of its record. The record itself may be collected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reusable: Option<(PeerId, u64)>,
}

/// Values by key and owner.
#[derive(Clone, Debug)]
pub struct ByOwner<K, V>(BTreeMap<K, BTreeMap<PeerId, V>>);

impl<K, V> Default for ByOwner<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Copy, V> ByOwner<K, V> {
    /// Indexes a value, or removes it if it is `None`.
    pub fn set(&mut self, key: K, owner: PeerId, value: Option<V>) {
        set_by_owner(&mut self.0, key, owner, value);
    }

    /// Every owner's value for a key.
    pub fn get(&self, key: &K) -> impl Iterator<Item = (&PeerId, &V)> + use<'_, K, V> {
        self.0.get(key).into_iter().flatten()
    }

    pub fn contains(&self, key: &K) -> bool {
        self.0.contains_key(key)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn iter(&self) -> impl Iterator<Item = (K, PeerId, &V)> {
        self.0.iter().flat_map(|(key, values)| values.iter().map(|(owner, value)| (*key, *owner, value)))
    }

    /// The values of one owner.
    pub fn of(&self, owner: PeerId) -> impl Iterator<Item = (K, &V)> {
        self.0.iter().filter_map(move |(key, values)| Some((*key, values.get(&owner)?)))
    }
}

/// The index of the three kinds of record.
#[derive(Clone, Debug, Default)]
pub struct Invitations {
    pub issued: ByOwner<InvitationId, InvitationRecord>,
    pub revocations: ByOwner<InvitationId, Revocation>,
    pub cutoffs: ByOwner<PeerId, Cutoff>,
}

impl Invitations {
    /// The lowest cutoff of a removed peer. A removal by release 0a461c7 has none.
    pub fn cutoff(&self, peer: &PeerId) -> Option<u64> {
        self.cutoffs.get(peer).map(|(_, cutoff)| cutoff.seq).min()
    }

    /// Whether `owner` wrote the record with this sequence number after its removal.
    pub fn is_void(&self, owner: &PeerId, seq: u64) -> bool {
        self.cutoff(owner).is_some_and(|cutoff| seq > cutoff)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};
    use crate::ledger::index::Admission;

    #[test]
    fn both_forms_of_an_admission_decode_as_each_other() {
        let (peer, cluster, invitation) = (PeerId([1; 32]), ClusterId([2; 16]), Some(InvitationId([3; 16])));
        let released = Admission { peer, cluster, invitation, nonce: None, at: 7 };
        let reusable = InvitedAdmission { peer, cluster, invitation, at: 7, reusable: Some((PeerId([4; 32]), 9)) };
        assert_eq!(decode::<Admission>(&encode(&reusable)).unwrap(), released);
        let counted = InvitedAdmission { reusable: None, ..reusable };
        assert_eq!(decode::<InvitedAdmission>(&encode(&released)).unwrap(), counted);
    }
}
