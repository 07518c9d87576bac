//! Handles records of this identity that another daemon wrote.
//!
//! Either this data directory is an old copy, and the daemon retires, or the other daemon was a clone. In that case
//! this daemon joins the two histories. It continues above the clone's highest sequence number, keeps the clone's records
//! that users asked for, and overwrites those that describe the clone's machine. Every peer keeps the latest version of
//! each key, so all peers converge although both daemons used the same numbers.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::contest::rival_ms;
use super::{Identity, has_witnesses};
use crate::base::codec::decode;
use crate::base::ids::PeerId;
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::gossip::Gossip;
use crate::brain::repair::Repaired;
use crate::brain::retention::Retention;
use crate::brain::state::{Value, preserves_admissions};
use crate::ledger::index::DecodedValue;
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::ledger::store_op::StoreOp;
use crate::ledger::sync::{Mark, Records};
use crate::model::{Claim, ClaimState, Machine};
use crate::wire::Message;
use crate::wire::check_in::Sightings;

/// How long a dispute waits for a response from a witness, in ms.
const UNWITNESSED_MS: u64 = 30_000;
/// Maximum number of records that wait to be merged. Anti-entropy delivers the others again.
const QUEUED_MAX: usize = 16_384;
/// A higher sequence number leaves too few for this daemon.
const SEQ_MAX: u64 = u64::MAX / 2;

/// The other daemon's records that are not merged yet.
#[derive(Debug, Default)]
pub(super) struct Fork {
    queued: BTreeMap<RecordKey, Arc<Stored>>,
    /// The highest sequence number that both daemons may have used.
    highest: Option<u64>,
    dispute: Option<Dispute>,
}

/// The open question whether this daemon keeps the identity.
#[derive(Debug)]
struct Dispute {
    began_ms: u64,
    /// How long it waits for a rival once a witness has responded, in ms.
    rival_ms: u64,
    /// Some of the records were written before this daemon started.
    has_older: bool,
    /// The first response of a witness: the recorded number of confirmed hardware changes, and whether a further change
    /// is unconfirmed.
    recorded: Option<(u32, bool)>,
}

impl Fork {
    pub(super) fn is_disputed(&self) -> bool {
        self.dispute.is_some()
    }

    pub(super) fn has_work(&self) -> bool {
        self.highest.is_some() || !self.queued.is_empty()
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        let Dispute { began_ms, rival_ms, recorded, .. } = self.dispute.as_ref()?;
        Some(began_ms + if recorded.is_some() { *rival_ms } else { UNWITNESSED_MS })
    }

    /// Notes a witness's response. Of several, the one with the most recent hardware record counts.
    pub(super) fn witnessed(&mut self, sightings: &Sightings) {
        if let Some(dispute) = &mut self.dispute {
            dispute.recorded = dispute.recorded.max(Some((sightings.generation, sightings.unconfirmed)));
        }
    }
}

impl Identity {
    /// Examines records of this identity that came from another peer. Returns `false` if no witness can help to decide
    /// about them, in which case any record from another daemon retires this one.
    pub(in crate::brain) fn take_foreign(&mut self, env: &Env, records: &[Arc<Stored>]) -> bool {
        if env.cx.has(InjectedBug::KeepClones) && self.own.is_some() {
            return true;
        }
        let has_witnesses = has_witnesses(env);
        let (Some(own), Some(held)) = (&mut self.own, env.state.ledger().owner(&env.cx.me())) else {
            return false;
        };
        if !has_witnesses || records.iter().any(|one| one.record.seq > SEQ_MAX) {
            return false;
        }
        let (writer, now_ms) = (env.cx.writer(), env.cx.now().ms);
        for one in records.iter().filter(|one| one.record.owner == held.id) {
            let mark = Mark { seq: one.record.seq, head: one.proof.signature.head() };
            if held.wants(one, false) && own.fork.queued.len() < QUEUED_MAX {
                let queued = own.fork.queued.entry(one.record.key.clone()).or_insert_with(|| one.clone());
                if (queued.record.seq, queued.proof.signature.head()) < (mark.seq, mark.head) {
                    *queued = one.clone();
                }
            }
            if mark.seq <= writer.last() && !writer.wrote_otherwise(mark) {
                continue;
            }
            own.fork.highest = own.fork.highest.max(Some(mark.seq));
            if own.has_won || one.record.stamp <= own.record.prevailed_at {
                continue;
            }
            if own.fork.dispute.is_none() {
                if own.check_in.id.branch == 0 {
                    own.check_in.id.branch = mark.head.max(1);
                }
                own.announce();
            }
            let dispute = own.fork.dispute.get_or_insert(Dispute {
                began_ms: now_ms,
                rival_ms: rival_ms(env),
                has_older: false,
                recorded: None,
            });
            dispute.has_older |= one.record.stamp < own.started_at;
        }
        true
    }

