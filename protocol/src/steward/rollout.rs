//! Rollouts: a service that runs is changed without going away.
//!
//! What is new and what is old the claims tell, and so they tell how far a rollout has come and how many of the new tasks
//! have failed. The steward's record carries what they do not: what the service was before, and how it stands; a new
//! steward goes on from there. Only waiting (the delay, the watch over new tasks, the deadline) begins anew with it.

use crate::base::ids::{ClaimId, PeerId};
use crate::base::time::Now;
use crate::ledger::index::ClaimEntry;
use crate::model::{ClaimState, FailureAction, OrderWord, RolloutOrder, Sequence, ServiceSpec};
use crate::wire::StopReason;
use crate::wire::market::Slot;

use super::slot::Outdated;

/// What is to leave its machine waits no longer than this for a place elsewhere, nor for the others of its service, ms.
const LEAVE_MS: u64 = 30_000;

impl Progress {
    /// Whether it is not over.
    pub fn is_on(&self) -> bool {
        self.phase != Phase::Done
    }

    /// What a service was before it became another after this. Of a change that was never done what was before it
    /// counts: that was the last to do well.
    pub fn last_done(&self) -> u64 {
        if self.is_on() { self.from } else { self.to }
    }
}

/// What this steward alone has seen of how a service changes. Times are monotonic, ms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    to: u64,
    /// A batch was begun, and is not over.
    stepped: bool,
    /// Since when nothing is under way.
    calm_since: Option<u64>,
    /// Since when all of the new ones serve.
    whole_since: Option<u64>,
    /// How many were new when it last came further, and when that was.
    mark: u32,
    mark_ms: u64,
    /// Since when the next that is to leave its machine waits.
    leaves_since: Option<u64>,
    /// Since when some task is to be followed by another copy of it.
    follows_since: Option<u64>,
    /// How many tasks are to leave their machines.
    leaving: u32,
}

impl Watch {
    /// Since when some task is to be followed by another copy of it, where one is by now.
    pub fn follows_since(&self, now: Now) -> u64 {
        self.follows_since.unwrap_or(now.ms)
    }

    pub fn is_followed(&self) -> bool {
        self.follows_since.is_some()
    }

    /// Notes that some task is to be followed by another copy of it, or that none is.
    pub fn follow(&mut self, since: Option<u64>) {
        self.follows_since = since;
    }

    /// Notes how many tasks are to leave their machines. Where they have become more all have their time anew: a copy may be
    /// among them that was to follow another.
    pub fn leave(&mut self, now: Now, leaving: u32) {
        if leaving > std::mem::replace(&mut self.leaving, leaving) && self.follows_since.is_some() {
            self.follows_since = Some(now.ms);
        }
    }

    /// A change begins, or is taken up again: it has all its time from now on.
    fn anew(self, now: Now, to: u64, updated: u32) -> Self {
        let Watch { leaves_since, follows_since, leaving, .. } = self;
        let (mark, mark_ms) = (updated, now.ms);
        // Whoever takes over in the middle waits as if a batch had just ended.
        let stepped = updated > 0;
        Watch { to, stepped, mark, mark_ms, leaves_since, follows_since, leaving, ..Watch::default() }
    }

    /// When copies that are to follow others have had the time that a start may take.
    pub fn overdue_ms(&self, spec: &ServiceSpec) -> Option<u64> {
        self.follows_since.map(|since| since.saturating_add(spec.start_deadline_ms()))
    }

    /// Whether one more may leave its machine, or when: when nothing else of its service is under way. What is may be so
    /// for ever, where a task fails again and again or has no room: a machine is emptied all the same.
    pub fn lets_leave(&mut self, now: Now, moving: u32) -> Result<(), u64> {
        let due = self.leaves_since.get_or_insert(now.ms).saturating_add(LEAVE_MS);
        if moving > 0 && now.ms < due {
            return Err(due);
        }
        self.leaves_since = Some(now.ms);
        Ok(())
    }

    /// Nothing is to leave its machine.
    pub fn nothing_leaves(&mut self) {
        self.leaves_since = None;
    }
}

