//! Keeps the confined claims of other machines in the index, so that stewards and views need no second code path.
//!
//! A holder keeps a claim until the ledger has the claim or its result. If the claim's machine does not respond, the
//! holder relays the claim to the peers that now rank highest. Every other copy is *borrowed*, and expires.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::claims::{MESSAGE_CLAIMS_MAX, has_result, holders_of};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::injected_bug::ConfinementBug;
use crate::brain::env::{Env, PUBLISH_MS};
use crate::membership::State;
use crate::model::Claim;
use crate::wire::runs::{OwnedClaim, RunMessage};

/// The interval at which the open copies are reviewed, and at which a holder repeats its messages, in ms.
const REVIEW_MS: u64 = 500;
const REPEAT_MS: u64 = 2_000;
/// A holder asks the machine for a claim that has not reached the ledger after this time, in ms.
const OVERDUE_MS: u64 = PUBLISH_MS + 2_000;
/// How long a holder keeps a claim of a machine that does not return, in ms.
const HELD_MS: u64 = 3_600_000;
/// The maximum number of open copies. Machines publish the claims that a full holder ignores.
const OPEN_MAX: usize = 100_000;
/// How long the copy of a finished claim is kept for clients in ms, and how many are kept.
const FINISHED_MS: u64 = 600_000;
pub(super) const FINISHED_MAX: usize = 5_000;

type Key = (PeerId, ClaimId);

/// A copy that may still change. Times are monotonic, in ms.
#[derive(Debug)]
struct Open {
    /// For a held claim, when it first arrived. For a borrowed one, when it last arrived.
    since_ms: u64,
    is_held: bool,
}

/// The lifetimes of the copies. An entry is void once its key has left the state's set of copies.
#[derive(Debug, Default)]
pub(super) struct ClaimCopies {
    open: BTreeMap<Key, Open>,
    /// The finished copies, each with the monotonic time at which it expires in ms, oldest first.
    finished: VecDeque<(u64, Key)>,
    review_ms: u64,
    repeat_ms: u64,
}

impl ClaimCopies {
    pub(super) fn deadline(&self) -> Option<u64> {
        let review_ms = (!self.open.is_empty()).then_some(self.review_ms);
        review_ms.into_iter().chain(self.finished.front().map(|(until_ms, _)| *until_ms)).min()
    }

    /// Takes claims from their own machine.
    pub(super) fn hold(&mut self, env: &mut Env, claims: Vec<OwnedClaim>) {
        claims.into_iter().for_each(|claim| self.take(env, claim, true));
    }

    pub(super) fn borrow(&mut self, env: &mut Env, claims: Vec<OwnedClaim>) {
        claims.into_iter().for_each(|claim| self.take(env, claim, false));
    }

    fn take(&mut self, env: &mut Env, (owner, claim): OwnedClaim, is_held: bool) {
        let (key, now_ms) = ((owner, claim.id), env.cx.now().ms);
        let before = env.state.index().claim_of(&owner, &claim.id);
        let is_wanted = match before {
            Some(before) => {
                env.state.confined().copies.contains(&key) && self.open.contains_key(&key) && before.task == claim.task
            }
            None => {
                let is_member =
                    env.state.ledger().is_admitted(&owner) && !env.state.index().departed.contains_key(&owner);
                let is_outdated = !claim.state.has_ended() && has_result(env, &claim);
                owner != env.cx.me() && is_member && !is_outdated && self.open.len() < OPEN_MAX
            }
        };
        if !is_wanted {
            return;
        }
        // A claim's state only advances, so it orders the versions.
        let is_newer = before.is_none_or(|before| before.state <= claim.state && *before != claim);
        if self.open.is_empty() {
            self.review_ms = now_ms + REVIEW_MS;
        }
        let open = self.open.entry(key).or_insert(Open { since_ms: now_ms, is_held });
        if !open.is_held {
            *open = Open { since_ms: now_ms, is_held };
        }
        if is_newer {
            env.apply_claim(owner, claim.id, Some(claim));
            env.state.confined_mut().copies.insert(key);
        }
    }

