//! Confined claims: the claims of short tasks of jobs and frameworks, which only a few peers hold.
//!
//! The app and the results of its tasks are in the ledger. A machine stores such a claim on its own disk, and sends each
//! durable version to the *holders*: the steward and the next two in rank. No message is confirmed. Instead, the machine
//! publishes a claim that has no result in the ledger after [`PUBLISH_MS`](crate::brain::env::PUBLISH_MS), and a new
//! steward waits that much longer. The steward passes the versions on to the peers whose clients follow the app.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::lookups::listed_share;
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::framework::Submission;
use crate::model::Claim;
use crate::wire::runs::{OwnedClaim, RunMessage};

/// The number of peers that hold a claim, starting with the steward.
const HOLDERS: usize = 3;
/// The maximum number of claims in one message.
pub(super) const MESSAGE_CLAIMS_MAX: usize = 1_000;
/// How long a peer receives an app's claims after a lookup, in ms.
const FOLLOW_MS: u64 = 15_000;
/// The maximum number of followers of one app, and of apps with followers. Other peers must repeat their lookups.
const FOLLOWERS_MAX: usize = 16;
const FOLLOWED_MAX: usize = 4_096;

/// The state of sending confined claims.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// The versions of this machine's claims that the commit in flight stores.
    saving: Vec<Arc<Claim>>,
    /// By app, the peers that follow it, each with the monotonic end of that in ms.
    followers: BTreeMap<AppId, BTreeMap<PeerId, u64>>,
}

impl Claims {
    pub(super) fn deadline(env: &Env) -> Option<u64> {
        env.own_claims.deadlines.front().map(|(due_ms, _)| *due_ms)
    }

    pub(super) fn begin_commit(&mut self, env: &mut Env) {
        self.saving.extend(std::mem::take(&mut env.own_claims.unsaved).into_values());
    }

    /// Sends the versions that have become durable.
    pub(super) fn committed(&mut self, env: &mut Env) {
        let me = env.cx.me();
        let mut by_app: BTreeMap<(AppId, Option<PeerId>), Vec<Arc<Claim>>> = BTreeMap::new();
        for claim in std::mem::take(&mut self.saving) {
            let steward = env.own_claims.stewards.get(&claim.id).copied();
            by_app.entry((claim.task.app.clone(), steward)).or_default().push(claim);
        }
        for ((app, steward), claims) in by_app {
            let mut holders = holders_of(env, &app);
            holders.extend(steward.filter(|steward| *steward != me && !holders.contains(steward)));
            for claims in claims.chunks(MESSAGE_CLAIMS_MAX) {
                holders.iter().for_each(|peer| env.cx.send(*peer, RunMessage::HoldClaims { claims: claims.to_vec() }));
                self.tell_followers(env, &claims.iter().map(|claim| (me, claim.clone())).collect::<Vec<_>>());
            }
        }
    }

    /// Passes on claims of one app.
    pub(super) fn tell_followers(&mut self, env: &mut Env, claims: &[OwnedClaim]) {
        let Some((owner, claim)) = claims.first() else { return };
        let Some(followers) = self.followers.get_mut(&claim.task.app) else { return };
        followers.retain(|_, until_ms| env.cx.now().ms < *until_ms);
        for follower in followers.keys().filter(|follower| *follower != owner) {
            env.cx.send(*follower, RunMessage::CopyClaims { claims: claims.to_vec() });
        }
    }

    /// The confined claims with which this peer responds to a lookup. The unfinished and the latest ones come first.
    pub(super) fn find(
        &mut self,
        env: &Env,
        from: PeerId,
        app: &AppId,
        part: Option<&str>,
        limit: usize,
    ) -> Vec<OwnedClaim> {
        if env.steward_of(app) == Some(env.cx.me()) {
            self.add_follower(env.cx.now().ms, app, from);
        }
        let services = env.state.index().claims.get(app).into_iter().flat_map(|services| services.values());
        let entries = services.flat_map(|slots| slots.values()).flatten().filter(|entry| {
            let is_confined = match entry.owner == env.cx.me() {
                true => env.own_claims.contains(&entry.claim.id) && is_durable(env, &self.saving, &entry.claim),
                false => env.state.confined().copies.contains(&(entry.owner, entry.claim.id)),
            };
            is_confined && part.is_none_or(|part| selects(part, &entry.claim.task.service, &entry.claim.task.slot))
        });
        latest(entries.map(|entry| (entry.owner, entry.claim.clone())).collect(), limit)
    }

