//! Frameworks: forwards their calls, and leads those that are assigned to this peer.
//!
//! A leader appends to the framework's journal, and acts on an entry only after a second peer has confirmed it. A
//! successor therefore knows every task that a client was promised and every award that a machine may have received.
//!
//! - `calls`: forwards this peer's calls to their leaders, and answers the calls that arrive.
//! - `leadership`: begins and ends terms, merges other streams and deletes obsolete ones.
//! - `tasks`: follows the claims of the tasks, and stops those that must not run.
//! - `expiry`: closes a framework that has been silent for its failover timeout.
//!
//! `journals` writes the journal, `steward/frameworks` places the tasks, and `agent/bundles` stores their claims.
//!
//! # Invariants
//!
//! - A leader responds, shows an event, awards or stops a task only after a second peer has confirmed its journal.
//!   Other code sees a framework as an app whose document is derived from its table.

mod calls;
mod expiry;
mod leadership;
mod tasks;

use std::collections::{BTreeMap, BTreeSet};

use self::expiry::answer_poll;
use crate::base::ids::{AppId, PeerId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::brain::gossip::Gossip;
use crate::brain::journals::{self, Journals};
use crate::brain::state::{Applied, ClaimChange, SETTLE_MS};
use crate::brain::steward::Steward;
use crate::wire::framework::{Body, FrameworkMessage};
pub(crate) use calls::newest_epoch;

/// Interval at which all frameworks are reviewed, in ms.
const REVIEW_MS: u64 = 1_000;

/// This peer's part in all frameworks.
#[derive(Debug, Default)]
pub(super) struct Frameworks {
    calls: calls::Calls,
    leaders: BTreeMap<AppId, Leader>,
    /// The frameworks that this peer is about to lead, each with the monotonic end of its settling period in ms.
    candidates: BTreeMap<AppId, u64>,
    /// The frameworks whose journal has changed since the last tick.
    changed: BTreeSet<AppId>,
    /// The monotonic time of the next review, in ms. `None` while there is no framework.
    review_ms: Option<u64>,
    /// The monotonic time until which this peer's ledger may be out of date after a restart, in ms.
    stale_until_ms: u64,
    /// Whether the first tick is over.
    has_ticked: bool,
}

/// The state of a framework that this peer leads.
#[derive(Debug)]
struct Leader {
    tasks: tasks::Tracker,
    expiry: expiry::Expiry,
    fruitless: calls::FruitlessCalls,
}

impl Frameworks {
    /// `is_restart` is true if other peers may have written while this one was down.
    pub(super) fn new(now_ms: u64, is_restart: bool) -> Self {
        Self { stale_until_ms: if is_restart { now_ms + SETTLE_MS } else { 0 }, ..Self::default() }
    }

    pub(super) fn deadline(&self) -> Option<u64> {
        self.candidates.values().copied().chain(self.review_ms).chain(self.calls.deadline()).min()
    }

    pub(super) fn journal_changed(&mut self, app: AppId) {
        self.changed.insert(app);
    }

    pub(super) fn observe(&mut self, applied: &Applied) {
        if let Applied::Journal { app, .. } | Applied::Receipt { app } = applied {
            self.journal_changed(app.clone());
        }
        for ClaimChange { owner, after, .. } in applied.claims() {
            if let Some(claim) = after
                && let Some(leader) = self.leaders.get_mut(&claim.task.app)
            {
                leader.tasks.push(*owner, claim.clone());
            }
        }
    }

    pub(super) fn tick(&mut self, env: &mut Env, gossip: &Gossip, journals: &mut Journals, steward: &mut Steward) {
        let now = env.cx.now().ms;
        let mut due = std::mem::take(&mut self.changed);
        let has_changes = !due.is_empty();
        let is_review = self.review_ms.take_if(|review_ms| *review_ms <= now).is_some();
        if is_review {
            due.extend(env.state.journals().keys().chain(self.leaders.keys()).cloned());
            journals.forget_closed(&env.state);
        }
        due.extend(self.candidates.iter().filter(|(_, ms)| **ms <= now).map(|(app, _)| app.clone()));
        // The daemon's previous run may have confirmed or shown all that the restored heads hold.
        let is_first = !std::mem::replace(&mut self.has_ticked, true);
        for app in &due {
            if is_first || journals.is_present(now, app) {
                journals::vouch_for_head(env, app);
            }
            journals::review_receipts(env, app);
            self.review_leadership(env, journals, steward, app);
            if is_review {
                self.delete_obsolete_streams(env, journals, steward, app);
            }
        }
        let has_work =
            |(app, leader): &(&AppId, &Leader)| is_review || leader.tasks.has_work() || journals.is_retry_due(now, app);
        let busy = self.leaders.iter().filter(has_work);
        for app in busy.map(|(app, _)| app.clone()).collect::<Vec<_>>() {
            self.follow_tasks(env, journals, steward, &app, is_review);
            journals.retry_confirmation(env, gossip, &app);
            if is_review {
                self.review_expiry(env, journals, &app);
            }
        }
        self.calls_tick(env, has_changes);
        if self.review_ms.is_none() && !env.state.journals().is_empty() {
            self.review_ms = Some(now + REVIEW_MS);
        }
    }

    pub(super) fn handle_framework_message(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        journals: &mut Journals,
        steward: &mut Steward,
        from: PeerId,
        FrameworkMessage { app, body, .. }: FrameworkMessage,
    ) {
        if !app.is_framework() && !matches!(body, Body::Go { .. }) {
            return env.cx.report(Some(from), crate::effect::BadInput::Malformed);
        }
        match body {
            Body::Call { id, by, call } => self.handle_call(env, journals, steward, from, &app, (id, &by, &call)),
            Body::Result { id, outcome, position } => self.handle_result(env, id, outcome, position),
            Body::Touch => journals.note_contact(env, &app),
            Body::Poll { id } => answer_poll(env, journals, from, &app, id),
            Body::Polled { id, silent_ms } => self.handle_polled(env, journals, from, &app, id, silent_ms),
            Body::Stop(claims) => agent.stop_framework_claims(env, from, &app, &claims),
            Body::Go { members, addresses } => agent.start_members(env, from, &app, &members, &addresses),
        }
    }
}
