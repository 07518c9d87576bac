//! A simulated disk, with durable state and a queue of pending transactions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use rialto_protocol::Restored;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::index::DecodedValue;
use rialto_protocol::ledger::purge::PurgeMarker;
use rialto_protocol::ledger::record::{Record, RecordKey, Signature, Stored};
use rialto_protocol::ledger::store_op::StoreOp;

/// The event that the brain receives when a transaction is durable.
#[derive(Clone, Debug)]
pub enum Completion {
    Nothing,
    Committed { commit: u64, signatures: Vec<Signature> },
    Stored { token: u64 },
}

/// Operations that become durable together.
#[derive(Clone, Debug)]
pub struct Transaction {
    pub number: u64,
    pub ops: Vec<StoreOp>,
    pub then: Completion,
}

/// A machine's disk. Transactions are written in order, so all those before a durable one are also durable.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    pub records: BTreeMap<(PeerId, RecordKey), Arc<Stored>>,
    pub owners: BTreeMap<PeerId, (u64, u64)>,
    pub local: BTreeMap<String, Vec<u8>>,
    pending: VecDeque<Transaction>,
    written: u64,
}

impl Disk {
    /// Queues a transaction. Returns its number, for [`Disk::flush`].
    pub fn write(&mut self, ops: Vec<StoreOp>, then: Completion) -> u64 {
        self.written += 1;
        self.pending.push_back(Transaction { number: self.written, ops, then });
        self.written
    }

    /// Makes all transactions up to `number` durable and returns them.
    pub fn flush(&mut self, number: u64) -> Vec<Transaction> {
        let mut done = Vec::new();
        while self.pending.front().is_some_and(|first| first.number <= number) {
            let transaction = self.pending.pop_front().expect("the queue is not empty");
            self.apply(&transaction);
            done.push(transaction);
        }
        done
    }

    /// Simulates a process crash in which only the first `kept` pending transactions reach the disk. Returns those:
    /// they are durable, although they were never acknowledged.
    pub fn crash(&mut self, kept: usize) -> Vec<Transaction> {
        let last = self.pending.range(..kept.min(self.pending.len())).next_back().map_or(0, |last| last.number);
        let done = self.flush(last);
        self.pending.clear();
        done
    }

    /// Returns the disk after a crash that lost all pending transactions.
    pub fn crashed(mut self) -> Self {
        self.pending.clear();
        self
    }

    /// Whether this transaction is still pending.
    pub fn is_pending(&self, number: u64) -> bool {
        self.pending.front().is_some_and(|first| first.number <= number)
    }

    /// The number of pending transactions.
    pub fn pending(&self) -> usize {
        self.pending.len()
    }

    /// Returns the state that a peer reads at startup.
    pub fn restore(&self) -> Restored {
        Restored {
            records: self.records.values().cloned().collect(),
            owners: self.owners.iter().map(|(owner, (complete, floor))| (*owner, *complete, *floor)).collect(),
            local: self.local.iter().map(|(key, value)| (key.clone(), value.clone())).collect(),
        }
    }

    /// Whether the disk holds this change.
    pub fn holds(&self, change: &Stored) -> bool {
        let Record { owner, key, .. } = &*change.record;
        self.records.contains_key(&(*owner, key.clone()))
    }

    /// Whether the disk holds this change, or its owner's record that it was garbage-collected.
    pub fn knows(&self, change: &Stored) -> bool {
        let Record { owner, seq, .. } = &*change.record;
        let marker = || self.records.get(&(*owner, PurgeMarker::key(*seq)));
        self.holds(change)
            || marker().is_some_and(
                |stored| matches!(stored.reading(), DecodedValue::Forgotten(purge) if purge.covers(&change.record)),
            )
    }

    fn apply(&mut self, transaction: &Transaction) {
        for op in &transaction.ops {
            match op {
                StoreOp::Put(stored) => {
                    if matches!(transaction.then, Completion::Committed { .. }) {
                        // A peer's own records are complete up to its last write.
                        self.owners.entry(stored.record.owner).or_default().0 = stored.record.seq;
                    }
                    let key = (stored.record.owner, stored.record.key.clone());
                    self.records.insert(key, Arc::clone(stored));
                }
                StoreOp::Delete { owner, key } => {
                    self.records.remove(&(*owner, key.clone()));
                }
                StoreOp::Owner { owner, complete, floor } => {
                    self.owners.insert(*owner, (*complete, *floor));
                }
                StoreOp::Local(local) => match &local.value {
                    Some(value) => drop(self.local.insert(local.key.clone(), value.clone())),
                    None => drop(self.local.remove(&local.key)),
                },
            }
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use Completion as Then;

#[cfg(test)]
mod tests {
    use rialto_protocol::ledger::store_op::Local;

    use super::*;

    fn put(key: &str) -> Vec<StoreOp> {
        vec![StoreOp::Local(Local { key: key.into(), value: Some(vec![1]) })]
    }

    #[test]
    fn a_flush_includes_earlier_transactions_and_a_crash_loses_later_ones() {
        let mut disk = Disk::default();
        disk.write(put("a"), Completion::Nothing);
        let second = disk.write(put("b"), Completion::Stored { token: 1 });
        disk.write(put("c"), Completion::Nothing);
        disk.write(put("d"), Completion::Nothing);
        assert_eq!(disk.flush(second).len(), 2);
        assert_eq!(disk.crash(1).len(), 1);
        assert_eq!(disk.local.keys().collect::<Vec<_>>(), ["a", "b", "c"]);
        assert_eq!(disk.pending(), 0);
    }
}
