//! Revokes invitations, and undoes the admissions that a revocation or a removal has made void.
//!
//! An admission stays if the revoking peer had seen it. Any other admission was made without knowledge of the
//! revocation, and each peer that holds both records removes the machine. It does so with an ordinary departure record,
//! which older peers apply too and which outlives the revocation.
//!
//! # Invariants
//!
//! - No record of a revocation is deleted because of its age alone, since every clock may be wrong.

use std::collections::BTreeSet;

use super::admission::require_membership;
use super::expired::surplus;
use crate::base::codec::encode;
use crate::base::ids::{InvitationId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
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

/// Revokes an invitation. This peer need not know it, because the token names its inviter.
pub(in crate::brain) fn revoke(
    env: &mut Env,
    request: u64,
    id: InvitationId,
    inviter: PeerId,
) -> Result<(), RequestError> {
    require_membership(env)?;
    let index = env.state.index();
    if !index.invitations.revocations.contains(&id) {
        if index.invitations.revocations.of(env.cx.me()).count() >= REVOCATIONS_MAX {
            return Err(RequestError::Denied(format!(
                "this peer holds its limit of {REVOCATIONS_MAX} revocations; send the request to another machine"
            )));
        }
        // Of the older peers, only the inviter would go on admitting machines.
        if env.state.older_than(PROTOCOL_SAFETY).contains(&inviter) {
            env.require_protocol(PROTOCOL_SAFETY, "revoking this invitation")?;
        }
        write_revocation(env, id, inviter);
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Keeps a machine that is being removed from admitting others, and from returning with its invitation. `last` is
/// the last valid sequence number of a stolen key.
pub(super) fn close_admissions(env: &mut Env, peer: PeerId, last: Option<u64>) {
    for (id, inviter) in revoked_by_removal(env, &peer) {
        write_revocation(env, id, inviter);
    }
    write_cutoff(env, peer, seen_of(env, &peer).min(last.unwrap_or(u64::MAX)));
}

/// The invitations that the removal of a machine revokes, each with its inviter: the counted ones that it joined
/// with and that may still be open.
pub(crate) fn revoked_by_removal(env: &Env, peer: &PeerId) -> Vec<(InvitationId, PeerId)> {
    let index = &env.state.index().invitations;
    // An inviter deletes the record of a closed invitation, but an older inviter never writes one.
    let is_closed = |id: &InvitationId, inviter: &PeerId| {
        let has_gap = env.state.complete(inviter) < seen_of(env, inviter);
        index.revocations.contains(id)
            || !index.issued.contains(id) && env.state.supports(inviter, PROTOCOL_SAFETY) && !has_gap
    };
    let counted = env.state.admissions_of(peer).into_iter().filter(|held| held.value.reusable.is_none());
    let invitations = counted.filter_map(|held| Some((held.value.invitation?, held.by)));
    invitations.filter(|(id, inviter)| !is_closed(id, inviter)).collect()
}

/// The highest sequence number that this peer has seen of an owner.
fn seen_of(env: &Env, owner: &PeerId) -> u64 {
    env.state.ledger().owner(owner).map_or(0, Owner::top)
}

fn write_revocation(env: &mut Env, id: InvitationId, inviter: PeerId) {
    let with_it = env.state.held_admissions().filter(|held| held.value.invitation == Some(id));
    // A gap may hide an admission that precedes a record that this peer has seen.
    let with_gaps = env.state.ledger().owners().filter(|owner| owner.complete < owner.top());
    let admitters: BTreeSet<PeerId> =
        with_it.map(|held| held.by).chain(with_gaps.map(|owner| owner.id)).chain([inviter]).collect();
    let seen = admitters.into_iter().map(|peer| (peer, seen_of(env, &peer)));
    // This peer's own admissions precede the revocation, including those that have no sequence number yet.
    let seen = seen.chain([(env.cx.me(), u64::MAX)]).collect();
    let record = env.state.index().invitations.issued.get(&id).next();
    let expires = record.map_or(env.cx.now().wall.saturating_add(TTL_MS_MAX), |(_, record)| record.expires);
    env.write_and_apply(Kind::REVOCATION, &id.hex(), Some(encode(&Revocation { seen, expires })), Urgency::Now);
    env.cx.note_here("revoked", id.to_string(), format!("invitation {} was revoked{}", id.hex(), env.cx.by_user()));
}

fn write_cutoff(env: &mut Env, peer: PeerId, seq: u64) {
    if env.state.index().invitations.cutoff(&peer).is_none_or(|held| seq < held) {
        env.write_and_apply(Kind::CUTOFF, &peer.hex(), Some(encode(&Cutoff { seq })), Urgency::Now);
    }
}

/// Removes the machines whose admission is void. Their own admissions are void too, so this repeats until no
/// machine is left.
pub(super) fn undo_void_admissions(env: &mut Env) {
    if env.cx.has(InjectedBug::KeepVoidAdmissions) {
        return;
    }
    while let void = env.state.void_admissions()
        && !void.is_empty()
    {
        for (peer, reason) in void {
            write_cutoff(env, peer, 0);
            if env.state.index().departed.contains_key(&peer) {
                continue;
            }
            let (name, value) = (env.state.machine_name(&peer), encode(&Departure { peer, last: None }));
            env.write_and_apply(Kind::DEPARTURE, &peer.hex(), Some(value), Urgency::Now);
            env.cx.note_here("left", name.clone(), format!("machine {name} was removed from the cluster: {reason}"));
        }
    }
}

/// Deletes this peer's surplus of revocations of invitations that expired long ago. The delay lets a partition heal
/// first.
pub(super) fn collect_revocations(env: &mut Env) {
    let horizon = env.majority_now().wall.saturating_sub(env.cx.config().forget_after_ms);
    let own = env.state.index().invitations.revocations.of(env.cx.me());
    for id in surplus(own.map(|(id, one)| (one.expires, id)), horizon) {
        env.write_and_apply(Kind::REVOCATION, &id.hex(), None, Urgency::Ordinary);
    }
}
