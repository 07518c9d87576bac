//! Queries about invitations.

use std::collections::BTreeMap;

use crate::api::{InvitationRow, Invitations, listed};
use crate::base::ids::{InvitationId, PeerId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::cluster;
use crate::ledger::index::invitations::{InvitationRecord, Terms};
use crate::membership::State;
pub use crate::model::machine::InvitationRoute;
use crate::view::View;
use crate::view::lookup::{ID_DIGITS_MIN, LookupError};
use crate::wire::PROTOCOL_SAFETY;

impl View<'_> {
    /// Where an open invitation can be presented. Returns `None` for any other invitation, and on a removed machine.
    pub fn invitation_route(&self, id: &InvitationId) -> Option<InvitationRoute> {
        let (inviter, record) = self.open_invitations().remove(id).filter(|_| !self.has_departed(&self.brain.me()))?;
        Some(match record.terms {
            Terms::Reusable { secret_hash } => InvitationRoute::Here { secret_hash },
            Terms::Counted { .. } => {
                InvitationRoute::Inviter { addresses: self.brain.index().machines.get(&inviter)?.addresses.clone() }
            }
        })
    }

    /// Whether this machine forwards a stranger to `inviter`. The invitation must be open, or have just admitted a machine
    /// that may have missed the response.
    pub fn forwards_join(&self, id: &InvitationId, inviter: &PeerId) -> bool {
        let (index, me) = (self.brain.index(), self.brain.me());
        let is_retry = |peer: &PeerId| {
            let admissions = self.brain.state().admissions_of(peer);
            admissions.iter().any(|held| held.by == *inviter && held.value.invitation == Some(*id))
        };
        let is_open = self.open_invitations().get(id).is_some_and(|(issuer, _)| issuer == inviter);
        let is_willing = index.place(&me).is_none_or(|place| !place.settings.never_relays) && !self.has_departed(&me);
        is_willing && (is_open || !self.is_revoked(id) && index.strangers.iter().any(is_retry))
    }

    fn open_invitations(&self) -> BTreeMap<InvitationId, (PeerId, &InvitationRecord)> {
        let majority = self.now.wall.saturating_add_signed(self.brain.majority_offset_ms(self.now));
        self.brain.state().open_invitations(majority)
    }

    /// The open invitations of all members.
    pub fn invitations(&self) -> Invitations {
        let mut joined = self.joined();
        let row = |(id, (inviter, record)): (InvitationId, (PeerId, &InvitationRecord))| {
            build!(InvitationRow {
                id: id.hex(),
                inviter: self.name_of(&inviter),
                reusable: record.is_reusable(),
                uses_left: if let Terms::Counted { uses_left } = record.terms { Some(uses_left) } else { None },
                expires_at: rfc3339(record.expires),
                machines: joined.remove(&id).unwrap_or_default(),
            })
        };
        let mut invitations: Vec<InvitationRow> = self.open_invitations().into_iter().map(row).collect();
        invitations.order_by(|one, other| one.expires_at.cmp(&other.expires_at));
        let older = self.brain.state().older_than(PROTOCOL_SAFETY);
        let remark = (!older.is_empty()).then(|| {
            let names = self.brain.state().machine_names(&older);
            format!("the invitations of older peers are not listed; upgrade rialtod on {names}")
        });
        build!(Invitations { invitations, remarks: remark.into_iter().collect() })
    }

    /// The sorted names of the members, by the invitation that they joined with.
    fn joined(&self) -> BTreeMap<InvitationId, Vec<String>> {
        let mut joined: BTreeMap<InvitationId, Vec<String>> = BTreeMap::new();
        for held in self.brain.state().held_admissions().filter(|held| !self.has_departed(&held.value.peer)) {
            let Some(id) = held.value.invitation else { continue };
            joined.entry(id).or_default().push(self.name_of(&held.value.peer));
        }
        for names in joined.values_mut() {
            names.sort();
            names.dedup();
        }
        joined
    }

    /// The names of the members that joined with an invitation.
    pub fn joined_with(&self, id: &InvitationId) -> Vec<String> {
        self.joined().remove(id).unwrap_or_default()
    }

    /// Whether this peer holds a revocation of the invitation.
    pub fn is_revoked(&self, id: &InvitationId) -> bool {
        self.brain.index().invitations.revocations.contains(id)
    }

    /// Finds an invitation and its inviter by a prefix of its id. An invitation that is no longer open is found while
    /// the ledger mentions it. If only a revocation does, its writer stands in for the inviter.
    ///
    /// # Errors
    ///
    /// Fails if no invitation or several invitations match.
    pub fn find_invitation(&self, prefix: &str) -> Result<(InvitationId, PeerId), LookupError> {
        let index = &self.brain.index().invitations;
        let revoked = index.revocations.iter().map(|(id, by, _)| (id, by));
        let used = self.brain.state().held_admissions().filter_map(|held| {
            Some((held.value.invitation?, held.value.reusable.map_or(held.by, |(inviter, _)| inviter)))
        });
        let issued = index.issued.iter().map(|(id, inviter, _)| (id, inviter));
        let matches = |(id, _): &(InvitationId, PeerId)| prefix.len() >= ID_DIGITS_MIN && id.hex().starts_with(prefix);
        let found: BTreeMap<InvitationId, PeerId> = revoked.chain(used).chain(issued).filter(matches).collect();
        let describe = |(id, _): &(InvitationId, PeerId)| id.hex();
        LookupError::only("invitation", prefix, found.into_iter().collect(), describe)
    }

    /// The invitations that the removal of a machine revokes.
    pub fn revoked_by_removal(&self, peer: &PeerId) -> Vec<InvitationId> {
        cluster::revoked_by_removal(&self.brain.env, peer).into_iter().map(|(id, _)| id).collect()
    }

    /// Warnings about the invitations that a machine could still present after its removal, and about the tokens
    /// that the removal invalidates.
    pub(super) fn removal_warnings(&self, peer: &PeerId) -> Vec<String> {
        let (name, state) = (self.name_of(peer), self.brain.state());
        let own: Vec<InvitationId> =
            state.admissions_of(peer).iter().filter_map(|held| held.value.invitation).collect();
        let reusable = self.open_invitations().into_iter().filter(|(_, (_, record))| record.is_reusable());
        let (own, others): (Vec<_>, Vec<_>) = reusable.map(|(id, _)| id).partition(|id| own.contains(id));
        let joined_with = |id: &InvitationId| {
            let id = id.hex();
            format!(
                "{name} joined with a reusable invitation, which survives the removal, so it can join again; prevent \
                 that with `rialto invite rm {id}`"
            )
        };
        let mut warnings: Vec<String> = own.iter().map(joined_with).collect();
        if !others.is_empty() {
            warnings.push(format!(
                "reusable invitations survive the removal: {}; if {name} has one of their tokens, revoke it with \
                 `rialto invite rm ID`",
                listed(others.iter().map(InvitationId::hex))
            ));
        }
        warnings.extend(self.token_warning(peer));
        let older = state.older_than(PROTOCOL_SAFETY);
        let revoked = cluster::revoked_by_removal(&self.brain.env, peer);
        for (_, inviter) in revoked.iter().filter(|(_, inviter)| older.contains(inviter)) {
            warnings.push(format!(
                "{} runs an older version and still accepts the invitation of {name}; upgraded peers remove any \
                 machine that joins with it from now on",
                self.name_of(inviter)
            ));
        }
        warnings
    }

    /// The other live members and their addresses, for the token of a reusable invitation. Relays come first, and
    /// draining members last.
    pub fn contacts(&self) -> Vec<(PeerId, Vec<String>)> {
        let is_up = |peer: &PeerId| *peer != self.brain.me() && self.brain.members().state(peer) <= State::Suspect;
        let mut machines: Vec<_> = self.brain.index().machines.iter().filter(|(peer, _)| is_up(peer)).collect();
        let relays = self.join_relays();
        machines.order_by_key(|(peer, machine)| (!relays.contains(peer), machine.draining));
        machines.into_iter().map(|(peer, machine)| (*peer, machine.addresses.clone())).collect()
    }

    /// How long to wait before a revocation or a removal, in ms. Both undo the admissions that this peer has not seen,
    /// and a peer that has just started is still fetching them.
    pub fn catch_up_ms(&self) -> u64 {
        self.brain.cluster.catch_up_ms(&self.brain.env, self.now.ms)
    }
}