/// One service, as a rollout sees it.
pub struct Scene<'a> {
    pub now: Now,
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    /// How many slots are wanted, how many serve, and how many are in transition.
    pub wanted: u32,
    pub serving: u32,
    pub moving: u32,
    /// Slots that a claim of the present revision holds, and in how many such a claim has failed.
    pub updated: u32,
    pub failed: u32,
    /// The revision that most of the older claims have.
    pub older: Option<u64>,
    /// What all tasks were that went down as the service was changed, where what is new fails: a change begins though none
    /// makes room for it.
    pub gone: Option<u64>,
    /// The one with which all slots serve, if there is one.
    pub whole: Option<u64>,
    /// Claims that make room, in the order of their slots.
    pub outdated: Vec<Outdated>,
    pub order: Option<&'a RolloutOrder>,
    pub progress: Option<&'a Progress>,
    pub watch: Watch,
}

/// What a rollout does next.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub stop: Vec<(PeerId, ClaimId, StopReason)>,
    /// Slots that get a second claim, of the new revision, beside which the old one goes on until that serves.
    pub start: Vec<Slot>,
    /// The same, of tasks that leave their machine: of the revision that they would have if they were lost.
    pub follow: Vec<Slot>,
    pub look_ms: Option<u64>,
    pub progress: Option<Progress>,
    pub watch: Watch,
    /// The revision that is to come back.
    pub revert: Option<u64>,
    /// What was of this revision and is lost comes back as it was; no more slots than so many may be new yet.
    pub restore: Option<(u64, u32)>,
}

impl Step {
    fn look(&mut self, ms: u64) {
        self.look_ms = Some(self.look_ms.map_or(ms, |held| held.min(ms)));
    }
}