    /// Requests the rest of a long response with this identity's records, if a clone may have written some.
    pub(in crate::brain) fn pull_foreign(&self, env: &mut Env, from: PeerId, answer: &Records) {
        if self.was_cloned() && answer.cut && answer.through > answer.after && !answer.records.is_empty() {
            let (after, on) = (vec![(answer.owner, answer.through)], answer.replaces_below > 0);
            env.cx.send(from, Message::Pull { after, on });
        }
    }

    /// Asks a peer for its records of this identity, if it has asked for all of this daemon's. The response replaces
    /// them there, and they may include a clone's that this daemon has not merged.
    pub(in crate::brain) fn pull_before_listing(&self, env: &mut Env, from: PeerId, wanted: &[(PeerId, u64)]) {
        let all = (env.cx.me(), 0);
        if self.was_cloned() && wanted.contains(&all) {
            env.cx.send(from, Message::Pull { after: vec![all], on: false });
        }
    }

    fn was_cloned(&self) -> bool {
        self.own.as_ref().is_some_and(|own| own.record.prevailed_at > 0)
    }

    /// Decides a dispute that is ripe, and merges the queued records.
    pub(super) fn fork_tick(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        retention: &mut Retention,
        gossip: &mut Gossip,
        repaired: &Repaired,
    ) {
        let Some(own) = self.own.as_mut().filter(|own| own.fork.has_work()) else { return };
        if let Some(Dispute { has_older, recorded, .. }) = own.fork.dispute {
            // A rival that is still alive has either won or lost by the deadline.
            let is_over = own.fork.deadline().is_some_and(|ms| ms <= env.cx.now().ms);
            let is_original = |(generation, by_clone): (u32, bool)| {
                !own.check_in.unconfirmed
                    && generation <= own.check_in.generation
                    && (by_clone || is_over && !has_older)
            };
            if own.has_won || recorded.is_some_and(is_original) {
                own.fork.dispute = None;
            } else if is_over {
                let highest = own.fork.highest.unwrap_or_default();
                return env.cx.retire(format!(
                    "other peers hold record {highest} of this peer, which it did not write: the data directory is an \
                     old copy, or this machine is a clone"
                ));
            } else {
                return;
            }
        }
        // A commit in flight would replace this peer's versions after they were read.
        if env.cx.writer().is_flushing() {
            return;
        }
        let (queued, highest) = (std::mem::take(&mut own.fork.queued), own.fork.highest.take());
        if let Some(highest) = highest {
            own.record.prevailed_at = own.record.prevailed_at.max(env.cx.now().wall);
            self.continue_after(env, agent, gossip, highest);
        }
        if !env.cx.has(InjectedBug::KeepForks) {
            queued.into_values().for_each(|one| merge_foreign(env, agent, retention, gossip, repaired, &one));
        }
    }

