//! One slot: what its claims say of it, and what is to be done about them.

use std::cmp::Reverse;

use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::Loss;
use crate::model::{Claim, ClaimState, Guard, Health, OnHeal, OnLost, Outcome, Restart, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

use super::array;
use super::reconcile::{Plan, Sight, Wait};

/// The back-off before a second quick restart, ms; it doubles each time.
const BACKOFF_MS: u64 = 100;
/// The longest back-off, ms.
const BACKOFF_MAX_MS: u64 = 60_000;
/// The most that an outcome tells of why it came about, in characters.
const REASON_CHARS_MAX: usize = 100;
/// A task that ran this long ended its row of quick ends, ms.
const RAN_WELL_MS: u64 = 10_000;

/// A claim that holds its slot and should make room for a newer one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outdated {
    pub owner: PeerId,
    pub claim: ClaimId,
    pub why: StopReason,
    /// The slot, as it would be given out anew.
    pub slot: Slot,
    /// Whether it runs, and is not unhealthy.
    pub serves: bool,
    /// Its replacement failed a moment ago, and is not tried before: monotonic, ms.
    pub not_before_ms: u64,
}

/// How a slot stands.
pub enum Seen {
    /// A claim holds the slot.
    Runs {
        serves: bool,
        outdated: Option<Outdated>,
    },
    /// The slot is in transition; `serves`: though something answers in it meanwhile.
    Waits {
        serves: bool,
    },
    Missing(u32),
    Finished,
}

/// What a slot is looked at by.
pub struct Lens<'a, S> {
    pub now: Now,
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    /// A run of an instant, or one that was asked for, is what it was when it began: a newer revision is for later ones.
    pub any_revision: bool,
    /// The last attempt of an earlier revision that finished, which is written down: what finished before it did says
    /// nothing of this revision, even where the same was deployed before.
    pub floor: u32,
    /// Of a run's slot: how many tasks that run has; else 0.
    pub of: u32,
    /// Of a service on each machine: the one whose slot it is.
    pub machine: Option<PeerId>,
    /// Copies that are to follow others have had the time that a start may take.
    pub overdue: bool,
    pub sight: &'a S,
}

