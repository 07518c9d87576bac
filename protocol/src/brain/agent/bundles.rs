//! Stores this machine's claims for frameworks in bundles, and drops them once they are acknowledged.
//!
//! A claim takes effect in the index at once. Its bundle is encoded once per commit, however often it changed. A confined
//! claim is in no bundle, but is dropped in the same way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::{Agent, history_share};
use crate::action::Action;
use crate::base::ids::{BidId, ClaimId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::framework::Submission;
use crate::ledger::bundle::{BUNDLE_CLAIMS_MAX, encode_bundle};
use crate::ledger::record::Kind;
use crate::model::{Claim, ClaimState};
use crate::wire::StopReason;

/// The number of acknowledged claims that are kept for their logs, and for how long in ms.
const KEPT_MAX: usize = 200;
const KEPT_MS: u64 = 3_600_000;
/// Interval between cleanups while many claims have ended, and otherwise, in ms.
const BUSY_CLEANUP_MS: u64 = 200;
const CLEANUP_MS: u64 = 5_000;
/// How long a task runs although its framework is unknown, in ms. The journal may still be in transit.
const UNKNOWN_MS: u64 = 60_000;

/// The bundles of this machine.
#[derive(Debug, Default)]
pub(super) struct Bundles {
    members: BTreeMap<u32, Vec<ClaimId>>,
    index_of: BTreeMap<ClaimId, u32>,
    /// The bundle that the last award is filling.
    open: Option<(BidId, u32)>,
    /// The unused indexes below `next`.
    free: BTreeSet<u32>,
    next: u32,
    changed: BTreeSet<u32>,
    /// The claims that have ended, oldest first.
    ended: VecDeque<ClaimId>,
    /// The monotonic time of the last cleanup, in ms.
    cleaned_ms: u64,
    /// The claims whose framework is unknown, each with the monotonic time since when in ms.
    unknown: BTreeMap<ClaimId, u64>,
}

impl Bundles {
    pub(super) fn deadline(&self) -> Option<u64> {
        let interval_ms = if self.ended.len() > KEPT_MAX { BUSY_CLEANUP_MS } else { CLEANUP_MS };
        (!self.members.is_empty() || !self.ended.is_empty()).then_some(self.cleaned_ms + interval_ms)
    }

    /// Queues a claim for cleanup when it ends. Call it before this version is applied.
    pub(super) fn note_end(&mut self, env: &Env, claim: &Claim) {
        let before = env.state.index().claim_of(&env.cx.me(), &claim.id);
        if claim.state.has_ended() && before.is_none_or(|before| !before.state.has_ended()) {
            self.ended.push_back(claim.id);
        }
    }

    /// Has the next commit write the bundle of a claim that has been applied.
    pub(super) fn write(&mut self, env: &mut Env, claim: &Claim, urgency: Urgency) {
        let index = self.index_of.get(&claim.id).copied().unwrap_or_else(|| self.add(claim));
        self.changed.insert(index);
        env.cx.promise_write(urgency);
    }

    fn add(&mut self, claim: &Claim) -> u32 {
        let has_room = |index: &u32| self.members.get(index).is_some_and(|ids| ids.len() < BUNDLE_CLAIMS_MAX);
        let open = self.open.filter(|(bid, index)| *bid == claim.bid && has_room(index)).map(|(_, index)| index);
        let index = open.or_else(|| self.free.pop_first()).unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        });
        self.open = Some((claim.bid, index));
        self.members.entry(index).or_default().push(claim.id);
        self.index_of.insert(claim.id, index);
        index
    }

    fn remove(&mut self, id: &ClaimId) {
        let Some(index) = self.index_of.remove(id) else { return };
        self.changed.insert(index);
        let ids = self.members.entry(index).or_default();
        ids.retain(|other| other != id);
        if ids.is_empty() {
            self.members.remove(&index);
            self.free.insert(index);
        }
    }
}

impl Agent {
    pub(super) fn restore_bundles(&mut self, env: &Env) {
        let (me, bundles) = (env.cx.me(), &mut self.bundles);
        bundles.members = env.state.bundles_of(me).map(|(index, ids)| (index, ids.clone())).collect();
        bundles.index_of = bundles.members.iter().flat_map(|(index, ids)| ids.iter().map(|id| (*id, *index))).collect();
        bundles.next = bundles.members.keys().next_back().map_or(0, |last| last.saturating_add(1));
        bundles.free = (0..bundles.next).filter(|index| !bundles.members.contains_key(index)).collect();
        let claims = env.state.index().claims_of(&me).filter(|claim| claim.task.app.is_framework());
        let mut ended: Vec<_> =
            claims.filter(|claim| claim.state.has_ended()).map(|one| (one.ended_at, one.id)).collect();
        ended.sort_unstable();
        bundles.ended = ended.into_iter().map(|(_, id)| id).collect();
    }

