//! Apps that were removed are forgotten in the end, or the ledger would grow with everything that ever ran.
//!
//! Nobody decides that for others, and nobody has to agree: each peer forgets its own changes of such an app, and says so in
//! a record, which all hold (see [`PurgeMarker`]). Whoever was away, for however long, hears of it when it is back; so
//! nothing that is forgotten returns.
//!
//! The change that removed an app is not forgotten with the others: as long as one of them can be read somewhere, it says
//! that the app is gone. Of an app that was deployed it stays for ever, a few hundred bytes, for the next app of that name
//! has the next generation. Single runs have generations that never come again, and are forgotten whole.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::brain::steward::Agenda;
use crate::ledger::index::Slots;
use crate::ledger::purge::PurgeMarker;
use crate::ledger::record::{Kind, Stored};
use crate::ledger::{ChangeValue, Document};
use crate::wire::{PROTOCOL_FORGETS, StopReason};

/// How long what is left of a removed app is kept, ms.
pub const FORGET_AFTER_MS: u64 = 30 * 86_400_000;
/// The same of a single run.
const RUN_MS: u64 = 600_000;
/// Whoever has been down for so long is not waited for, ms.
const LONG_DOWN_MS: u64 = 86_400_000;
/// What is forgotten within this time is said at once, ms.
const GATHER_MS: u64 = 60_000;

/// What this peer is about to forget.
#[derive(Debug, Default)]
pub(super) struct Forgetting {
    /// Removed apps of which something is this peer's.
    agenda: Agenda,
    /// Nothing is forgotten before this: monotonic, ms.
    again_ms: u64,
    /// Single runs of which nothing but their removal is left, and since when: monotonic, ms.
    bare: BTreeMap<AppId, u64>,
    /// Own changes that are forgotten as soon as that is durable.
    going: BTreeSet<u64>,
    /// Who has shown since this peer started that it knows of nothing that this peer wrote and does not know.
    witnesses: BTreeSet<PeerId>,
}

impl Forgetting {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.agenda.next().map(|ms| ms.max(self.again_ms))
    }
}

impl Brain {
    pub(in crate::brain) fn forgetting_turn(&mut self) {
        let gone: Vec<AppId> = self.dirty.touched().iter().filter(|app| self.state.is_gone(app)).cloned().collect();
        for app in gone {
            let at_ms = self.forget_at(&app);
            at_ms.into_iter().for_each(|ms| self.retention.gc.agenda.look_by(&app, ms));
        }
        let now = self.cx.now().ms;
        if self.retention.gc.deadline().is_none_or(|ms| now < ms) {
            return;
        }
        self.retention.gc.again_ms = now + GATHER_MS.min(self.cx.config().forget_after_ms / 4);
        // Whoever does not know the word for it would keep everything, and bring it back again and again.
        let is_old =
            |peer: &PeerId| self.state.index().machines.get(peer).is_some_and(|one| one.protocol < PROTOCOL_FORGETS);
        if self.cluster.members().live().any(|peer| is_old(&peer)) || !self.knows_itself() {
            return;
        }
        let due = self.retention.gc.agenda.take_due(now);
        let forgotten: BTreeSet<u64> = due.iter().flat_map(|app| self.forget(app)).collect();
        self.retention.gc.going.extend(&forgotten);
        let words = self
            .state
            .ledger()
            .owner(&self.cx.me())
            .map(|own| PurgeMarker::words(own, &forgotten, &self.retention.gc.going));
        for (key, word) in words.into_iter().flatten() {
            self.cx.write(key.kind, &key.id, Some(encode(&word)), Urgency::Ordinary);
        }
    }

    /// Another peer knows of nothing that this one wrote and does not know.
    pub(in crate::brain) fn witnessed(&mut self, by: PeerId) {
        if !self.knows_itself() {
            self.retention.gc.witnesses.insert(by);
        }
    }

    /// Whether half of the others have borne witness that this disk is no old copy. What is forgotten is said by numbers: an
    /// old copy gives some of them again, and would have all forget what they stood for, changes of apps that live. One
    /// witness is not enough, for it may have been away itself. Those that have been down for long bear none.
    fn knows_itself(&self) -> bool {
        self.retention.gc.witnesses.len() * 2 + 1
            >= self.cluster.members().expected_count(self.cx.now().ms, LONG_DOWN_MS)
    }

    /// How long what is left of an app that is gone is kept, ms.
    fn kept_ms(&self, app: &AppId) -> u64 {
        let all_ms = self.cx.config().forget_after_ms;
        if app.is_drawn() { RUN_MS.min(all_ms) } else { all_ms }
    }