impl<S: Sight> Lens<'_, S> {
    fn is_current(&self, entry: &ClaimEntry) -> bool {
        self.any_revision || entry.claim.revision == self.revision
    }

    /// Whether an ended claim says how this revision fares.
    fn counts(&self, entry: &ClaimEntry) -> bool {
        self.is_current(entry) && entry.claim.attempt > self.floor
    }

    /// Whether it has ended, or may go on: not where its machine is held for lost.
    fn stands(&self, entry: &ClaimEntry) -> bool {
        entry.claim.state.has_ended() || self.sight.loss(&entry.owner, self.spec.lost_after_ms()) != Loss::Lost
    }

    /// Looks at one slot.
    pub fn look(&self, slot: &str, entries: &[ClaimEntry], plan: &mut Plan) -> Seen {
        let Lens { now, spec, .. } = *self;
        if let Some(done) = array::last(spec, entries.iter().filter(|entry| self.counts(entry) && self.stands(entry))) {
            plan.outcomes.push(outcome(slot, done, self.revision, false));
            end(entries, StopReason::Duplicate, plan);
            return Seen::Finished;
        }
        let lost_after_ms = spec.lost_after_ms();
        let mut live: Vec<&ClaimEntry> = Vec::new();
        let mut absent = false;
        let mut lost = Vec::new();
        for entry in entries.iter().filter(|entry| !entry.claim.state.has_ended()) {
            match self.sight.loss(&entry.owner, lost_after_ms) {
                // A namesake's: each has a slot of its own, and what that holds is another matter.
                loss if self.machine.is_some_and(|machine| machine != entry.owner) => {
                    let ends = loss == Loss::No && entry.claim.state != ClaimState::Stopping;
                    plan.stop.extend(ends.then_some((entry.owner, entry.claim.id, StopReason::Unwanted)));
                }
                Loss::No => live.push(entry),
                Loss::Waits { until_ms } => {
                    plan.look(until_ms);
                    plan.waits.insert(slot.into(), Wait::Lost { machine: entry.owner, until_ms });
                    absent = true;
                }
                Loss::Held { until_ms } => {
                    until_ms.into_iter().for_each(|ms| plan.look(ms));
                    plan.waits.insert(slot.into(), Wait::Held { machine: entry.owner, until_ms });
                    absent = true;
                }
                Loss::Lost => lost.push(entry),
            }
        }
        let (astray, live): (Vec<_>, Vec<_>) =
            live.into_iter().partition(|one| self.sight.astray(&one.owner, &one.claim));
        let doomed = astray.iter().filter(|entry| entry.claim.state != ClaimState::Stopping);
        plan.stop.extend(doomed.map(|entry| (entry.owner, entry.claim.id, StopReason::Astray)));
        let attempts = entries.iter().map(|entry| entry.claim.attempt);
        let attempt = attempts.max().unwrap_or(0).max(self.floor).saturating_add(1);
        let mut ended: Vec<&ClaimEntry> =
            entries.iter().filter(|entry| self.counts(entry) && entry.claim.state.has_ended()).collect();
        ended.sort_by_key(last_first);
        let (quick, not_before_ms) = back_off(&ended);
        if !live.is_empty() {
            return self.keep_one(Slot { slot: slot.into(), attempt, of: self.of }, live, not_before_ms, plan);
        }
        if absent || !astray.is_empty() {
            return Seen::Waits { serves: false };
        }
        let lost_now = lost.iter().filter(|entry| self.is_current(entry)).count() as u32;
        if let (OnLost::Retry(times), Some(last)) = (spec.on_lost, lost.last())
            && lost_now > times
        {
            plan.outcomes.push(outcome(slot, last, self.revision, true));
            return Seen::Finished;
        }
        let failed = |last: &&&ClaimEntry| {
            spec.restart == Restart::No && spec.batch.retries.is_none() && self.broke_off(&last.claim)
        };
        if let Some(last) = ended.first().filter(failed) {
            // It never ran, and that is how it ended; or its machine went down under it, and came back.
            let interrupted = last.claim.started_at.is_some();
            let times = ended.iter().filter(|entry| entry.claim.started_at.is_some()).count() as u32;
            let again = match spec.on_lost {
                OnLost::Replace => true,
                OnLost::Retry(most) => times <= most,
            };
            if !interrupted || !again {
                plan.outcomes.push(outcome(slot, last, self.revision, interrupted));
                return Seen::Finished;
            }
        }
        if now.ms < not_before_ms {
            plan.look(not_before_ms);
            plan.waits.insert(slot.into(), Wait::BackOff { times: quick, until_ms: not_before_ms });
            return Seen::Waits { serves: false };
        }
        if let Some(machine) = last_machine(entries)
            && let Some(until_ms) = self.sight.awaited(&machine)
        {
            plan.look(until_ms);
            plan.waits.insert(slot.into(), Wait::SwitchedOff { machine, until_ms });
            return Seen::Waits { serves: false };
        }
        Seen::Missing(attempt)
    }

    /// Whether a task came to nothing: it failed, or went down with its machine. Where that was in good order, what may
    /// be repeated only so often has run all the same.
    fn broke_off(&self, claim: &Claim) -> bool {
        let is_drained = claim.reason.as_deref() == Some(StopReason::Draining.words());
        match claim.state {
            ClaimState::Failed => true,
            ClaimState::Stopped => self.is_counted() && is_drained && claim.started_at.is_some(),
            _ => false,
        }
    }

    /// Whether its tasks may be repeated only so often.
    fn is_counted(&self) -> bool {
        matches!(self.spec.on_lost, OnLost::Retry(_))
    }

    /// Of live claims of one task the oldest stays, or the youngest where that is wanted: the stamp of `accepted`, then
    /// the owner, are facts that never change. The others end once it is ready.
    fn keep_one(&self, slot: Slot, mut live: Vec<&ClaimEntry>, not_before_ms: u64, plan: &mut Plan) -> Seen {
        let is_old = |entry: &ClaimEntry| !self.is_current(entry);
        let leaves = |entry: &ClaimEntry| self.sight.draining(&entry.owner);
        let age = |accepted_at: u64| match self.spec.on_heal {
            OnHeal::KeepOriginal => accepted_at,
            OnHeal::KeepReplacement => u64::MAX - accepted_at,
        };
        live.sort_by_key(|entry| {
            let claim = &entry.claim;
            // Whoever has the latest lease is the one that may run.
            let fence = Reverse(claim.fence);
            let gives_way = self.sight.gives_way(claim);
            (is_old(entry), leaves(entry), gives_way, fence, age(claim.accepted_at), entry.owner, claim.id)
        });
        let is_rival = |entry: &&&ClaimEntry| is_old(entry) == is_old(live[0]) && leaves(entry) == leaves(live[0]);
        let rivals = live.iter().take_while(is_rival).count();
        let heir = self.heir(&live[..rivals]);
        live[..=heir.unwrap_or(0)].rotate_right(1);
        let winner = live[0];
        let is_followed = |entry: &ClaimEntry| !is_old(winner) && is_old(entry) || !leaves(winner) && leaves(entry);
        plan.follows |= rivals > 1 && heir.is_none();
        plan.follows |= live.iter().any(|entry| leaves(entry) && entry.claim.state != ClaimState::Stopping);
        // One that still runs beside its successor is meant to.
        plan.overlaps += live[1..].iter().filter(|entry| !is_followed(entry)).count() as u32;
        for loser in live[1..].iter().filter(|entry| entry.claim.state != ClaimState::Stopping) {
            let (over, why) = match is_followed(loser) {
                // A machine is emptied whatever becomes of those that follow.
                true if leaves(loser) => (serves(winner) || !serves(loser) || self.overdue, StopReason::Draining),
                true => (serves(winner) || !serves(loser), StopReason::Outdated),
                false => (heir.is_some(), StopReason::Duplicate),
            };
            // Two that never run at once do not hand over either.
            if over || self.spec.guard() == Some(Guard::Lease) {
                plan.stop.push((loser.owner, loser.claim.id, why));
            }
        }
        let some_serves = live.iter().any(|entry| serves(entry));
        // Who leaves its machine does so whatever becomes of a rollout; what may be repeated only so often goes on
        // there to its end.
        let why = if leaves(winner) && !self.is_counted() {
            Some(StopReason::Draining)
        } else if is_old(winner) {
            Some(StopReason::Outdated)
        } else {
            None
        };
        match (winner.claim.state, why) {
            (ClaimState::Stopping, _) => Seen::Waits { serves: false },
            (_, Some(why)) => {
                let (owner, claim, serves) = (winner.owner, winner.claim.id, serves(winner));
                let outdated = Outdated { owner, claim, why, slot, serves, not_before_ms };
                Seen::Runs { serves: some_serves, outdated: Some(outdated) }
            }
            // It runs beside the one that it is to follow, and has not taken over yet.
            (ClaimState::Running, None) if winner.claim.health == Health::Starting && live.len() > 1 => {
                Seen::Waits { serves: some_serves }
            }
            (ClaimState::Running, None) => Seen::Runs { serves: some_serves, outdated: None },
            _ => Seen::Waits { serves: some_serves },
        }
    }

    /// Which of several copies stays, once that is certain: the first that is ready, where those before it are unfit or
    /// have had their time. Where none is ready, and none will be, it is the first.
    fn heir(&self, copies: &[&ClaimEntry]) -> Option<usize> {
        let goes_on = |entry: &ClaimEntry| entry.claim.state < ClaimState::Stopping;
        let may_come = |entry: &ClaimEntry| goes_on(entry) && entry.claim.health != Health::Unhealthy && !self.overdue;
        match copies.iter().position(|entry| serves(entry) || may_come(entry)) {
            Some(at) => serves(copies[at]).then_some(at),
            None => copies.iter().position(|entry| goes_on(entry)),
        }
    }
}

