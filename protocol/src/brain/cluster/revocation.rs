//! Revokes invitations, and undoes the admissions that a revocation or a removal has made void.
//!
//! An admission stays if the revoking peer had seen it. Any other admission was made without knowledge of the
//! revocation, and each peer that holds both records removes the machine. It does so with an ordinary departure record,
//! which older peers apply too and which outlives the revocation.

use std::collections::BTreeSet;

use crate::base::codec::encode;
use crate::base::ids::{InvitationId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Reply, RequestError};
use crate::ledger::Owner;
use crate::ledger::index::Departure;
use crate::ledger::index::invitations::{Cutoff, Revocation};
use crate::ledger::record::Kind;
use crate::wire::PROTOCOL_SAFETY;

/// The longest lifetime of an invitation, in ms. It is assumed for an invitation whose record is unknown.
const TTL_MS_MAX: u64 = 365 * 86_400_000;
/// Maximum number of revocations that one peer holds at the request of users.
const REVOCATIONS_MAX: usize = 10_000;

impl Brain {
    /// Revokes an invitation. This peer need not know it, because the token names its inviter.
    pub(in crate::brain) fn revoke(
        &mut self,
        request: u64,
        id: InvitationId,
        inviter: PeerId,
    ) -> Result<(), RequestError> {
        self.require_membership()?;
        let index = self.state.index();
        if !index.invitations.revocations.contains(&id) {
            if index.invitations.revocations.of(self.cx.me()).count() >= REVOCATIONS_MAX {
                return Err(RequestError::Denied(format!(
                    "this peer holds its limit of {REVOCATIONS_MAX} revocations; send the request to another machine"
                )));
            }
            // Of the older peers, only the inviter would go on admitting machines.
            if self.state.older_than(PROTOCOL_SAFETY).contains(&inviter) {
                self.require_protocol(PROTOCOL_SAFETY, "revoking this invitation")?;
            }
            self.write_revocation(id, inviter);
        }
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Keeps a machine that is being removed from admitting others, and from returning with its invitation. `last` is
    /// the last valid sequence number of a stolen key.
    pub(super) fn close_admissions(&mut self, peer: PeerId, last: Option<u64>) {
        for (id, inviter) in self.revoked_by_removal(&peer) {
            self.write_revocation(id, inviter);
        }
        self.write_cutoff(peer, self.seen_of(&peer).min(last.unwrap_or(u64::MAX)));
    }

    /// The invitations that the removal of a machine revokes, each with its inviter: the counted ones that it joined
    /// with and that may still be open.
    pub(crate) fn revoked_by_removal(&self, peer: &PeerId) -> Vec<(InvitationId, PeerId)> {
        let index = &self.state.index().invitations;
        // An inviter deletes the record of a closed invitation, but an older inviter never writes one.
        let is_closed = |id: &InvitationId, inviter: &PeerId| {
            let has_gap = self.state.complete(inviter) < self.seen_of(inviter);
            index.revocations.contains(id)
                || !index.issued.contains(id) && self.state.supports(inviter, PROTOCOL_SAFETY) && !has_gap
        };
        let counted = self.state.admissions_of(peer).into_iter().filter(|held| held.value.reusable.is_none());
        let invitations = counted.filter_map(|held| Some((held.value.invitation?, held.by)));
        invitations.filter(|(id, inviter)| !is_closed(id, inviter)).collect()
    }

    /// The highest sequence number that this peer has seen of an owner.
    fn seen_of(&self, owner: &PeerId) -> u64 {
        self.state.ledger().owner(owner).map_or(0, Owner::top)
    }

    fn write_revocation(&mut self, id: InvitationId, inviter: PeerId) {
        let with_it = self.state.held_admissions().filter(|held| held.value.invitation == Some(id));
        // A gap may hide an admission that precedes a record that this peer has seen.
        let with_gaps = self.state.ledger().owners().filter(|owner| owner.complete < owner.top());
        let admitters: BTreeSet<PeerId> =
            with_it.map(|held| held.by).chain(with_gaps.map(|owner| owner.id)).chain([inviter]).collect();
        let seen = admitters.into_iter().map(|peer| (peer, self.seen_of(&peer)));
        // This peer's own admissions precede the revocation, including those that have no sequence number yet.
        let seen = seen.chain([(self.cx.me(), u64::MAX)]).collect();
        let record = self.state.index().invitations.issued.get(&id).next();
        let expires = record.map_or(self.cx.now().wall.saturating_add(TTL_MS_MAX), |(_, record)| record.expires);
        self.write_and_read(Kind::REVOCATION, &id.hex(), Some(encode(&Revocation { seen, expires })), Urgency::Now);
        self.note("revoked", id.to_string(), format!("invitation {} was revoked{}", id.hex(), self.requests.by_user()));
    }

    fn write_cutoff(&mut self, peer: PeerId, seq: u64) {
        if self.state.index().invitations.cutoff(&peer).is_none_or(|held| seq < held) {
            self.write_and_read(Kind::CUTOFF, &peer.hex(), Some(encode(&Cutoff { seq })), Urgency::Now);
        }
    }

    /// Removes the machines whose admission is void. Their own admissions are void too, so this repeats until no
    /// machine is left.
    pub(super) fn undo_void_admissions(&mut self) {
        if self.cx.has(InjectedBug::KeepVoidAdmissions) {
            return;
        }
        while let void = self.state.void_admissions()
            && !void.is_empty()
        {
            for (peer, reason) in void {
                self.write_cutoff(peer, 0);
                if self.state.index().departed.contains_key(&peer) {
                    continue;
                }
                let (name, value) = (self.state.machine_name(&peer), encode(&Departure { peer, last: None }));
                self.write_and_read(Kind::DEPARTURE, &peer.hex(), Some(value), Urgency::Now);
                self.note("left", name.clone(), format!("machine {name} was removed from the cluster: {reason}"));
            }
        }
    }

    /// Deletes this peer's revocations of invitations that expired long ago. The delay lets a partition heal first.
    pub(super) fn collect_revocations(&mut self) {
        let horizon = self.majority_now().wall.saturating_sub(self.cx.config().forget_after_ms);
        let own = self.state.index().invitations.revocations.of(self.cx.me());
        let old: Vec<InvitationId> = own.filter(|(_, one)| one.expires < horizon).map(|(id, _)| id).collect();
        for id in old {
            self.write_and_read(Kind::REVOCATION, &id.hex(), None, Urgency::Ordinary);
        }
    }
}