    pub(super) fn tick(&mut self, env: &mut Env) {
        let now_ms = env.cx.now().ms;
        if !self.open.is_empty() && self.review_ms <= now_ms {
            self.review_ms = now_ms + REVIEW_MS;
            let unsettled = self.review(env);
            if !unsettled.is_empty() && self.repeat_ms <= now_ms {
                self.repeat_ms = now_ms + REPEAT_MS;
                pass_on(env, unsettled);
            }
        }
        while let Some((until_ms, key)) = self.finished.front().copied()
            && (until_ms <= now_ms || self.finished.len() > FINISHED_MAX)
        {
            self.finished.pop_front();
            remove(env, key);
        }
    }

    /// Closes the copies that are no longer open. Returns the held claims that their machines may never publish.
    fn review(&mut self, env: &mut Env) -> Vec<OwnedClaim> {
        let (now_ms, mut unsettled) = (env.cx.now().ms, Vec::new());
        self.open.retain(|key @ (owner, id), open| {
            let claim = env.state.index().claim_of(owner, id).filter(|_| env.state.confined().copies.contains(key));
            let Some(claim) = claim.cloned() else { return false };
            let (has_result, age_ms) = (has_result(env, &claim), now_ms - open.since_ms);
            if claim.state.has_ended() && (has_result || !open.is_held) {
                self.finished.push_back((now_ms + FINISHED_MS, *key));
                return false;
            }
            let state = env.peers.members().state(owner);
            let is_expired = age_ms >= if open.is_held { HELD_MS } else { PUBLISH_MS };
            if has_result || is_expired || state == State::Left || is_replaced(env, &claim) {
                remove(env, *key);
                return false;
            }
            if open.is_held && (state != State::Alive || age_ms >= OVERDUE_MS) {
                unsettled.push((*owner, claim));
            }
            true
        });
        unsettled
    }
}

/// Whether a steward has given up a claim, and has placed its task again.
fn is_replaced(env: &Env, claim: &Claim) -> bool {
    let entries =
        env.state.index().slots(&claim.task.app, &claim.task.service).and_then(|all| all.get(&claim.task.slot));
    let mut others = entries.into_iter().flatten().map(|entry| &entry.claim);
    !claim.state.has_ended() && others.any(|other| other.revision == claim.revision && other.attempt > claim.attempt)
}

/// Relays claims to the peers that may become their steward, and asks their machines to publish them.
fn pass_on(env: &mut Env, claims: Vec<OwnedClaim>) {
    let mut by_app: BTreeMap<AppId, Vec<OwnedClaim>> = BTreeMap::new();
    let mut by_machine: BTreeMap<PeerId, Vec<Arc<Claim>>> = BTreeMap::new();
    for (owner, claim) in claims {
        if env.peers.members().state(&owner) == State::Alive {
            by_machine.entry(owner).or_default().push(claim.clone());
        }
        by_app.entry(claim.task.app.clone()).or_default().push((owner, claim));
    }
    if env.confinement.bug == Some(ConfinementBug::RelayNothing) {
        by_app.clear();
    }
    for (app, claims) in &by_app {
        for holder in holders_of(env, app) {
            for claims in claims.chunks(MESSAGE_CLAIMS_MAX) {
                env.cx.send(holder, RunMessage::CopyClaims { claims: claims.to_vec() });
            }
        }
    }
    for (machine, mut claims) in by_machine {
        claims.truncate(MESSAGE_CLAIMS_MAX);
        env.cx.send(machine, RunMessage::PublishClaims { claims });
    }
}

/// Takes a copy out of the index, unless the ledger's version has replaced it.
fn remove(env: &mut Env, key @ (owner, id): Key) {
    if env.state.confined().copies.contains(&key) {
        env.apply_claim(owner, id, None);
    }
}