/// The machine that had a task last, unless the task has ended there for a reason of its own.
pub fn last_machine(entries: &[ClaimEntry]) -> Option<PeerId> {
    let last = entries.iter().max_by_key(|entry| (entry.claim.attempt, entry.owner))?;
    let went_with_it = last.claim.reason.as_deref() == Some(StopReason::Draining.words());
    (went_with_it || !last.claim.state.has_ended()).then_some(last.owner)
}

/// How often in a row a task ended soon after its start, and when it may be started again: monotonic, ms. `ended`: its
/// claims that have ended, the last attempt first.
fn back_off(ended: &[&ClaimEntry]) -> (u32, u64) {
    let quick = ended.iter().take_while(|entry| ended_soon(entry)).count() as u32;
    let wait_ms = BACKOFF_MS.saturating_mul(1 << quick.saturating_sub(1).min(16)).min(BACKOFF_MAX_MS);
    // By this peer's own clock: that of the machine may be anything.
    (quick, if quick > 0 { ended[0].ended_ms.saturating_add(wait_ms) } else { 0 })
}

/// The order in which claims that have ended tell how their task fares. A member gone mad may have counted to the end of all
/// attempts: then their ends decide.
fn last_first(entry: &&ClaimEntry) -> Reverse<(u32, u64)> {
    Reverse((entry.claim.attempt, entry.ended_ms))
}