    /// Replaces a version of a bundle that was lost with the ledger, once no unknown container can be running.
    pub(in crate::brain) fn restate_bundle(&mut self, env: &mut Env, key: &str) {
        if let Some(index) = key.parse().ok().filter(|_| self.found && self.strays.is_empty()) {
            self.bundles.changed.insert(index);
            env.cx.promise_write(Urgency::Ordinary);
        }
    }

    /// Writes the bundles that have changed. Call it right before a flush.
    pub(in crate::brain) fn write_bundles(&mut self, env: &mut Env) {
        let me = env.cx.me();
        for index in std::mem::take(&mut self.bundles.changed) {
            let ids = self.bundles.members.get(&index).into_iter().flatten();
            let claims: Vec<&Claim> =
                ids.filter_map(|id| env.state.index().claim_of(&me, id)).map(Arc::as_ref).collect();
            env.cx.write(Kind::BUNDLE, &index.to_string(), Some(encode_bundle(&claims)), Urgency::Now);
        }
    }

    /// Drops the oldest acknowledged claims, and stops the tasks of frameworks that no longer exist.
    pub(super) fn clean_bundles(&mut self, env: &mut Env) {
        let now = env.cx.now();
        if self.bundles.deadline().is_none_or(|due_ms| now.ms < due_ms) {
            return;
        }
        self.bundles.cleaned_ms = now.ms;
        self.review_unknown_frameworks(env);
        let claim = |id: &ClaimId| self.bidder.claims.get(id).map(|mine| &mine.claim);
        let is_old = |claim: &Claim| now.wall.saturating_sub(claim.ended_at.unwrap_or(0)) > KEPT_MS;
        let is_acknowledged = |claim: &&Claim| match env.state.table(&claim.task.app) {
            Some(table) => {
                let submission = Submission(claim.submission);
                !table.tasks().contains_key(&submission) && (table.has_included(submission) || is_old(claim))
            }
            None => self.bundles.unknown.get(&claim.id).is_some_and(|since_ms| since_ms + UNKNOWN_MS <= now.ms),
        };
        let done: Vec<&Claim> = self.bundles.ended.iter().filter_map(claim).filter(is_acknowledged).collect();
        let surplus = done.len().saturating_sub(KEPT_MAX);
        let beyond_share = history_share::excess(env, done.len());
        let is_early = |at: usize, claim: &Claim| at < beyond_share && history_share::may_go_early(env, claim);
        let due = done.iter().enumerate().filter(|(at, claim)| *at < surplus || is_old(claim) || is_early(*at, claim));
        let due: BTreeSet<ClaimId> = due.map(|(_, claim)| claim.id).collect();
        if due.is_empty() {
            return;
        }
        self.bundles.ended.retain(|id| !due.contains(id));
        for id in due {
            self.bundles.remove(&id);
            env.end_confinement(&id);
            self.bidder.forget(&id);
            env.apply_own_claim(id, None);
            env.cx.emit(Action::Forget { claim: id });
        }
        env.cx.promise_write(Urgency::Ordinary);
    }

    /// Stops the tasks whose framework was deleted while this machine was away. No leader is left to do that.
    fn review_unknown_frameworks(&mut self, env: &mut Env) {
        let now = env.cx.now().ms;
        let (before, mut due) = (std::mem::take(&mut self.bundles.unknown), Vec::new());
        for mine in self.bidder.claims.values().filter(|mine| mine.claim.task.app.is_framework()) {
            if !env.state.journals().contains_key(&mine.claim.task.app) {
                let since_ms = before.get(&mine.claim.id).copied().unwrap_or(now);
                self.bundles.unknown.insert(mine.claim.id, since_ms);
                due.extend(
                    (since_ms + UNKNOWN_MS <= now && mine.claim.state < ClaimState::Stopping).then_some(mine.claim.id),
                );
            }
        }
        due.into_iter().for_each(|id| self.stop_claim(env, id, StopReason::Unwanted));
    }
}
