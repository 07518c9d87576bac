//! Permanent removal of a machine, and the handling of records written with a stolen key.

use std::sync::Arc;

use super::admission::require_membership;
use super::revocation::close_admissions;
use super::tokens::{KEEPING, adopt_tokens, tokens_to_keep};
use crate::action::Action;
use crate::base::codec::{decode, encode};
use crate::base::ids::{ChangeId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::retention::Retention;
use crate::effect::{Reply, RequestError};
use crate::ledger::change::ClassifiedChange;
use crate::ledger::index::tokens::KeepingDeparture;
use crate::ledger::index::{Admission, Departure};
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::ledger::results::Fields;
use crate::membership::State;
use crate::model::format::count;
use crate::wire::{PROTOCOL_POOL, PROTOCOL_V6};

/// Removes a machine permanently. If `last` is set, its key was stolen, and all peers discard its records after
/// that sequence number.
pub(in crate::brain) fn depart(
    env: &mut Env,
    retention: &mut Retention,
    request: u64,
    peer: PeerId,
    force: bool,
    last: Option<u64>,
) -> Result<(), RequestError> {
    check_removable(env, peer, force)?;
    if last.is_some_and(|last| is_admitted_by(env, &env.cx.me(), &peer, last)) {
        let name = env.state.machine_name(&peer);
        return Err(RequestError::Invalid(format!(
            "{name} admitted this machine after the cutoff record; send the request to another machine"
        )));
    }

    let mut going = vec![(peer, last)];
    while let Some((peer, last)) = going.pop() {
        close_admissions(env, peer, last);
        going.extend(last.into_iter().flat_map(|last| inherit(env, retention, &peer, last)));

        // A repetition must not replace the first record, which may keep tokens or name a stolen key.
        let key = RecordKey { kind: Kind::DEPARTURE, id: peer.hex().into() };
        let is_repeated = env.state.ledger().get(&env.cx.me(), &key).is_some() || env.cx.writer().is_writing(&key);
        if last.is_some() || !is_repeated {
            write_departure(env, peer, encode(&Departure { peer, last }), "");
        }
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Removes a machine permanently, and keeps those of its tokens valid whose records this peer holds.
pub(in crate::brain) fn depart_keeping_tokens(env: &mut Env, request: u64, peer: PeerId, force: bool) {
    let kept_tokens = match check_removable(env, peer, force).and_then(|()| tokens_to_keep(env, peer)) {
        Ok(kept) => kept,
        Err(refusal) => return env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    };

    // After an earlier removal, `tokens_to_keep` succeeds only if the request holds already.
    if !env.state.index().departed.contains_key(&peer) {
        let remark = format!(", keeping {}", count(kept_tokens.len() as u64, "token"));
        env.raise_floor(PROTOCOL_V6, KEEPING);
        close_admissions(env, peer, None);
        write_departure(env, peer, encode(&KeepingDeparture { peer, kept_tokens }), &remark);
    }
    env.cx.reply_when_durable(request, Reply::Done);
}

fn check_removable(env: &Env, peer: PeerId, force: bool) -> Result<(), RequestError> {
    let name = env.state.machine_name(&peer);
    if peer == env.cx.me() {
        return Err(RequestError::Invalid(format!("{name} cannot remove itself; send the request to another machine")));
    }
    // A drained machine that has announced its shutdown may be removed before it is marked down.
    let machine = env.state.index().machines.get(&peer);
    let is_done = machine.is_some_and(|machine| machine.draining && machine.restarting_until.is_some());
    if !force && !is_done && env.peers.members().state(&peer) <= State::Suspect {
        return Err(RequestError::Denied(format!("{name} is up; drain it and stop its peer first, or use --force")));
    }
    Ok(())
}

/// Writes a `departure` record. `remark` ends the text of its event.
fn write_departure(env: &mut Env, peer: PeerId, value: Vec<u8>, remark: &str) {
    let name = env.state.machine_name(&peer);
    env.write_and_apply(Kind::DEPARTURE, &peer.hex(), Some(value), Urgency::Now);

    let text = format!("machine {name} was removed from the cluster{}{remark}", env.cx.by_user());
    env.cx.note_here("left", name, text);
}

/// Removes a machine that its pool deletes. This peer adopts the tokens that it signed.
pub(in crate::brain) fn retire(env: &mut Env, retention: &mut Retention, request: u64, peer: PeerId) {
    if env.state.index().departed.contains_key(&peer) {
        return env.cx.reply_when_durable(request, Reply::Done);
    }
    let allowed = require_membership(env).and_then(|()| env.require_protocol(PROTOCOL_POOL, "a machine pool"));
    let result = allowed.and_then(|()| {
        // `depart` refuses to remove this peer.
        if peer != env.cx.me() {
            adopt_tokens(env, peer);
        }
        depart(env, retention, request, peer, true, None)
    });
    if let Err(refusal) = result {
        env.cx.emit(Action::Reply { request, reply: Err(refusal) });
    }
}

/// Whether the admission chain of `member` contains a record that `by` wrote after sequence number `last`.
fn is_admitted_by(env: &Env, member: &PeerId, by: &PeerId, last: u64) -> bool {
    let chain = env.state.chain_of(member).unwrap_or_default();
    chain.iter().any(|one| one.record.owner == *by && one.record.seq > last)
}

/// Handles the records that a stolen key wrote after sequence number `last`.
///
/// Later changes to apps depend on its changes, so this peer rewrites those as its own and labels them for review.
/// The peers that the key admitted must be removed too, and are returned.
fn inherit(env: &mut Env, retention: &mut Retention, peer: &PeerId, last: u64) -> Vec<(PeerId, Option<u64>)> {
    let theirs = env.state.ledger().owner(peer).into_iter().flat_map(|owner| owner.records());
    let cut: Vec<Arc<Stored>> = theirs.filter(|one| one.record.seq > last).cloned().collect();
    let name = env.state.machine_name(peer);
    let mut going = Vec::new();
    for one in cut {
        let (key, Some(value)) = (&one.record.key, one.record.value.as_deref()) else { continue };
        if key.kind == Kind::ADMISSION
            && let Ok(admission) = decode::<Admission>(value)
        {
            // Keep the peer if another member also admitted it, unless that member owes its own admission to the
            // stolen key.
            let mut others = env.state.ledger().owners().filter(|owner| owner.id != *peer && owner.admitted);
            let is_ours = others.any(|owner| owner.holds_key(key) && !is_admitted_by(env, &owner.id, peer, last));
            going.extend((!is_ours).then_some((admission.peer, Some(0))));
        }
        if key.kind == Kind::EVICTION {
            retention.write_eviction(env, value.to_vec());
        }
        if key.kind == Kind::CHANGE
            && let Some(mut change) = ClassifiedChange::decode(value)
        {
            change.value.summary = format!("{} (written by {name}, whose key was stolen)", change.value.summary);
            let mut key = key.clone();
            if env.state.ledger().get(&env.cx.me(), &key).is_some() {
                // Both peers received the same request and each wrote a change with this id.
                key.id = ChangeId(env.cx.draw16()).hex().into();
            }
            env.state.record_change(&change.value.app, env.cx.me(), key.clone());
            env.cx.write(Kind::CHANGE, &key.id, Some(Fields::of(value).add_to(change.encode())), Urgency::Now);
        }
    }
    going
}