/// Gives slots out as they were, with the revision that they had: a change of their service rests, or may not begin.
pub fn restore(now: Now, revision: u64, slots: Vec<Slot>, claims: &Slots, plan: &mut Plan) {
    plan.former.0 = revision;
    for slot in slots {
        let entries = claims.get(&slot.slot).into_iter().flatten();
        let mut ended: Vec<&ClaimEntry> =
            entries.filter(|entry| entry.claim.revision == revision && entry.claim.state.has_ended()).collect();
        ended.sort_by_key(last_first);
        let (times, until_ms) = back_off(&ended);
        if now.ms < until_ms {
            plan.look(until_ms);
            plan.waits.insert(slot.slot, Wait::BackOff { times, until_ms });
        } else {
            plan.former.1.push(slot);
        }
    }
}

/// The revision as which a slot that nobody runs was up, if it was: what was stopped because nobody wanted it was not. What
/// was there last counts, and not what was tried last beside it. `is_lost`: whether a claim's machine is.
pub fn was_up_as(spec: &ServiceSpec, entries: &[ClaimEntry], is_lost: impl Fn(&ClaimEntry) -> bool) -> Option<u64> {
    // The claim of a lost machine says for ever that it runs. What ran after it for longer than a start may take was no
    // mere try beside it, and had taken over.
    let took_over = |entry: &&ClaimEntry| ran_ms(&entry.claim) > spec.start_deadline_ms();
    let heir = entries.iter().filter(took_over).map(|entry| entry.claim.attempt).max();
    let until = |entry: &&ClaimEntry| {
        let claim = &entry.claim;
        let ended_at = match claim.state.has_ended() {
            true => claim.ended_at.unwrap_or(0),
            false if Some(claim.attempt) < heir && is_lost(entry) => 0,
            false => u64::MAX,
        };
        (ended_at, claim.attempt)
    };
    let last = &entries.iter().max_by_key(until)?.claim;
    (last.reason.as_deref() != Some(StopReason::Unwanted.words())).then_some(last.revision)
}

/// Whether a task has worked, as far as its end tells: it did not end by itself at once, or before it began. One that went down
/// with its machine has no exit code, and nobody knows for how long it ran.
pub fn has_worked(entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let interrupted = claim.started_at.is_some() && claim.exit_code.is_none();
    !ended_soon(entry) || interrupted
}

/// Whether a task does well, or did so for longer than a start may take.
pub fn did_well(spec: &ServiceSpec, entry: &ClaimEntry) -> bool {
    serves(entry) || entry.claim.exit_code.is_some() && ran_ms(&entry.claim) > spec.start_deadline_ms()
}

/// Whether it runs, and nothing speaks against its health.
pub fn serves(entry: &ClaimEntry) -> bool {
    entry.claim.state == ClaimState::Running && entry.claim.health.serves()
}

/// Ended before it had run well. A claim that was stopped on purpose says nothing about its task.
fn ended_soon(entry: &ClaimEntry) -> bool {
    matches!(entry.claim.state, ClaimState::Exited | ClaimState::Failed) && ran_ms(&entry.claim) < RAN_WELL_MS
}

/// How long a task ran that has ended.
fn ran_ms(claim: &Claim) -> u64 {
    claim.ended_at.unwrap_or(0).saturating_sub(claim.started_at.unwrap_or(u64::MAX))
}

fn outcome(slot: &str, entry: &ClaimEntry, revision: u64, lost: bool) -> Outcome {
    let claim = &entry.claim;
    Outcome {
        slot: slot.to_string(),
        revision,
        attempt: claim.attempt,
        exit_code: claim.exit_code,
        lost,
        // Hundreds of outcomes go into one change.
        reason: claim.reason.as_ref().map(|reason| reason.chars().take(REASON_CHARS_MAX).collect()),
        ended_at: claim.ended_at,
        machine: Some(entry.owner),
    }
}