    /// Continues above a sequence number. Rewrites the records that other peers need first, because they skip this
    /// daemon's versions under numbers that the clone used. Anti-entropy exchanges the rest.
    fn continue_after(&self, env: &mut Env, agent: &mut Agent, gossip: &Gossip, highest: u64) {
        let me = env.cx.me();
        env.cx.skip_past(highest);
        env.end_first_contact_wait();
        self.write_hardware(env);
        env.own_machine().into_iter().for_each(|machine| agent.write_machine(env, machine));
        let claims = agent.bidder().claims.values().map(|mine| &mine.claim);
        let live: Vec<Claim> = claims.filter(|claim| !claim.state.has_ended()).cloned().collect();
        live.iter().for_each(|claim| agent.write_claim(env, claim, Urgency::Now));
        for peer in gossip.links().take(2).collect::<Vec<_>>() {
            env.cx.send(peer, Message::Pull { after: vec![(me, 0)], on: false });
        }
    }
}

/// The claim in this record, if only the clone had it and its task ran to the end. It is kept, so that finished
/// work does not run again.
fn finished_by_clone(agent: &Agent, one: &Stored) -> Option<Claim> {
    let DecodedValue::Claim(claim) = one.reading() else { return None };
    let is_known = agent.claim(&claim.id).is_some();
    (claim.state == ClaimState::Exited && !is_known && *one.record.key.id == claim.id.hex())
        .then(|| Claim::clone(claim))
}

fn merge_foreign(
    env: &mut Env,
    agent: &mut Agent,
    retention: &mut Retention,
    gossip: &mut Gossip,
    repaired: &Repaired,
    one: &Arc<Stored>,
) {
    let (me, key) = (env.cx.me(), &one.record.key);
    if key.kind == Kind::MACHINE {
        // Other peers ignore an incarnation below the highest that they know.
        let life = one.record.value.as_deref().and_then(|value| decode::<Machine>(value).ok()).map(|m| m.life);
        if let Some(machine) = env.own_machine() {
            agent.write_machine(env, Machine { life: machine.life.max(life.unwrap_or(0)), ..machine });
        }
    }
    let is_latest = env.state.ledger().owner(&me).is_some_and(|held| held.wants(one, false));
    if !is_latest || env.cx.writer().is_writing(key) || repaired.must_keep_lost_claim(agent, &one.record) {
        return;
    }
    if let Some(claim) = finished_by_clone(agent, one) {
        agent.restore_finished(claim);
    } else if key.kind.properties().describes_machine {
        let own = env.state.ledger().get(&me, key).and_then(|own| own.record.value.clone());
        return env.cx.write(key.kind, &key.id, own, Urgency::Now);
    }
    if preserves_admissions(&env.cx, &one.record) {
        let purged = env.state.insert_own(std::slice::from_ref(one));
        env.cx.store(StoreOp::Put(one.clone()));
        retention.drop_collected(env, agent, &purged);
        gossip.track_tombstones(&env.cx, std::slice::from_ref(one));
        env.apply(me, key, Value::Stored(one), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::encode;
    use crate::brain::test_support::founder;
    use crate::ledger::record::{Proof, Record, SCHEMA, Signature};
    use crate::model::listeners::Listeners;
    use crate::model::network::OverflowSetting;

    #[test]
    fn a_machine_overwrites_the_network_settings_of_its_clone() {
        let listeners = encode(&build!(Listeners { addresses: vec![[10, 0, 0, 9].into()], ..Listeners::default() }));
        for (kind, value) in [(Kind::LISTENERS, listeners), (Kind::OVERFLOW, encode(&OverflowSetting::new(None, None)))]
        {
            let mut brain = founder();
            let (owner, key) = (brain.env.cx.me(), RecordKey { kind, id: "".into() });
            brain.ledger_mut().restore_owner(owner, 1, 0);
            let record = Record { owner, key: key.clone(), seq: 9, stamp: 0, schema: SCHEMA, value: Some(value) };
            let proof = Proof { prev: 8, path: Vec::new(), signature: Signature([0; 64]) };
            merge_foreign(
                &mut brain.env,
                &mut brain.agent,
                &mut brain.retention,
                &mut brain.gossip,
                &brain.repaired,
                &Arc::new(Stored::new(Arc::new(record), proof)),
            );
            assert!(brain.env.state.ledger().get(&owner, &key).is_none(), "the clone's {} was adopted", kind.name());
            assert!(brain.env.cx.writer().is_writing(&key), "the clone's {} stays at other peers", kind.name());
        }
    }
}
