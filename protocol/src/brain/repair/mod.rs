//! Repair of a peer whose stored ledger is damaged.
//!
//! Before the brain starts, `fetch` rebuilds the ledger from other peers, including this peer's own records. A peer that
//! was unreachable may hold later ones. The repaired peer therefore skips a range of sequence numbers that is larger
//! than any that it can have used, and this module takes back the records of that range when they turn up.

mod fetch;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::codec::decode;
use crate::base::ids::ClaimId;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::gossip::Gossip;
use crate::brain::retention::Retention;
use crate::brain::state::{Value, preserves_admissions};
use crate::ledger::record::{Kind, Record, Stored};
use crate::ledger::store_op::StoreOp;
pub use fetch::{LedgerRepair, RepairError};

/// The local storage key of the last sequence number that a repair skipped.
const SKIPPED_KEY: &str = "repaired";

/// The effect of the last repair on this peer's sequence numbers.
#[derive(Debug)]
pub(super) struct Repaired {
    /// Own records up to this number may be missing here. It is 0 if the ledger was never repaired.
    skipped_through: u64,
}

impl Repaired {
    pub(super) fn restore(local: &BTreeMap<String, Vec<u8>>) -> Self {
        Self { skipped_through: local.get(SKIPPED_KEY).and_then(|bytes| decode(bytes).ok()).unwrap_or(0) }
    }

    /// Whether this peer has written nothing since a repair. Other peers accept the skipped range only when a signed
    /// record follows it.
    pub(super) fn must_prove_skip(&self, env: &Env) -> bool {
        env.state.ledger().mark(&env.cx.me()).seq < self.skipped_through
    }

    /// Whether an own record is a claim from before a repair whose container may still be running. Other peers must
    /// keep such a claim, or they would replace the task too early.
    pub(super) fn must_keep_lost_claim(&self, agent: &Agent, record: &Record) -> bool {
        record.key.kind == Kind::CLAIM
            && record.seq <= self.skipped_through
            && ClaimId::from_hex(&record.key.id).is_some_and(|id| agent.may_have_stray(&id))
    }

    /// Takes back the own records from before a repair that the repair did not find. A record that cannot be taken now
    /// arrives again with a later anti-entropy exchange.
    pub(super) fn adopt_lost_records(
        &self,
        env: &mut Env,
        agent: &mut Agent,
        retention: &mut Retention,
        gossip: &mut Gossip,
        records: &[Arc<Stored>],
    ) {
        let me = env.cx.me();
        for one in records {
            let record = &one.record;
            let is_lost = record.owner == me
                && record.seq <= self.skipped_through
                && env.state.ledger().owner(&me).is_some_and(|own| own.wants(one, false))
                && !env.cx.writer().is_writing(&record.key);
            if !is_lost || !preserves_admissions(&env.cx, record) {
                continue;
            }
            match record.key.kind {
                // These describe the machine's present state, so a new version replaces the lost one.
                Kind::CLAIM => {
                    ClaimId::from_hex(&record.key.id).into_iter().for_each(|id| agent.restate_claim(env, id))
                }
                Kind::BUNDLE => agent.restate_bundle(env, &record.key.id),
                Kind::MACHINE => env.own_machine().into_iter().for_each(|machine| agent.write_machine(env, machine)),
                _ => {
                    let one_record = std::slice::from_ref(one);
                    let purged = env.state.insert_own(one_record);
                    retention.drop_collected(env, agent, &purged);
                    env.cx.store(StoreOp::Put(one.clone()));
                    gossip.track_tombstones(&env.cx, one_record);
                    env.state.begin_sync();
                    env.apply(me, &record.key, Value::Stored(one), None);
                    env.state.end_sync();
                }
            }
        }
    }
}