    fn add_follower(&mut self, now_ms: u64, app: &AppId, peer: PeerId) {
        if !self.followers.contains_key(app) {
            self.followers.retain(|_, followers| followers.values().any(|until_ms| now_ms < *until_ms));
            if self.followers.len() >= FOLLOWED_MAX {
                return;
            }
        }
        let followers = self.followers.entry(app.clone()).or_default();
        followers.retain(|other, until_ms| now_ms < *until_ms && *other != peer);
        if followers.len() < FOLLOWERS_MAX {
            followers.insert(peer, now_ms + FOLLOW_MS);
        }
    }

    /// This machine's confined claims for a listing: the unfinished ones, and its share of the finished ones.
    pub(super) fn listed(&self, env: &Env, namespace: Option<&str>) -> Vec<OwnedClaim> {
        let me = env.cx.me();
        let own = env.own_claims.stewards.keys().filter_map(|id| env.state.index().claim_of(&me, id));
        let own = own.filter(|claim| namespace.is_none_or(|only| claim.task.app.namespace == only));
        let own: Vec<OwnedClaim> =
            own.filter(|claim| is_durable(env, &self.saving, claim)).map(|claim| (me, claim.clone())).collect();
        let unfinished = own.iter().filter(|(_, claim)| !claim.state.has_ended()).count();
        latest(own, unfinished + listed_share(env))
    }
}

/// Whether no crash can undo the end of one of this machine's claims. A steward would record such an end.
fn is_durable(env: &Env, saving: &[Arc<Claim>], claim: &Claim) -> bool {
    !claim.state.has_ended()
        || !env.own_claims.unsaved.contains_key(&claim.id) && saving.iter().all(|one| one.id != claim.id)
}

fn latest(mut claims: Vec<OwnedClaim>, limit: usize) -> Vec<OwnedClaim> {
    claims.sort_unstable_by_key(|(_, claim)| (claim.state.has_ended(), Reverse(claim.ended_at), claim.id));
    claims.truncate(limit.min(MESSAGE_CLAIMS_MAX));
    claims
}

/// Whether the part of a name after its app selects a task.
pub(super) fn selects(part: &str, service: &str, slot: &str) -> bool {
    part == service || part == slot || part.split_once('.') == Some((service, slot))
}

/// Whether a claim belongs to a deployed app or a framework. The claim of a single run travels with its run.
pub(super) fn is_confinable(claim: &Claim) -> bool {
    claim.task.app.is_framework() || !claim.task.app.is_drawn()
}

/// The other peers that hold the claims of an app.
pub(super) fn holders_of(env: &Env, app: &AppId) -> Vec<PeerId> {
    let mut holders = env.assignment.highest(app.ring(), HOLDERS);
    // A framework keeps its leader when the ranking changes.
    let leader = app.is_framework().then(|| env.steward_of(app)).flatten();
    holders.extend(leader.filter(|leader| !holders.contains(leader)));
    holders.retain(|peer| *peer != env.cx.me());
    holders
}

/// Whether the ledger has the result of a claim's task, so that no steward needs the claim.
pub(super) fn has_result(env: &Env, claim: &Claim) -> bool {
    let TaskId { app, service, slot } = &claim.task;
    if app.is_framework() {
        let submission = Submission(claim.submission);
        return env.state.table(app).is_some_and(|table| match table.tasks().get(&submission) {
            Some(task) => task.state.is_finished(),
            None => table.has_included(submission),
        });
    }
    env.state.documents().get(app).is_some_and(|document| {
        let is_recorded = document.outcome(service, slot).is_some_and(|outcome| outcome.revision == claim.revision);
        is_recorded || document.deleted && claim.state.has_ended()
    })
}

/// Makes this machine's claims due for publication: those of one namespace, or all.
pub(super) fn publish_soon(env: &mut Env, namespace: Option<&str>) {
    let (me, now_ms, deadlines) = (env.cx.me(), env.cx.now().ms, &mut env.own_claims.deadlines);
    for (due_ms, id) in deadlines.iter_mut() {
        let claim = env.state.index().claim_of(&me, id);
        if claim.is_some_and(|claim| namespace.is_none_or(|only| claim.task.app.namespace == only)) {
            *due_ms = now_ms;
        }
    }
    deadlines.make_contiguous().sort_unstable();
}

/// Publishes this machine's claims that are due, except the finished ones with a result.
pub(super) fn publish_overdue(env: &mut Env, agent: &mut Agent) {
    let now_ms = env.cx.now().ms;
    while let Some((_, id)) = env.own_claims.deadlines.front().copied().filter(|(due_ms, _)| *due_ms <= now_ms) {
        env.own_claims.deadlines.pop_front();
        if agent.claim(&id).is_some_and(|claim| !claim.state.has_ended() || !has_result(env, claim)) {
            agent.publish_claim(env, &id);
        }
    }
}
