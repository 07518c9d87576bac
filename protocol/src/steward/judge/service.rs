//! The state of one service that a change concerns.

use std::collections::BTreeSet;

use super::wording::{self, blaming, detail, failed};
use super::{Case, Facts, Look};
use crate::base::ids::PeerId;
use crate::base::injected_bug::ResultBug;
use crate::ledger::index::ClaimEntry;
use crate::ledger::results::{End, Ending, Target};
use crate::membership::State;
use crate::model::rollout::{MONITOR_MS, Phase, Progress};
use crate::model::{ClaimState, Health, Mode, Outcome, Restart, RolloutCommand, ServiceSpec};
use crate::steward::{array, reopen, slot};
use crate::wire::StopReason;

/// A task that has ended this many times since the change is in a crash loop.
const CRASHES: usize = 3;
/// The same for a job with unlimited retries. It often retries on purpose, until another service has started.
const JOB_CRASHES: usize = 8;
/// A job that cannot run usually exits within this time, in ms.
const JOB_START_MS: u64 = 1_000;
/// How long a task from before the change may stay unhealthy, in ms. The change may be what cures it.
const RECOVERY_MS: u64 = 30_000;

#[derive(Debug)]
pub(super) enum Status {
    Done,
    /// A scaling has its tasks, but a failed rollout may have left them at another revision.
    Unproven,
    /// The job has started, and nothing waits for its end.
    JobRuns,
    /// The job had failed before the change, which does not run it again. Nothing waits for it.
    FailedEarlier(End),
    Failed(End),
    AwaitsPromotion,
    Paused,
    /// It waits for a running job, or for a rollout, which has a deadline of its own.
    Busy(String),
    /// Its tasks are ready, and only time is missing.
    Settles(String),
    /// It fails the change if nothing makes progress for this long, in ms.
    Waits {
        reason: String,
        deadline_ms: u64,
    },
}

impl Status {
    /// Whether it suspends the progress deadline, because other services may depend on this one.
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Busy(_) | Self::AwaitsPromotion | Self::Paused)
    }
}

/// The slots of a service, by their state.
#[derive(Default)]
struct Tally {
    /// Whether the tasks of all revisions count.
    is_any_revision: bool,
    wanted: usize,
    succeeded: usize,
    stable: usize,
    /// The slots whose task is ready but not yet stable, and those whose task is not yet ready.
    settling: usize,
    starting: usize,
    /// What the first slot that is not ready waits for.
    reason: Option<String>,
    failure: Option<End>,
    /// The number of slots that had failed for good before the change, and the first of them.
    failed_earlier: usize,
    earlier_failure: Option<End>,
}

pub(super) struct Service<'a> {
    pub case: &'a Case<'a>,
    pub facts: &'a dyn Facts,
    pub name: &'a str,
    pub target: &'a Target,
    /// Whether another service waits for its success.
    pub is_awaited: bool,
    /// How long ago a change last succeeded with this revision, in ms. Only the first look needs it.
    pub proven_ms: Option<u64>,
}