/// Takes the next step. Never are fewer tasks left serving than the policy allows: of those wanted, all but one batch.
pub fn step(scene: Scene<'_>) -> Step {
    let Scene { now, spec, revision, wanted, serving, moving, .. } = scene;
    let mut step = Step::default();
    // What leaves its machine does so whatever becomes of the rollout.
    let (leaving, outdated): (Vec<Outdated>, Vec<Outdated>) =
        scene.outdated.into_iter().partition(|one| one.why == StopReason::Draining);
    let is_settled = leaving.is_empty();
    let mut watch = scene.watch;
    leave(now, spec, moving, leaving, &mut watch, &mut step);
    let held = scene.progress.filter(|progress| progress.to == revision);
    let is_on = !outdated.is_empty() || scene.gone.is_some() || scene.progress.is_some_and(Progress::is_on);
    if !is_on || wanted == 0 {
        step.progress = scene.progress.cloned();
        // Whatever is changed next is watched anew.
        step.watch = Watch { to: 0, ..watch };
        return step;
    }
    let order = scene.order.filter(|order| order.revision == revision).map(|order| order.word);
    let back = order == Some(OrderWord::Back) || held.is_some_and(|held| held.back);
    let pace = spec.rollout.pace(back);
    // What all tasks run and do well with counts more than the last word of a steward that may have missed a change.
    let before = scene.progress.filter(|before| before.to != revision);
    let before = before.map(|before| scene.whole.filter(|_| !before.is_on()).unwrap_or(before.last_done()));
    let from = held.map(|held| held.from).or(before).or(scene.older).or(scene.gone).unwrap_or(revision);
    let turn = scene.progress.map_or(1, |progress| progress.turn.saturating_add(u64::from(held.is_none())));
    // Claims are forgotten, and how many failed is not.
    let told = held.filter(|held| held.phase == Phase::Failed).map_or(0, |held| held.failed);
    let (updated, failed, total) = (scene.updated, scene.failed.max(told), wanted);
    let began = began(scene.progress, revision, now);
    let (to, phase, word, reason) = (revision, Phase::Going, goes_on_by(order, held), None);
    let mut progress = Progress { from, to, phase, began, back, word, updated, total, failed, reason, turn };

    if watch.to != revision || held.is_some_and(|held| !held.is_on()) {
        watch = watch.anew(now, revision, updated);
    }
    if updated > watch.mark {
        (watch.mark, watch.mark_ms) = (updated, now.ms);
    }
    if held.is_some_and(|held| matches!(held.phase, Phase::Canary | Phase::Paused)) {
        // Nobody makes headway while a person's word is waited for.
        watch.mark_ms = now.ms;
    }
    watch.calm_since = if moving == 0 { watch.calm_since.or(Some(now.ms)) } else { None };

    // Nobody can make headway while the next batch has to wait.
    let due = watch.calm_since.filter(|_| watch.stepped && pace.delay_ms > 0);
    let due = due.map(|calm| calm.saturating_add(pace.delay_ms));
    let pauses = due.is_some_and(|due| now.ms < due);
    if let Some(due) = due.filter(|_| !pauses) {
        watch.mark_ms = watch.mark_ms.max(due);
    }
    let too_many = u64::from(failed) * 1_000_000 > u64::from(pace.max_failure_ppm) * u64::from(total);
    let over_ms = watch.mark_ms.saturating_add(spec.rollout.progress_deadline_ms());
    // The tasks of a batch come and go: it is changed when none of the old ones is left.
    let is_whole =
        outdated.is_empty() && if spec.is_batch() { scene.older.is_none() } else { moving == 0 && serving >= wanted };
    // What comes back did well before: nobody has to look at it first.
    let is_proven = back || from == revision;
    let has_canaries = spec.rollout.canary > 0 && !is_proven && word.is_none();
    let canaries = if has_canaries { spec.rollout.canary } else { u32::MAX };
    let fault = if let Some(held) = held.filter(|held| held.phase == Phase::Failed) {
        // It rests until somebody says more, whatever has become of its tasks since, and whoever is the steward now.
        Some(held.reason.clone().unwrap_or_default())
    } else if too_many && pace.failure_action != FailureAction::Continue {
        Some(format!("{failed} of {total} tasks failed"))
    } else {
        (now.ms >= over_ms && !is_whole && !pauses).then(|| "it made no headway before its deadline".to_string())
    };
    progress.phase = match fault.filter(|_| word != Some(OrderWord::Resume)) {
        _ if order == Some(OrderWord::Pause) => {
            // Whoever goes on with what had failed has to forgive it.
            progress.reason = held.and_then(|held| held.reason.clone());
            Phase::Paused
        }
        // Its last word on a way back stands: what is brought back then has a rollout of its own.
        Some(_) if held.is_some_and(|held| held.phase == Phase::Reverting) => Phase::Reverting,
        Some(reason) => {
            progress.reason = Some(reason);
            // What rests was not taken back when it failed, for what was before it is not known any more.
            let rests = held.is_some_and(|held| held.phase == Phase::Failed);
            match pace.failure_action {
                FailureAction::Rollback if from != revision && !rests => {
                    step.revert = Some(from);
                    Phase::Reverting
                }
                _ => Phase::Failed,
            }
        }
        None if updated >= canaries && !outdated.is_empty() => Phase::Canary,
        None => Phase::Going,
    };

    if progress.phase == Phase::Going {
        if is_whole && is_settled {
            let since = *watch.whole_since.get_or_insert(now.ms);
            let until = since.saturating_add(pace.monitor_ms);
            match spec.rollout.update.is_some() && !spec.is_batch() && now.ms < until {
                true => step.look(until),
                false => progress.phase = Phase::Done,
            }
        } else {
            watch.whole_since = None;
            // What has ended for the new revision counts, though nothing of that runs there yet.
            let changed = wanted.saturating_sub(outdated.len() as u32);
            let left = canaries.saturating_sub(changed);
            // An array that runs as many as it may has no room beside them.
            let is_full = spec.is_batch() && spec.batch.parallelism > 0;
            let order = if is_full { Sequence::StopFirst } else { pace.order };
            let batch = Batch { parallelism: pace.parallelism, delay_ms: pace.delay_ms, order, left };
            batch.go_on(now, wanted, serving, moving, &outdated, &mut watch, &mut step);
        }
        if !is_whole && now.ms < over_ms {
            step.look(over_ms);
        }
    }
    let most = may_be_new(spec, progress.phase, canaries);
    step.restore = (most < u32::MAX && from != revision).then_some((from, most));
    step.watch = watch;
    step.progress = Some(progress);
    step
}

/// The word by which a change goes on, of all that were said of it.
fn goes_on_by(order: Option<OrderWord>, held: Option<&Progress>) -> Option<OrderWord> {
    let said = order.filter(|word| matches!(word, OrderWord::Promote | OrderWord::Resume));
    // What was done once needs no canaries when it is taken up again.
    let done = held.filter(|held| !held.is_on()).map(|_| OrderWord::Promote);
    said.or(held.and_then(|held| held.word)).or(done)
}

/// How many slots may have the new revision before somebody says more, those aside that have had it.
fn may_be_new(spec: &ServiceSpec, phase: Phase, canaries: u32) -> u32 {
    match phase {
        Phase::Canary | Phase::Paused | Phase::Failed => 0,
        // Work that ends, and a gang, begins as its service is now.
        Phase::Going if !spec.is_batch() && !spec.gang => canaries,
        _ => u32::MAX,
    }
}

