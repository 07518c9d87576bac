//! Loads the stored records at startup, and applies them in an order that respects their dependencies.

use std::sync::Arc;

use super::{Value, app_of_change};
use crate::base::codec::decode;
use crate::brain::{Brain, Restored};
use crate::ledger::index::Admission;
use crate::ledger::record::{Kind, Stored};
use crate::ledger::store_op::StoreOp;

impl Brain {
    /// Restores the stored state: loads all records, applies the admissions, and then applies the rest.
    pub(in crate::brain) fn restore(&mut self, mut restored: Restored) {
        // An earlier version may have stored records that are no longer accepted.
        restored.records.retain(|one| self.preserves_admissions(&one.record));
        for (owner, complete, floor) in restored.owners {
            self.state.ledger.restore_owner(owner, complete, floor);
        }
        for stored in restored.records {
            let forgotten = self.state.ledger.restore(stored);
            self.cx.store_all(forgotten.iter().map(|one| one.deletion()));
        }
        let admissions: Vec<Arc<Stored>> = self
            .state
            .ledger
            .owners()
            .flat_map(|owner| owner.records())
            .filter(|one| one.record.key.kind == Kind::ADMISSION)
            .cloned()
            .collect();
        let chain = self.cx.take_chain();
        let mut waiting: Vec<Arc<Stored>> = admissions.into_iter().chain(chain).collect();
        loop {
            let before = waiting.len();
            waiting.retain(|one| !self.admit_restored(one));
            if waiting.len() == before || waiting.is_empty() {
                break;
            }
        }
        let admitted = self.state.ledger.owners().filter(|owner| owner.admitted);
        let records = admitted.flat_map(|owner| owner.records()).cloned().collect();
        self.read_held(records);
        self.state.close_documents();
    }

    /// Applies records that the ledger already holds, except admissions.
    pub(super) fn read_held(&mut self, mut records: Vec<Arc<Stored>>) {
        records.retain(|one| one.record.key.kind != Kind::ADMISSION);
        // Apply machines before suspicions about them, and changes before claims. Group changes by app, oldest first,
        // because a change waits for the changes that it depends on.
        records.sort_by_cached_key(|one| {
            let (kind, value) = (one.record.key.kind, one.record.value.as_deref());
            let change = value.filter(|_| kind == Kind::CHANGE).map(|value| (app_of_change(value), one.record.stamp));
            (kind != Kind::MACHINE, kind != Kind::CHANGE, change)
        });
        self.gossip.track_tombstones(&self.cx, &records);
        for one in records {
            self.read(one.record.owner, &one.record.key, Value::Stored(&one), None);
        }
    }

    /// Applies an admission from the store or from the `hello` handshake. Returns `true` if it is valid now.
    fn admit_restored(&mut self, one: &Arc<Stored>) -> bool {
        let Some(value) = one.record.value.as_deref() else { return false };
        let Ok(admission) = decode::<Admission>(value) else { return false };
        if !self.counts(one.record.owner, &admission) {
            return false;
        }
        if self.state.ledger.get(&one.record.owner, &one.record.key).is_none() {
            self.state.ledger.take_alone(one);
            self.cx.store(StoreOp::Put(one.clone()));
        }
        self.state.ledger.admit(admission.peer);
        self.state.index.admission(one.record.owner, admission);
        true
    }
}