/// Ends claims that nobody wants.
pub fn unwanted<'a>(entries: impl Iterator<Item = &'a ClaimEntry>, plan: &mut Plan) {
    let doomed = entries.filter(|entry| entry.claim.state < ClaimState::Stopping);
    plan.stop.extend(doomed.map(|entry| (entry.owner, entry.claim.id, StopReason::Unwanted)));
}

/// Ends what is left of a slot.
pub fn end(entries: &[ClaimEntry], why: StopReason, plan: &mut Plan) {
    let doomed = entries.iter().filter(|entry| entry.claim.state < ClaimState::Stopping);
    plan.stop.extend(doomed.map(|entry| (entry.owner, entry.claim.id, why)));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn ended(attempt: u32, revision: u64, ended_ms: u64) -> ClaimEntry {
        let (state, at) = (ClaimState::Exited, Some(ended_ms));
        let claim = Claim { attempt, revision, state, started_at: at, ended_at: at, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms }
    }

    #[test]
    fn what_comes_back_as_it_was_waits_as_long_as_anything_that_ends_at_once() {
        let claims = Slots::from([("1".into(), vec![ended(1, 7, 9_000), ended(2, 7, 9_500), ended(3, 7, 10_000)])]);
        for (now_ms, wait) in [(10_050, Some(Wait::BackOff { times: 3, until_ms: 10_400 })), (10_400, None)] {
            let mut plan = Plan::default();
            let slot = Slot { slot: "1".into(), attempt: 4, of: 0 };
            restore(Now { ms: now_ms, wall: 0 }, 7, vec![slot], &claims, &mut plan);
            assert_eq!((plan.former.0, plan.former.1.len()), (7, usize::from(wait.is_none())));
            assert_eq!(plan.waits.remove("1"), wait);
        }
    }

    #[test]
    fn where_attempts_cannot_be_counted_on_their_ends_are() {
        let forged = ended(u32::MAX, 7, 1);
        let ran_well = Claim { started_at: Some(0), ended_at: Some(10 * RAN_WELL_MS), ..Claim::clone(&forged.claim) };
        let forged = ClaimEntry { claim: Arc::new(ran_well), ..forged };
        let claims = Slots::from([("1".into(), vec![forged, ended(u32::MAX, 7, 9_500), ended(u32::MAX, 7, 10_000)])]);
        let mut plan = Plan::default();
        let slot = Slot { slot: "1".into(), attempt: u32::MAX, of: 0 };
        restore(Now { ms: 10_050, wall: 0 }, 7, vec![slot], &claims, &mut plan);
        assert!(matches!(plan.waits.get("1"), Some(Wait::BackOff { times: 2, .. })), "{:?}", plan.waits);
    }

    #[test]
    fn what_nobody_wanted_any_more_was_not_up() {
        let was = |entries: &[ClaimEntry]| was_up_as(&ServiceSpec::default(), entries, |_| false);
        let mut last = ended(2, 8, 0);
        assert_eq!(was(&[ended(1, 7, 0), last.clone()]), Some(8));
        assert_eq!(was(&[ended(1, 7, 9), last.clone()]), Some(7), "it outlived what was tried beside it");
        let reason = Some(StopReason::Unwanted.words().to_string());
        last.claim = Arc::new(Claim { state: ClaimState::Stopped, reason, ..Claim::clone(&last.claim) });
        assert_eq!(was(&[ended(1, 7, 0), last]), None);
        assert_eq!(was(&[]), None);
    }

    #[test]
    fn what_a_lost_machine_ran_was_up_last_unless_another_had_taken_over() {
        let with = |entry: ClaimEntry, claim: Claim| ClaimEntry { claim: Arc::new(claim), ..entry };
        for (ran_ms, is_lost, revision) in [(15_000, true, 7), (3_600_000, true, 8), (3_600_000, false, 7)] {
            let (first, next) = (ended(1, 7, 0), ended(2, 8, ran_ms));
            let runs = Claim { state: ClaimState::Running, ended_at: None, ..Claim::clone(&first.claim) };
            let ran = Claim { started_at: Some(0), ..Claim::clone(&next.claim) };
            let entries = [with(first, runs), with(next, ran)];
            let was = was_up_as(&ServiceSpec::default(), &entries, |_| is_lost);
            assert_eq!(was, Some(revision), "{ran_ms} {is_lost}");
        }
    }
}
