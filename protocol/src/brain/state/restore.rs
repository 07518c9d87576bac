//! Loads the stored records at startup, and orders them by their dependencies.

use std::sync::Arc;

use super::State;
use super::apply::app_of_change;
use super::machines::preserves_admissions;
use crate::base::codec::decode;
use crate::base::order::OrderBy;
use crate::brain::Restored;
use crate::brain::context::Context;
use crate::ledger::index::Admission;
use crate::ledger::record::{Kind, Stored};
use crate::ledger::store_op::StoreOp;

impl State {
    /// Loads the stored records and applies the admissions. Returns the members' other records, ready to be applied.
    pub(in crate::brain) fn load(&mut self, cx: &mut Context, mut restored: Restored) -> Vec<Arc<Stored>> {
        // An earlier version may have stored records that are no longer accepted.
        restored.records.retain(|one| preserves_admissions(cx, &one.record));
        for (owner, complete, floor) in restored.owners {
            self.ledger.restore_owner(owner, complete, floor);
        }
        for stored in restored.records {
            let forgotten = self.ledger.restore(stored);
            cx.store_all(forgotten.iter().map(|one| one.deletion()));
        }
        let records = self.ledger.owners().flat_map(|owner| owner.records());
        let admissions = records.filter(|one| one.record.key.kind == Kind::ADMISSION).cloned();
        let mut waiting: Vec<Arc<Stored>> = admissions.chain(cx.take_chain()).collect();
        loop {
            let before = waiting.len();
            waiting.retain(|one| !self.admit_restored(cx, one));
            if waiting.len() == before || waiting.is_empty() {
                break;
            }
        }
        let admitted = self.ledger.owners().filter(|owner| owner.admitted);
        in_order_of_dependency(admitted.flat_map(|owner| owner.records()).cloned().collect())
    }

    /// Applies an admission from the store or from the `hello` handshake. Returns `true` if it is valid now.
    fn admit_restored(&mut self, cx: &mut Context, one: &Arc<Stored>) -> bool {
        let Some(value) = one.record.value.as_deref() else { return false };
        let Ok(admission) = decode::<Admission>(value) else { return false };
        if !self.counts(cx, one.record.owner, &admission) {
            return false;
        }
        if self.ledger.get(&one.record.owner, &one.record.key).is_none() {
            self.ledger.take_alone(one);
            cx.store(StoreOp::Put(one.clone()));
        }
        self.ledger.admit(admission.peer);
        self.index.admission(one.record.owner, admission);
        true
    }
}

/// Drops the admissions from stored records, and sorts the rest into the order in which they must be applied.
pub(in crate::brain) fn in_order_of_dependency(mut records: Vec<Arc<Stored>>) -> Vec<Arc<Stored>> {
    records.retain(|one| one.record.key.kind != Kind::ADMISSION);
    // Apply machines before suspicions about them, and changes before claims. Group changes by app, oldest first,
    // because a change waits for the changes that it depends on.
    records.order_by_cached_key(|one| {
        let (kind, value) = (one.record.key.kind, one.record.value.as_deref());
        let change = value.filter(|_| kind == Kind::CHANGE).map(|value| (app_of_change(value), one.record.stamp));
        (kind != Kind::MACHINE, kind != Kind::CHANGE, change)
    });
    records
}
