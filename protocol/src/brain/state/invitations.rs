//! Applies the records about invitations, and derives which invitations are open and which admissions are void.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::State;
use super::applied::Applied;
use super::apply::unreadable;
use crate::base::codec::decode;
use crate::base::ids::{InvitationId, PeerId};
use crate::brain::context::Context;
use crate::ledger::index::invitations::{InvitationRecord, InvitedAdmission};
use crate::ledger::record::{Kind, RecordKey, Stored};

/// An admission in the ledger.
pub(crate) struct HeldAdmission {
    pub by: PeerId,
    pub seq: u64,
    pub value: InvitedAdmission,
}

impl HeldAdmission {
    fn of(stored: &Arc<Stored>) -> Option<Self> {
        let value = decode(stored.record.value.as_deref()?).ok()?;
        Some(Self { by: stored.record.owner, seq: stored.record.seq, value })
    }
}

impl State {
    /// All durable admissions. A machine that retried at another member has several.
    pub(crate) fn held_admissions(&self) -> impl Iterator<Item = HeldAdmission> {
        let owners = self.ledger.owners().filter(|owner| owner.admitted);
        owners.flat_map(|owner| owner.of_kind(Kind::ADMISSION)).filter_map(HeldAdmission::of)
    }

    /// The durable admissions of one machine.
    pub(crate) fn admissions_of(&self, peer: &PeerId) -> Vec<HeldAdmission> {
        let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
        let held = self.ledger.owners().filter_map(|owner| self.ledger.get(&owner.id, &key));
        held.filter_map(HeldAdmission::of).collect()
    }

    /// The sequence number of an invitation's record. `None` until the record is durable.
    pub(in crate::brain) fn invitation_seq(&self, inviter: &PeerId, id: &InvitationId) -> Option<u64> {
        let key = RecordKey { kind: Kind::INVITATION, id: id.hex().into() };
        self.ledger.get(inviter, &key).map(|stored| stored.record.seq)
    }

    /// The invitations that removed machines joined with. The counted ones among them are revoked, even if a peer of
    /// release 0a461c7 made the removal and wrote no revocation.
    pub(in crate::brain) fn invitations_of_removed(&self) -> BTreeSet<InvitationId> {
        self.index.departed.keys().filter_map(|peer| self.index.admissions.get(peer)?.1.invitation).collect()
    }

    /// The invitations that a machine can join with at the wall-clock time `wall`, each with its inviter.
    pub(crate) fn open_invitations(&self, wall: u64) -> BTreeMap<InvitationId, (PeerId, &InvitationRecord)> {
        let (index, of_removed) = (&self.index.invitations, self.invitations_of_removed());
        let is_open = |(id, inviter, record): &(InvitationId, PeerId, &InvitationRecord)| {
            let is_closed = match record.is_reusable() {
                true => index.is_void(inviter, self.invitation_seq(inviter, id).unwrap_or(u64::MAX)),
                false => self.index.departed.contains_key(inviter) || of_removed.contains(id),
            };
            !is_closed && wall < record.expires && !index.revocations.contains(id)
        };
        index.issued.iter().filter(is_open).map(|(id, inviter, record)| (id, (inviter, record))).collect()
    }

    /// The machines whose admission is void and not undone yet, each with the reason.
    ///
    /// One void admission suffices, even if the machine has another. A peer that lacks some records therefore never
    /// removes a machine that a peer with all records would keep.
    pub(in crate::brain) fn void_admissions(&self) -> BTreeMap<PeerId, &'static str> {
        const REMOVED: &str = "a removed machine admitted or invited it";
        let index = &self.index.invitations;
        let mut void = BTreeMap::new();
        if index.revocations.is_empty() && index.cutoffs.is_empty() {
            return void;
        }
        for HeldAdmission { by, seq, value } in self.held_admissions().filter(|held| held.by != held.value.peer) {
            let mut revocations = value.invitation.iter().flat_map(|id| index.revocations.get(id));
            if revocations.any(|(_, revocation)| !revocation.spares(&by, seq)) {
                void.insert(value.peer, "it joined with a revoked invitation");
            } else if index.is_void(&by, seq) || value.reusable.is_some_and(|(owner, seq)| index.is_void(&owner, seq)) {
                void.insert(value.peer, REMOVED);
            }
        }
        // The later records of a stolen key are discarded, so only the index still shows its admissions.
        let is_stolen = |by: &PeerId| self.index.departed.get(by).is_some_and(Option::is_some);
        for (peer, (by, _)) in self.index.admissions.iter() {
            if peer != by && is_stolen(by) && index.cutoffs.contains(by) && self.admissions_of(peer).is_empty() {
                void.insert(*peer, REMOVED);
            }
        }
        void.retain(|peer, _| index.cutoff(peer) != Some(0) || !self.index.departed.contains_key(peer));
        void
    }

    /// Applies an `invitation`, `revocation` or `cutoff` record.
    pub(super) fn read_invitation(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        key: &RecordKey,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let (index, id) = (Arc::make_mut(&mut self.index.invitations), InvitationId::from_hex(&key.id));
        let applied = match key.kind {
            Kind::INVITATION => decoded(id, value).map(|(id, value)| index.issued.set(id, owner, value)),
            Kind::REVOCATION => decoded(id, value).map(|(id, value)| index.revocations.set(id, owner, value)),
            _ => decoded(PeerId::from_hex(&key.id), value).map(|(peer, value)| index.cutoffs.set(peer, owner, value)),
        };
        applied.or_else(|| unreadable(cx, owner))?;
        (key.kind != Kind::INVITATION).then_some(Applied::Revocation)
    }
}

/// Decodes a record's key and value. The inner `None` is a deletion.
fn decoded<K, V: DeserializeOwned>(key: Option<K>, value: Option<&[u8]>) -> Option<(K, Option<V>)> {
    Some((key?, value.map(decode).transpose().ok()?))
}