impl Service<'_> {
    pub fn status(&self, look: &mut Look) -> Status {
        let Some(spec) = self.case.document.spec.services.get(self.name) else {
            let deadline_ms = crate::model::rollout::PROGRESS_MS;
            return self
                .leftover(None, &[], false)
                .map_or(Status::Done, |reason| Status::Waits { reason, deadline_ms });
        };
        let slots = match self.case.task {
            Some((slot, _)) => vec![slot.to_string()],
            None => self.facts.slots(self.name, spec),
        };

        let rollout = self.rollout().filter(|_| !slots.is_empty());
        let is_scaling = self.case.request.kind == "scale" && !spec.is_batch();
        let is_halted = rollout.as_ref().is_some_and(|progress| progress.phase == Phase::Failed);
        if is_scaling && is_halted && self.has_failed_before() {
            return self.of_scaling(spec, &slots, look, Status::Unproven);
        }

        // A stopped rollout says more than the crashes that have stopped it.
        let mut tally = self.tally(spec, &slots, false, look);
        let stopped = rollout.as_ref().and_then(|progress| self.rollout_failure(spec, progress));
        if let Some(end) = stopped.or(tally.failure.take()) {
            return Status::Failed(end);
        }

        let status = if spec.is_batch() { self.of_job(spec, tally) } else { self.of_server(spec, tally, rollout) };
        if is_scaling && matches!(status, Status::AwaitsPromotion) {
            return self.of_scaling(spec, &slots, look, status);
        }
        if !matches!(status, Status::Done | Status::JobRuns) {
            return status;
        }
        self.leftover(Some(spec), &slots, false).map_or(status, |reason| waits(spec, reason))
    }

    /// Whether an earlier change has failed since the service got its revision. Otherwise a scaling has cut the release
    /// short, and must report its failure.
    fn has_failed_before(&self) -> bool {
        let log = self.case.document.results();
        for (id, request) in log.requests().rev().filter(|(_, request)| request.place < self.case.request.place) {
            let Some(target) = request.targets.get(self.name) else { continue };
            let has_failed = log.end(id).is_some_and(|end| end.ending == Ending::Failed);
            if has_failed || target.is_revised {
                return has_failed && target.revision == self.revision();
            }
        }
        false
    }

    /// The state of a scaling while a rollout is held up, so that added slots get the previous revision. It is
    /// `reached` once every slot has a stable task of any revision, and the surplus tasks have stopped.
    fn of_scaling(&self, spec: &ServiceSpec, slots: &[String], look: &mut Look, reached: Status) -> Status {
        let tally = self.tally(spec, slots, true, look);
        if let Some(end) = tally.failure {
            return Status::Failed(end);
        }

        match self.of_server(spec, tally, None) {
            Status::Done => self.leftover(Some(spec), slots, true).map_or(reached, |reason| waits(spec, reason)),
            status => status,
        }
    }

    fn full_name(&self) -> String {
        format!("{}.{}", self.case.document.app.name, self.name)
    }

    fn revision(&self) -> Option<u64> {
        self.case.document.revisions.get(self.name).copied()
    }

    /// Whether something happened since the change. `at` is on the clock of `machine`, which may be wrong.
    fn is_recent(&self, machine: &PeerId, at: u64, look: &Look) -> bool {
        self.facts.clock(machine).saturating_sub(at) <= look.age_ms
    }

    fn is_new(&self, entry: &ClaimEntry, look: &Look) -> bool {
        self.case.task.is_some() || self.is_recent(&entry.owner, entry.claim.accepted_at, look)
    }

    fn tally(&self, spec: &ServiceSpec, slots: &[String], is_any_revision: bool, look: &mut Look) -> Tally {
        let mut tally = Tally { is_any_revision, wanted: slots.len(), ..Tally::default() };
        for slot in slots {
            self.count(spec, slot, look, &mut tally);
        }
        look.ready += tally.succeeded + tally.stable + tally.settling;
        tally
    }

    /// Adds one slot to the tally.
    fn count(&self, spec: &ServiceSpec, slot: &str, look: &mut Look, tally: &mut Tally) {
        // A restarted task keeps its revision while a rollout is paused.
        let is_meant = |revision: u64, attempt: u32| match self.case.task {
            Some((_, stopped)) => attempt > stopped,
            None => Some(revision) == self.revision(),
        };
        let recorded = self.case.document.outcome(self.name, slot);
        let own_outcome = recorded.filter(|outcome| is_meant(outcome.revision, outcome.attempt));

        // Attempts from before another revision's outcome belong to an earlier deploy of the same specification.
        let floor = recorded.filter(|_| own_outcome.is_none()).map_or(0, |outcome| outcome.attempt);
        let entries = self.facts.claims(self.name).get(slot).into_iter().flatten();
        let entries: Vec<&ClaimEntry> = entries
            .filter(|entry| tally.is_any_revision || is_meant(entry.claim.revision, entry.claim.attempt))
            .filter(|entry| entry.claim.attempt > floor || !entry.claim.state.has_ended())
            .collect();

        // The end of another revision's task does not finish the slot.
        let own_outcome = own_outcome.filter(|outcome| still_counts(self.facts, self.name, spec, outcome));
        let outcome = final_outcome(spec, slot, own_outcome, &entries);
        if let Some(outcome) = outcome.filter(|outcome| is_meant(outcome.revision, outcome.attempt)) {
            return self.count_finished(spec, &outcome, &entries, look, tally);
        }

        let is_ready = |entry: &&ClaimEntry| slot::serves(entry) && self.facts.state(&entry.owner) == State::Alive;
        let ready: Vec<&ClaimEntry> = entries.iter().copied().filter(is_ready).collect();
        let mut is_stable = false;
        for entry in &ready {
            is_stable |= self.is_stable(spec, entry, look);
        }

        // A job that retries is ready and stable during each attempt.
        if !is_stable || spec.is_batch() {
            let failure = self.crash_loop(spec, slot, &entries, look).or(self.unhealthy(slot, &entries, look));
            tally.failure = tally.failure.take().or(failure);
        }

        if is_stable {
            tally.stable += 1;
        } else if !ready.is_empty() {
            tally.settling += 1;
        } else {
            let live = entries.iter().copied().filter(|entry| entry.claim.state < ClaimState::Stopping);
            let live = live.max_by_key(|entry| entry.claim.attempt);
            tally.starting += usize::from(live.is_some());
            tally.reason.get_or_insert_with(|| self.why_not_ready(slot, live));
        }
    }

    fn count_finished(
        &self,
        spec: &ServiceSpec,
        outcome: &Outcome,
        entries: &[&ClaimEntry],
        look: &Look,
        tally: &mut Tally,
    ) {
        if outcome.exit_code == Some(0) && !outcome.lost {
            tally.succeeded += 1;
            return;
        }

        let has_just_ended =
            outcome.machine.zip(outcome.ended_at).is_some_and(|(by, at)| self.is_recent(&by, at, look));
        let is_earlier = spec.is_batch() && !self.target.is_revised && !has_just_ended;
        let is_tolerated = is_earlier && !self.is_awaited;
        tally.failed_earlier += usize::from(is_tolerated);

        let entry = entries.iter().copied().find(|entry| entry.claim.attempt == outcome.attempt);
        let first = if is_tolerated { &mut tally.earlier_failure } else { &mut tally.failure };
        first.get_or_insert_with(|| {
            let noun = if spec.is_batch() { "the job " } else { "" };
            let predicate = if is_earlier { "is unchanged and had already failed" } else { "has failed" };
            let end = wording::outcome(outcome, entry.map(|entry| &*entry.claim));
            let reason = format!("{noun}{}.{} {predicate}: {end}", self.full_name(), outcome.slot);
            blaming(End { slot: Some(outcome.slot.clone()), ..failed(self.name, reason) }, entry)
        });
    }

    /// Whether a task that is ready has been so for long enough.
    fn is_stable(&self, spec: &ServiceSpec, entry: &ClaimEntry, look: &mut Look) -> bool {
        // The check may be the image's. Open ports alone do not make a task healthy.
        let is_checked = entry.claim.health == Health::Healthy;
        let mut wait_ms = match spec.is_batch() {
            _ if self.case.bug == Some(ResultBug::SkipStability) => 0,
            true if is_checked => 0,
            true => JOB_START_MS,
            false if is_checked && spec.rollout.update.is_none() => 0,
            false => spec.stable_after_ms(),
        };

        // Nobody has watched a task from before the change, and waiting for it again would slow down every scaling.
        if look.is_first && (look.trusts_ages || !self.is_new(entry, look)) {
            let ran_ms = entry.claim.started_at.map_or(0, |at| self.facts.clock(&entry.owner).saturating_sub(at));

            // A claim does not say when its task became ready. Unless an earlier success has covered the task, that
            // may have been as late as its start deadline.
            let is_covered = self.proven_ms.is_some_and(|proven_ms| proven_ms <= ran_ms);
            let is_trusted = look.trusts_ages || is_covered || spec.is_batch();
            let ready_ms = if is_trusted { ran_ms } else { ran_ms.saturating_sub(spec.start_deadline_ms()) };
            wait_ms = wait_ms.saturating_sub(ready_ms);
        }
        look.has_lasted(entry.claim.id, true, wait_ms)
    }

    fn crash_loop(&self, spec: &ServiceSpec, slot: &str, entries: &[&ClaimEntry], look: &Look) -> Option<End> {
        let limit = match spec.is_batch() {
            false => CRASHES,
            // Its retries end by themselves. Only the steward can tell whether a gang starts again.
            true if spec.batch.retries.is_some() || spec.restart == Restart::No => return None,
            // Each attempt looks like progress, and others would wait for its success forever.
            true if self.is_awaited && look.age_ms < spec.rollout.progress_deadline_ms() => return None,
            true => JOB_CRASHES,
        };

        let has_crashed = |entry: &&ClaimEntry| {
            let claim = &entry.claim;
            let was_replaced = claim.state.has_ended() && StopReason::of_claim(claim) == Some(StopReason::Unhealthy);
            (was_replaced || matches!(claim.state, ClaimState::Exited | ClaimState::Failed)) && self.is_new(entry, look)
        };
        let ends: Vec<&ClaimEntry> = entries.iter().copied().filter(has_crashed).collect();
        let last = ends.iter().copied().max_by_key(|entry| entry.claim.attempt).filter(|_| ends.len() >= limit)?;

        let task = format!("{}.{slot}", self.full_name());
        let times = ends.len();
        let reason = if ends
            .iter()
            .all(|entry| entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0))
        {
            format!("{task} keeps exiting with code 0: it ended {times} times")
        } else if last.claim.state == ClaimState::Failed && last.claim.started_at.is_none() {
            // Its program has not run, as when a secret is missing.
            format!("{task} cannot start{}", detail(last.claim.reason.as_deref()))
        } else {
            let why = detail(last.claim.reason.as_deref());
            format!("{task} keeps crashing: it ended {times} times; last state: {}{why}", wording::state(&last.claim))
        };
        Some(blaming(failed(self.name, reason), Some(last)))
    }

    /// The failure of a slot whose task stays unhealthy. A slow start may fail its first checks, so that takes a while.
    fn unhealthy(&self, slot: &str, entries: &[&ClaimEntry], look: &mut Look) -> Option<End> {
        let entry = entries.iter().copied().find(|entry| {
            let is_alive = self.facts.state(&entry.owner) == State::Alive;
            is_alive && entry.claim.state == ClaimState::Running && entry.claim.health == Health::Unhealthy
        })?;
        let wait_ms = if self.target.is_revised || self.is_new(entry, look) { MONITOR_MS } else { RECOVERY_MS };
        if !look.has_lasted(entry.claim.id, false, wait_ms) {
            return None;
        }

        let reason = format!("{}.{slot} is unhealthy{}", self.full_name(), detail(entry.claim.reason.as_deref()));
        Some(blaming(failed(self.name, reason), Some(entry)))
    }

    fn why_not_ready(&self, slot: &str, live: Option<&ClaimEntry>) -> String {
        let task = format!("{}.{slot}", self.full_name());
        match live {
            None => format!("{task} has not started{}", detail(self.facts.obstacle(self.name).as_deref())),
            Some(entry) if self.facts.state(&entry.owner) != State::Alive => {
                format!("the machine of {task} is not responding")
            }
            Some(entry) => {
                let state = if entry.claim.state == ClaimState::Running { "not ready" } else { "starting" };
                format!("{task} is {state}{}", detail(entry.claim.reason.as_deref()))
            }
        }
    }

    /// The unfinished rollout to the present revision. Its phase follows a command that the steward has yet to report on.
    fn rollout(&self) -> Option<Progress> {
        let mut progress = self.facts.progress(self.name)?;
        if Some(progress.to) != self.revision() || !progress.is_on() || self.case.task.is_some() {
            return None;
        }

        let order = self.case.document.orders.get(self.name).filter(|order| order.revision == progress.to);
        progress.phase = match (progress.phase, order.map(|order| order.word)) {
            (_, Some(RolloutCommand::Pause)) => Phase::Paused,
            (Phase::Paused, _) | (Phase::Failed | Phase::Canary, Some(RolloutCommand::Resume)) => Phase::Going,
            (Phase::Canary, Some(RolloutCommand::Promote)) => Phase::Going,
            (phase, _) => phase,
        };
        Some(progress)
    }

    fn rollout_failure(&self, spec: &ServiceSpec, progress: &Progress) -> Option<End> {
        let Progress { updated, total, .. } = *progress;
        let is_revised = self.target.is_revised;
        let service = self.full_name();

        let reason = match (progress.phase, &progress.blocked) {
            // With all tasks updated, an earlier failure holds nothing back, so the tasks decide.
            (Phase::Failed, _) if is_revised || (updated < total && !spec.is_batch()) => {
                let verb = if is_revised { "stopped" } else { "had already stopped" };
                let cause = wording::line(progress.reason.as_deref().unwrap_or("too many tasks failed"));
                format!("rollout of {service} {verb} with {updated} of {total} tasks updated: {cause}")
            }
            // A user who repeats a deploy may have removed the cause, so only the first deploy fails at once.
            (Phase::Going, Some(blocked)) if is_revised && progress.failed > 0 => {
                format!("cannot update {service}: {}", wording::line(blocked))
            }
            _ => return None,
        };

        let blamed = wording::last_failure(self.facts, self.name, self.revision());
        let why = blamed
            .filter(|entry| entry.claim.health == Health::Unhealthy)
            .and_then(|entry| entry.claim.reason.as_deref());
        Some(blaming(failed(self.name, reason + &detail(why)), blamed))
    }

    fn of_server(&self, spec: &ServiceSpec, tally: Tally, rollout: Option<Progress>) -> Status {
        let service = self.full_name();
        let is_up = tally.stable + tally.succeeded == tally.wanted;
        let settles = || format!("the new tasks of {service} are ready, and must stay so");

        let Some(progress) = rollout.filter(|progress| progress.phase != Phase::Failed) else {
            return match tally.reason {
                Some(reason) => waits(spec, reason),
                None if is_up => Status::Done,
                None => Status::Settles(settles()),
            };
        };

        let canaries = (spec.rollout.canary as usize).clamp(1, tally.wanted.max(1));
        let reason = match (&progress.blocked, tally.reason) {
            (Some(blocked), _) => format!("the rollout of {service} waits: {}", wording::line(blocked)),
            (None, Some(reason)) => reason,
            (None, None) => settles(),
        };
        match progress.phase {
            Phase::Paused => Status::Paused,
            Phase::Canary if tally.settling + tally.starting == 0 && tally.stable >= canaries => {
                Status::AwaitsPromotion
            }
            Phase::Canary if tally.settling >= 1 && tally.starting == 0 => Status::Settles(settles()),
            Phase::Canary => waits(spec, reason),
            _ if is_up && self.case.bug == Some(ResultBug::SkipStability) => Status::Done,
            // A resumed rollout has no deadline.
            _ if progress.word == Some(RolloutCommand::Resume) && !is_up => waits(spec, reason),
            // The steward can still stop the rollout or roll it back.
            _ => Status::Busy(reason),
        }
    }

    fn of_job(&self, spec: &ServiceSpec, tally: Tally) -> Status {
        let job = self.full_name();
        let finished = tally.succeeded + tally.failed_earlier;
        if finished == tally.wanted {
            return tally.earlier_failure.map_or(Status::Done, Status::FailedEarlier);
        }

        // The later tasks of a large job may start only when earlier ones have ended.
        let has_started = tally.succeeded > 0 || (tally.stable > 0 && tally.starting == 0);
        let runs = tally.stable + tally.settling > 0;
        match tally.reason {
            _ if self.is_awaited && runs => {
                Status::Busy(format!("the job {job} runs: {finished} of {} tasks have succeeded", tally.wanted))
            }
            _ if !self.is_awaited && has_started => Status::JobRuns,
            Some(reason) if tally.settling == 0 => waits(spec, reason),
            _ => Status::Settles(format!("the job {job} has just started")),
        }
    }

    /// Names a task that the change ends, and that still runs. Runs keep their revision, and no one knows about the tasks
    /// of a machine that is down.
    fn leftover(&self, spec: Option<&ServiceSpec>, slots: &[String], is_any_revision: bool) -> Option<String> {
        if self.case.task.is_some() {
            return None;
        }

        // The slots of a global service come and go with the machines.
        let keeps_others = spec.is_some_and(|spec| spec.mode == Mode::Global && spec.replicas > 0);
        let wanted: BTreeSet<&String> = slots.iter().collect();
        let own = self.facts.claims(self.name).iter().filter(|(slot, _)| array::parts(slot).0.is_none());
        for (slot, entries) in own {
            let is_left = |entry: &ClaimEntry| {
                let is_outdated = !is_any_revision && Some(entry.claim.revision) != self.revision();
                let is_old = is_outdated || !(keeps_others || wanted.contains(slot));
                is_old && !entry.claim.state.has_ended() && self.facts.state(&entry.owner) <= State::Suspect
            };
            if entries.iter().any(is_left) {
                return Some(format!("the old task {}.{slot} has not stopped", self.full_name()));
            }
        }
        None
    }
}

