//! Applies and writes records, and announces what they changed.

use std::sync::Arc;

use super::Env;
use super::changes::{Change, Signal};
use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::state::{Applied, Value, in_order_of_dependency};
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::model::{Claim, Machine};
use crate::wire::PROTOCOL_MIN;

impl Env {
    /// Applies one record of an admitted owner. `from` is the peer that sent it.
    pub(in crate::brain) fn apply(&mut self, owner: PeerId, key: &RecordKey, value: Value<'_>, from: Option<PeerId>) {
        let Some(applied) = self.state.apply(&mut self.cx, owner, key, value) else { return };
        if self.peers.is_news_of_life(&applied) {
            self.signal(Signal::Liveness { owner, key: key.clone(), from });
        }
        let is_pushed = from.is_some() && !self.state.is_syncing();
        if is_pushed {
            self.count_pushed(&applied);
        }
        match applied {
            Applied::Admission { peer, is_new: true } => {
                self.announce_change(applied);
                self.apply_admitted(peer, from);
            }
            Applied::Departure { peer, ref discarded, .. } => {
                let discarded = discarded.clone();
                self.announce_change(applied);
                discarded.iter().for_each(|key| self.apply(peer, key, Value::Gone, None));
                if peer == self.cx.me() {
                    self.signal(Signal::Removed);
                }
            }
            _ => self.announce_change(applied),
        }
    }

    /// Applies the records of a new member that the disk holds from before its admission was known.
    fn apply_admitted(&mut self, peer: PeerId, from: Option<PeerId>) {
        let held: Vec<Arc<Stored>> =
            self.state.ledger().owner(&peer).into_iter().flat_map(|owner| owner.records()).cloned().collect();
        for one in held.iter().filter(|one| one.record.key.kind == Kind::ADMISSION) {
            self.apply(peer, &one.record.key, Value::Stored(one), from);
        }
        let held = in_order_of_dependency(held);
        self.signal(Signal::Restored(held.clone()));
        held.iter().for_each(|one| self.apply(peer, &one.record.key, Value::Stored(one), None));
        // Records of the joining peer may have been rejected a moment ago.
        from.into_iter().for_each(|from| self.signal(Signal::SyncWanted(from)));
    }

    /// Applies one of this peer's claims, or its deletion. The caller writes the record.
    pub(in crate::brain) fn apply_own_claim(&mut self, id: ClaimId, claim: Option<Arc<Claim>>) {
        self.apply_claim(self.cx.me(), id, claim);
    }

    /// Applies a claim, or its deletion, without a record.
    pub(in crate::brain) fn apply_claim(&mut self, owner: PeerId, id: ClaimId, claim: Option<Arc<Claim>>) {
        let change = self.state.apply_claim(&self.cx, owner, id, claim, None);
        self.announce_change(Applied::Claim(change));
    }

    /// Updates what is derived from a framework's table, after this peer has changed the table.
    pub(in crate::brain) fn table_changed(&mut self, app: &AppId) {
        if self.state.derive_document(app) {
            self.dirty.mark_spec(app.clone());
        }
        self.dirty.mark_app(app.clone());
    }

    /// Writes one of this peer's records and applies it immediately, before it is durable.
    pub(in crate::brain) fn write_and_apply(
        &mut self,
        kind: Kind,
        id: &str,
        mut value: Option<Vec<u8>>,
        urgency: Urgency,
    ) {
        if kind == Kind::MACHINE && self.cx.has(InjectedBug::EarlierVersion) {
            let own = value.and_then(|value| decode::<Machine>(&value).ok());
            value = own.map(|own| encode(&Machine { protocol: PROTOCOL_MIN, ..own }));
        }
        self.apply(self.cx.me(), &RecordKey { kind, id: id.into() }, Value::own(&value), None);
        self.cx.write(kind, id, value, urgency);
    }

    /// Like [`Env::write_and_apply`], for a record that only the calling component follows. Returns the change instead
    /// of queuing it, so that the caller can observe it within the current step.
    pub(in crate::brain) fn write_for_caller(
        &mut self,
        kind: Kind,
        id: &str,
        value: Option<Vec<u8>>,
        urgency: Urgency,
    ) -> Option<Applied> {
        let (me, key) = (self.cx.me(), RecordKey { kind, id: id.into() });
        let applied = self.state.apply(&mut self.cx, me, &key, Value::own(&value));
        self.cx.write(kind, id, value, urgency);
        applied.inspect(|applied| self.follow_change(applied))
    }

    /// Lets the shared parts follow a change now, and queues it for the components.
    pub(in crate::brain) fn announce_change(&mut self, applied: Applied) {
        self.follow_change(&applied);
        self.changes.push_back(Change::Applied(applied));
    }

    fn follow_change(&mut self, applied: &Applied) {
        self.dirty.observe(&self.state, applied);
        self.peers.observe(&self.cx, &self.state, applied);
        self.accounts.iter_mut().for_each(|accounts| accounts.observe(&self.cx, &self.state, applied));
        self.follow_vacancies(applied);
        self.user_turns.observe(self.cx.now().ms, applied);
        if matches!(applied, Applied::Machine { .. }) {
            self.assignment.members_changed();
        }
    }
}
