//! Moves the records of a confined run to the ledger, or drops them.

use std::sync::Arc;

use crate::base::codec::decode;
use crate::base::ids::{AppId, ClaimId, rendezvous};
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::state::Value;
use crate::ledger::ChangeValue;
use crate::ledger::change::{DUPLICATE_MARK, with_origin};
use crate::ledger::record::{Kind, Record, RecordKey};
use crate::model::Claim;
use crate::wire::StopReason;

/// Whether the ledger has a change of this run, which means that some holder has published it.
pub(super) fn is_in_ledger(env: &Env, app: &AppId) -> bool {
    env.state.index().changes_of(app).any(|(owner, key)| env.is_replicated(owner, key))
}

/// Writes this peer's records of a run to the ledger, and every change that the ledger lacks. The claims and events of
/// other peers stay until their owners publish them, which a dead machine never does.
pub(super) fn publish(env: &mut Env, app: &AppId) {
    for record in env.state.confined_mut().take_records(app) {
        if env.is_replicated(&record.owner, &record.key) {
            continue;
        }
        if record.key.kind == Kind::CHANGE {
            publish_change(env, app, &record);
        } else if record.owner == env.cx.me() {
            env.cx.write(record.key.kind, &record.key.id, record.value.clone(), Urgency::Now);
        } else {
            env.state.confined_mut().put(app, record);
        }
    }
}

/// Writes a change under this peer's name, so that publishing does not depend on its author.
fn publish_change(env: &mut Env, app: &AppId, record: &Record) {
    let me = env.cx.me();
    env.state.remove_change(app, record.owner, &record.key);
    let bytes_of = |value: &[u8]| decode::<ChangeValue>(value).ok().map(|change| change.bytes);
    let Some(mut value) = record.value.clone() else { return };
    let bytes = bytes_of(&value);
    let replicated = env.state.index().changes_of(app).filter(|(owner, key)| env.is_replicated(owner, key));
    if replicated.filter_map(|(owner, key)| env.applied_record(owner, key)).any(|(_, held)| bytes_of(held) == bytes) {
        return;
    }
    let mut key = record.key.clone();
    if record.owner != me {
        value = with_origin(value, &env.state.machine_name(&record.owner));
    }
    // Clients choose the IDs, so this peer may have another change under that key.
    if env.applied_record(&me, &key).is_some() {
        let suffix = rendezvous(app.ring(), record.owner.ring());
        key = RecordKey { id: format!("{}{DUPLICATE_MARK}{suffix:x}", key.id).into(), ..key };
    }
    env.state.record_change(app, me, key.clone());
    env.count_replicated();
    env.cx.write(Kind::CHANGE, &key.id, Some(value), Urgency::Now);
}

/// Takes a run's records out of the index and the documents, except those that the ledger has.
pub(super) fn discard(env: &mut Env, agent: &mut Agent, app: &AppId) {
    let records = env.state.confined_mut().take_records(app);
    for record in &records {
        if env.is_replicated(&record.owner, &record.key) {
            continue;
        }
        match record.key.kind {
            Kind::CHANGE => env.state.remove_change(app, record.owner, &record.key),
            Kind::CLAIM if record.owner == env.cx.me() => {
                ClaimId::from_hex(&record.key.id).into_iter().for_each(|id| agent.forget_confined(env, id));
            }
            _ => env.apply(record.owner, &record.key, Value::Gone, None),
        }
    }
    if !records.is_empty() && env.state.index().changes_of(app).next().is_none() {
        env.state.remove_document(app);
        env.forget_empty_log(app);
        env.dirty.mark_app(app.clone());
    }
}

/// Removes a run's records and its entry.
pub(super) fn remove(env: &mut Env, agent: &mut Agent, app: &AppId) {
    discard(env, agent, app);
    env.state.confined_mut().remove(app);
    if env.state.confined().outdated.contains(app) {
        // An idle peer has no other reason for a commit.
        env.cx.promise_write(Urgency::Ordinary);
    }
}

/// This machine's claims of a run that have not ended.
pub(super) fn own_live_claims(env: &Env, app: &AppId) -> Vec<Arc<Claim>> {
    let services = env.state.index().claims.get(app).into_iter().flat_map(|services| services.values());
    let entries = services.flat_map(|slots| slots.values()).flatten();
    let own = entries.filter(|entry| entry.owner == env.cx.me() && !entry.claim.state.has_ended());
    own.map(|entry| entry.claim.clone()).collect()
}

/// Stops this machine's tasks of a run. Returns whether any has not ended yet.
pub(super) fn stop_own_claims(env: &mut Env, agent: &mut Agent, app: &AppId) -> bool {
    end_unknown_claims(env, agent, app);
    own_live_claims(env, app).iter().for_each(|claim| agent.stop_claim(env, claim.id, StopReason::Unwanted));
    !own_live_claims(env, app).is_empty()
}

/// Ends the claims of a run that this machine's disk has lost.
pub(super) fn end_unknown_claims(env: &mut Env, agent: &mut Agent, app: &AppId) {
    own_live_claims(env, app).iter().for_each(|claim| agent.end_if_unknown(env, claim));
}