/// Tasks leave their machine: once their replacements are ready, where two may run at once and a place is found in time.
/// The others end one by one, and are started elsewhere then.
fn leave(now: Now, spec: &ServiceSpec, moving: u32, leaving: Vec<Outdated>, watch: &mut Watch, step: &mut Step) {
    let Some(first) = leaving.first() else { return watch.nothing_leaves() };
    let until = watch.follows_since(now).saturating_add(LEAVE_MS);
    if spec.may_overlap() && now.ms < until {
        step.look(until);
        let (due, later): (Vec<Outdated>, Vec<Outdated>) =
            leaving.into_iter().partition(|one| one.not_before_ms <= now.ms);
        later.iter().for_each(|one| step.look(one.not_before_ms));
        return step.follow.extend(due.into_iter().map(|one| one.slot));
    }
    match watch.lets_leave(now, moving) {
        Ok(()) => step.stop.push((first.owner, first.claim, first.why)),
        Err(due) => step.look(due),
    }
}

struct Batch {
    parallelism: u32,
    delay_ms: u64,
    order: Sequence,
    /// So many more may be changed before somebody says more.
    left: u32,
}

impl Batch {
    #[allow(clippy::too_many_arguments)]
    fn go_on(
        &self,
        now: Now,
        wanted: u32,
        serving: u32,
        moving: u32,
        outdated: &[Outdated],
        watch: &mut Watch,
        step: &mut Step,
    ) {
        let most = if self.parallelism == 0 { wanted } else { self.parallelism };
        if self.delay_ms > 0 && watch.stepped {
            // With a delay one batch ends before the next begins.
            let Some(calm) = watch.calm_since else { return };
            let due = calm.saturating_add(self.delay_ms);
            if now.ms < due {
                return step.look(due);
            }
        } else if self.delay_ms > 0 && moving > 0 {
            return;
        }
        let mut room = most.saturating_sub(moving).min(self.left);
        // So many of those that serve may go.
        let mut spare = (serving + most).saturating_sub(wanted);
        for one in outdated {
            if room == 0 {
                break;
            }
            if one.not_before_ms > now.ms {
                step.look(one.not_before_ms);
                continue;
            }
            match self.order {
                Sequence::StartFirst if one.serves => step.start.push(one.slot.clone()),
                _ if one.serves && spare == 0 => continue,
                _ => {
                    spare -= u32::from(one.serves);
                    step.stop.push((one.owner, one.claim, one.why));
                }
            }
            room -= 1;
            (watch.stepped, watch.calm_since) = (true, None);
        }
    }
}

/// When the rollout of a revision began, wall clock, ms.
pub fn began(progress: Option<&Progress>, revision: u64, now: Now) -> u64 {
    progress.filter(|held| held.to == revision && held.is_on()).map_or(now.wall, |held| held.began)
}

/// Whether some claim of a slot, of a new revision, failed while it was watched. What failed before another revision
/// held the slot, or before the rollout began, was an earlier try of the same; and what has run since before it began is no
/// part of it, however it fares.
pub fn any_failed(now: Now, spec: &ServiceSpec, back: bool, revision: u64, began: u64, entries: &[ClaimEntry]) -> bool {
    let others = entries.iter().filter(|entry| entry.claim.revision != revision);
    let since = others.map(|entry| entry.claim.attempt).max();
    let is_fresh = |entry: &ClaimEntry| match since {
        // A member gone mad may have counted to the end of all attempts.
        Some(since) if since < u32::MAX => entry.claim.attempt > since,
        _ => entry.ended_at(now).unwrap_or(entry.claim.accepted_at) > began,
    };
    let fresh = |entry: &&ClaimEntry| entry.claim.revision == revision && is_fresh(entry);
    entries.iter().filter(fresh).any(|entry| has_failed(spec, back, entry))
}

fn has_failed(spec: &ServiceSpec, back: bool, entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let monitor_ms = spec.rollout.pace(back).monitor_ms;
    let ran = claim.ended_at.unwrap_or(0).saturating_sub(claim.started_at.unwrap_or(u64::MAX));
    match claim.state {
        ClaimState::Exited | ClaimState::Failed => ran <= monitor_ms,
        ClaimState::Running => claim.health == crate::model::Health::Unhealthy,
        _ => false,
    }
}

// Names of release 0.1.0.
#[doc(hidden)]
pub use crate::model::rollout::{Phase, Progress};

#[cfg(test)]
mod tests;
