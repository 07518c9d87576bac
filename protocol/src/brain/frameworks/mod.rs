//! Frameworks: forwards their calls, and leads those that are assigned to this peer.
//!
//! A leader appends to the framework's journal, and acts on an entry only after a second peer has confirmed it. A
//! successor therefore knows every task that a client was promised and every award that a machine may have received.
//!
//! - `calls`: forwards this peer's calls to their leaders, and answers the calls that arrive.
//! - `leadership`: begins and ends terms, merges other streams and deletes obsolete ones.
//! - `log`: writes a leader's operations as records, and has them confirmed.
//! - `receipts`: keeps a merge from dropping what this peer has confirmed or shown.
//! - `tasks`: follows the claims of the tasks, and stops those that must not run.
//! - `expiry`: closes a framework that has been silent for its failover timeout.
//!
//! `steward/frameworks` places the tasks, and `agent/bundles` stores their claims.

mod calls;
mod expiry;
mod leadership;
mod log;
mod receipts;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::brain::Brain;
use crate::framework::Table;
use crate::model::Claim;
use crate::wire::Message;
use crate::wire::framework::{Body, FrameworkMessage};

/// Interval at which all frameworks are reviewed, in ms.
const REVIEW_MS: u64 = 1_000;
/// A framework counts as present for this long after a contact, in ms. It is shorter than the detection of a failure,
/// so a framework that is present when a machine is lost is on this side of any partition.
const PRESENT_MS: u64 = 3_000;

/// This peer's part in all frameworks.
#[derive(Debug, Default)]
pub(super) struct Frameworks {
    calls: calls::Calls,
    leaders: BTreeMap<AppId, Leader>,
    /// The frameworks that this peer is about to lead, each with the monotonic end of its settling period in ms.
    candidates: BTreeMap<AppId, u64>,
    /// The monotonic time of the last contact with each framework, in ms.
    contacts: BTreeMap<AppId, u64>,
    /// The frameworks whose journal has changed since the last tick.
    changed: BTreeSet<AppId>,
    /// The monotonic time of the next review, in ms. `None` while there is no framework.
    review_ms: Option<u64>,
    /// The monotonic time until which this peer's ledger may be out of date after a restart, in ms.
    stale_until_ms: u64,
    /// Whether the first tick is over.
    has_ticked: bool,
    budget: log::Budget,
}

/// The state of a framework that this peer leads.
#[derive(Debug)]
struct Leader {
    log: log::Log,
    tasks: tasks::Tracker,
    expiry: expiry::Expiry,
}

impl Frameworks {
    /// `is_restart` is true if other peers may have written while this one was down.
    pub(super) fn new(now_ms: u64, is_restart: bool) -> Self {
        Self { stale_until_ms: if is_restart { now_ms + super::steward::SETTLE_MS } else { 0 }, ..Self::default() }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        let logs = self.leaders.values().filter_map(|leader| leader.log.deadline());
        logs.chain(self.candidates.values().copied()).chain(self.review_ms).chain(self.calls.deadline()).min()
    }

    pub(super) fn journal_changed(&mut self, app: AppId) {
        self.changed.insert(app);
    }

    /// Queues a claim for its framework's leader, if that is this peer.
    pub(super) fn claim_changed(&mut self, owner: PeerId, claim: &Arc<Claim>) {
        if let Some(leader) = self.leaders.get_mut(&claim.task.app) {
            leader.tasks.push(owner, claim.clone());
        }
    }

    fn is_present(&self, now_ms: u64, app: &AppId) -> bool {
        self.contacts.get(app).is_some_and(|contact_ms| now_ms < contact_ms + PRESENT_MS)
    }
}

impl Brain {
    /// The table of a framework, as this peer knows it.
    pub fn framework_table(&self, app: &AppId) -> Option<&Table> {
        self.state.table(app)
    }

    pub(super) fn frameworks_tick(&mut self) {
        let now = self.cx.now().ms;
        let mut due = std::mem::take(&mut self.frameworks.changed);
        let has_changes = !due.is_empty();
        let is_review = self.frameworks.review_ms.take_if(|review_ms| *review_ms <= now).is_some();
        if is_review {
            due.extend(self.state.journals().keys().chain(self.frameworks.leaders.keys()).cloned());
            self.frameworks.contacts.retain(|app, _| self.state.table(app).is_some_and(Table::is_open));
        }
        due.extend(self.frameworks.candidates.iter().filter(|(_, ms)| **ms <= now).map(|(app, _)| app.clone()));
        // The daemon's previous run may have confirmed or shown all that the restored heads hold.
        let is_first = !std::mem::replace(&mut self.frameworks.has_ticked, true);
        for app in &due {
            if is_first || self.frameworks.is_present(now, app) {
                self.vouch_for_head(app);
            }
            self.review_receipts(app);
            self.review_leadership(app);
            if is_review {
                self.delete_obsolete_streams(app);
            }
        }
        let has_work = |leader: &Leader| is_review || leader.tasks.has_work() || leader.log.is_due(now);
        let busy = self.frameworks.leaders.iter().filter(|(_, leader)| has_work(leader));
        for app in busy.map(|(app, _)| app.clone()).collect::<Vec<_>>() {
            self.follow_tasks(&app, is_review);
            self.retry_confirmation(&app);
            if is_review {
                self.review_expiry(&app);
            }
        }
        self.calls_tick(has_changes);
        if self.frameworks.review_ms.is_none() && !self.state.journals().is_empty() {
            self.frameworks.review_ms = Some(now + REVIEW_MS);
        }
    }

    pub(super) fn handle_framework_message(&mut self, from: PeerId, FrameworkMessage { app, body }: FrameworkMessage) {
        if !app.is_framework() {
            return self.cx.report(Some(from), crate::effect::BadInput::Malformed);
        }
        match body {
            Body::Call { id, by, call } => self.handle_call(from, &app, id, &by, &call),
            Body::Result { id, outcome, position } => self.handle_result(id, outcome, position),
            Body::Touch => self.note_contact(&app),
            Body::Poll { id } => self.answer_poll(from, &app, id),
            Body::Polled { id, silent_ms } => self.handle_polled(from, &app, id, silent_ms),
            Body::Stop(claims) => self.stop_framework_claims(from, &app, &claims),
            Body::Go { members, addresses } => self.start_framework_gang(from, &app, &members, &addresses),
        }
    }

    fn send_about(&mut self, to: PeerId, app: &AppId, body: Body) {
        self.cx.send(to, Message::Framework(Box::new(FrameworkMessage { app: app.clone(), body })));
    }

    fn note_contact(&mut self, app: &AppId) {
        if self.state.journals().contains_key(app) {
            self.frameworks.contacts.insert(app.clone(), self.cx.now().ms);
            self.vouch_for_head(app);
        }
    }

    /// Whether this peer sees more than half of the machines.
    fn sees_majority(&self) -> bool {
        self.cluster.members().live_count() * 2 > self.cluster.members().known_count()
    }

    /// Whether this peer may act for a framework. A minority does so only for a framework that is on its side, or it
    /// would repeat the majority's work.
    pub(super) fn may_act_for(&self, app: &AppId) -> bool {
        self.sees_majority() || self.frameworks.is_present(self.cx.now().ms, app)
    }
}