    /// When this peer is to forget what it wrote of an app that is gone: monotonic, ms; `None`: that is nothing. By the
    /// clocks of those who changed it last, for whoever starts anew is not to count anew; nothing hangs on it but how
    /// long people may look at it.
    fn forget_at(&self, app: &AppId) -> Option<u64> {
        let changes = || self.state.index().changes_of(app);
        if !self.cared_for(app) && !changes().any(|(owner, _)| *owner == self.cx.me()) {
            return None;
        }
        let stamps = changes().filter_map(|(owner, key)| Some(self.state.ledger().get(owner, key)?.record.stamp));
        let age_ms = stamps.max().map_or(0, |last| self.civil_now().wall.saturating_sub(last));
        Some(self.cx.now().ms + self.kept_ms(app).saturating_sub(age_ms))
    }

    /// Whether this peer wrote down how it fares with an app.
    fn cared_for(&self, app: &AppId) -> bool {
        self.state.index().stewardships.get(app).is_some_and(|all| all.contains_key(&self.cx.me()))
    }

    /// How this peer fared with an app is no use to anybody any more.
    pub(in crate::brain) fn forget_care(&mut self, app: &AppId) {
        if self.cared_for(app) {
            self.read_own(Kind::STEWARDSHIP, &app.to_string(), None);
            self.cx.write(Kind::STEWARDSHIP, &app.to_string(), None, Urgency::Ordinary);
        }
    }

    /// What of an app that is gone this peer forgets now: the numbers of its changes.
    fn forget(&mut self, app: &AppId) -> Vec<u64> {
        if !self.state.is_gone(app) {
            return Vec::new();
        }
        self.forget_care(app);
        let is_end =
            |stored: &Arc<Stored>| change_of(stored).is_some_and(|change| Document::is_deletion(&change.bytes));
        let held = self.state.index().changes_of(app).filter_map(|(owner, key)| self.state.ledger().get(owner, key));
        let (ends, rest): (Vec<_>, Vec<_>) = held.cloned().partition(is_end);
        if ends.is_empty() && !app.is_drawn() {
            // Removed by an earlier version, whose word for it is not known: it stays, or its name would begin anew.
            return Vec::new();
        }
        let is_bare = rest.is_empty() && !self.state.may_run(app);
        let own = |some: Vec<Arc<Stored>>| -> Vec<u64> {
            some.iter().filter(|one| one.record.owner == self.cx.me()).map(|one| one.record.seq).collect()
        };
        let (ends, rest) = (own(ends), own(rest));
        if self.cx.has(InjectedBug::ForgetRemovals) {
            return [ends, rest].concat();
        }
        if !app.is_drawn() || ends.is_empty() {
            return rest;
        }
        // Others hear of what is forgotten in any order: the end goes when the rest has been gone for a while.
        let (now, kept_ms) = (self.cx.now().ms, self.kept_ms(app));
        let since = self.retention.gc.bare.remove(app).filter(|_| is_bare).unwrap_or(now);
        if is_bare && since + kept_ms <= now {
            return ends;
        }
        if is_bare {
            self.retention.gc.bare.insert(app.clone(), since);
        }
        self.retention.gc.agenda.look_by(app, since + kept_ms);
        rest
    }

    /// Changes are held no more: their owner has forgotten them.
    pub(in crate::brain) fn changes_forgotten(&mut self, changes: &[Arc<Stored>]) {
        let mut apps = BTreeSet::new();
        for one in changes {
            let record = &one.record;
            if record.owner == self.cx.me() {
                self.retention.gc.going.remove(&record.seq);
            }
            self.cx.store(one.deletion());
            if let Some(change) = change_of(one) {
                self.state.remove_change(&change.app, record.owner, &record.key);
                apps.insert(change.app);
            }
        }
        apps.into_iter().for_each(|app| self.document_forgotten(app));
    }

    /// Some of a document is forgotten, and so it was deleted, whether this peer had heard of that or not.
    fn document_forgotten(&mut self, app: AppId) {
        if self.state.index().changes_of(&app).next().is_some() {
            self.state.truncate_document(&app);
            if self.forget_at(&app).is_some() {
                // Whoever was away may have changed it meanwhile: that is forgotten with the rest.
                self.retention.gc.agenda.look_by(&app, self.cx.now().ms);
            }
        } else {
            self.state.remove_document(&app);
            self.forget_care(&app);
            // Nobody stewards what nobody knows: what a machine that was away still has of it ends here.
            let own =
                self.state.index().claims.get(&app).into_iter().flat_map(|held| held.values().flat_map(Slots::values));
            let own: Vec<ClaimId> =
                own.flatten().filter(|entry| entry.owner == self.cx.me()).map(|entry| entry.claim.id).collect();
            own.into_iter().for_each(|claim| self.stop_asked(claim, StopReason::Unwanted));
        }
        self.dirty.mark_app(app);
    }
}

fn change_of(stored: &Arc<Stored>) -> Option<ChangeValue> {
    decode(stored.record.value.as_deref()?).ok()
}