fn waits(spec: &ServiceSpec, reason: String) -> Status {
    Status::Waits { reason, deadline_ms: spec.rollout.progress_deadline_ms() }
}

/// The outcome of a slot that gets no further task, also if the steward has not recorded it yet.
fn final_outcome(
    spec: &ServiceSpec,
    slot: &str,
    recorded: Option<&Outcome>,
    entries: &[&ClaimEntry],
) -> Option<Outcome> {
    if let Some(outcome) = recorded {
        return Some(outcome.clone());
    }

    // The whole gang may start again, until its steward records the outcomes.
    let counted = entries.iter().copied().filter(|entry| !is_outlived(spec, entry, entries));
    let last = array::last(spec, counted).filter(|_| !spec.restarts_together())?;
    Some(slot::outcome(slot, last, last.claim.revision, false))
}

/// Whether a server's task has failed without finishing its slot, such as the successor of a task that keeps working.
fn is_outlived(spec: &ServiceSpec, entry: &ClaimEntry, entries: &[&ClaimEntry]) -> bool {
    let claim = &entry.claim;
    if !spec.is_ending_server() || !claim.state.has_ended() || claim.exit_code == Some(0) {
        return false;
    }

    let is_later = |other: &ClaimEntry| spec.batch.retries.is_none() && other.claim.attempt > claim.attempt;
    entries.iter().any(|other| other.claim.state < ClaimState::Stopping || is_later(other))
}

/// Whether a recorded outcome stands. The steward withdraws one that the present restart policy would not produce.
pub(super) fn still_counts(facts: &dyn Facts, service: &str, spec: &ServiceSpec, outcome: &Outcome) -> bool {
    let is_of_run = array::parts(&outcome.slot).0.is_some();
    let entries = facts.claims(service).get(&outcome.slot).map(Vec::as_slice).unwrap_or_default();
    is_of_run || reopen::withdrawal(spec, outcome, entries).is_none()
}
