//! No peer accepts more data from an owner than the owner's budget: one burst, and then a fixed rate.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::ledger::budget::{BURST_BYTES, RATE_BYTES};
use rialto_protocol::ledger::store_op::StoreOp;

/// Tracks the data that peers accept from owners that flood.
#[derive(Debug, Default)]
pub struct Budget {
    /// The start of each owner's flood, in simulated ms.
    floods: BTreeMap<PeerId, u64>,
    /// The bytes accepted since then, by owner, machine and daemon run. Each run starts with a fresh budget.
    taken: BTreeMap<(PeerId, usize, u64), u64>,
}

impl Budget {
    /// Starts tracking an owner that may exceed its budget.
    pub fn floods(&mut self, now_ms: u64, owner: PeerId) {
        self.floods.insert(owner, now_ms);
    }

    /// Checks the records of other owners that a machine stores during one daemon run.
    pub fn heard(&mut self, now_ms: u64, machine: usize, life: u64, ops: &[StoreOp]) -> Result<(), String> {
        for op in ops {
            let StoreOp::Put(stored) = op else { continue };
            let owner = stored.record.owner;
            let Some(since_ms) = self.floods.get(&owner) else { continue };
            let taken = self.taken.entry((owner, machine, life)).or_default();
            *taken += stored.record.size() as u64;
            let seconds = (now_ms - since_ms) / 1000 + 1;
            if *taken > BURST_BYTES + seconds * RATE_BYTES {
                return Err(format!("m{machine} accepted {taken} bytes from {owner} in {seconds} s"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Signature};

    use super::*;

    #[test]
    fn exceeding_the_burst_and_the_rate_is_detected() {
        let owner = PeerId([1; 32]);
        let key = RecordKey { kind: Kind::EVENT, id: "1".into() };
        let value = Some(vec![0; RATE_BYTES as usize]);
        let record = Record { owner, key, seq: 1, stamp: 0, schema: SCHEMA, value };
        let draft = Draft { owner, prev: 0, records: vec![Arc::new(record)] };
        let put = StoreOp::Put(draft.seal(Signature([0; 64])).1.remove(0));
        let burst = (BURST_BYTES / RATE_BYTES) as usize;
        let mut budget = Budget::default();
        budget.heard(0, 0, 1, &vec![put.clone(); 2 * burst]).expect("only flooding owners are tracked");
        budget.floods(5_000, owner);
        for (now_ms, life, records, is_fine) in
            [(5_000, 1, burst, true), (6_000, 1, 1, true), (6_000, 1, 1, false), (6_000, 2, burst, true)]
        {
            let result = budget.heard(now_ms, 0, life, &vec![put.clone(); records]);
            assert_eq!(result.is_ok(), is_fine, "{now_ms} ms, run {life}, {records} records: {result:?}");
        }
    }
}
