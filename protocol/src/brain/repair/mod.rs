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
use crate::brain::Brain;
use crate::brain::state::Value;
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
}

impl Brain {
    /// Whether this peer has written nothing since a repair. Other peers accept the skipped range only when a signed
    /// record follows it.
    pub(in crate::brain) fn must_prove_skip(&self) -> bool {
        self.state.ledger().mark(&self.cx.me()).seq < self.repaired.skipped_through
    }

    /// Whether an own record is a claim from before a repair whose container may still be running. Other peers must
    /// keep such a claim, or they would replace the task too early.
    pub(in crate::brain) fn must_keep_lost_claim(&self, record: &Record) -> bool {
        record.key.kind == Kind::CLAIM
            && record.seq <= self.repaired.skipped_through
            && ClaimId::from_hex(&record.key.id).is_some_and(|id| self.may_have_stray(&id))
    }

    /// Takes back the own records from before a repair that the repair did not find. A record that cannot be taken now
    /// arrives again with a later anti-entropy exchange.
    pub(in crate::brain) fn adopt_lost_records(&mut self, records: &[Arc<Stored>]) {
        let me = self.cx.me();
        for one in records {
            let record = &one.record;
            let is_lost = record.owner == me
                && record.seq <= self.repaired.skipped_through
                && self.state.ledger().owner(&me).is_some_and(|own| own.wants(one, false))
                && !self.cx.writer().is_writing(&record.key);
            if !is_lost || !self.preserves_admissions(record) {
                continue;
            }
            match record.key.kind {
                // These describe the machine's present state, so a new version replaces the lost one.
                Kind::CLAIM => ClaimId::from_hex(&record.key.id).into_iter().for_each(|id| self.restate_claim(id)),
                Kind::BUNDLE => self.restate_bundle(&record.key.id),
                Kind::MACHINE => self.own_machine().into_iter().for_each(|machine| self.write_machine(machine)),
                _ => {
                    let one_record = std::slice::from_ref(one);
                    let purged = self.state.insert_own(one_record);
                    self.drop_collected(&purged);
                    self.cx.store(StoreOp::Put(one.clone()));
                    self.gossip.track_tombstones(&self.cx, one_record);
                    self.state.begin_sync();
                    self.read(me, &record.key, Value::Stored(one), None);
                    self.state.end_sync();
                }
            }
        }
    }
}
