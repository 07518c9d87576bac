//! Pipelines: decides which step of each run may start, and when a run has ended.
//!
//! The schedule of the first step sees a run as a whole, so its policies and its cursor cover all steps. Each step
//! then gets its share of the due runs as a [`Turn`]. All steps of a run use the same name in their slots.
//!
//! # Invariants
//!
//! - A step starts only after each step that it waits for has succeeded in the same run.
//! - Everything follows from the ledger. Machines keep the claims of the runs in [`Pipeline::needed_runs`].

use std::collections::{BTreeMap, BTreeSet};

use super::cron::{self, Due, LATE_MS};
use super::overlap::{PipelineRequests, RequestedRuns};
use super::reconcile::{Plan, Wait};
use super::run::Job;
use super::{array, reopen};
use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::ledger::Document;
use crate::ledger::document::RUNS_MAX;
use crate::ledger::index::Slots;
use crate::model::job_state::{JobState, TaskCounts};
use crate::model::schedule::{instant_of, slot_of};
use crate::model::{Overlap, RequestedRun, Schedule, ServiceSpec};

/// The variable in which an award names the first step of its pipeline. The task does not get it.
pub(crate) const FIRST_STEP: &str = "RIALTO_FIRST_STEP";

/// How far one step of one run has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The step joined the pipeline after the run's time, and so is no part of it.
    Absent,
    /// An earlier step has not ended.
    Waiting,
    /// The step may start.
    Due,
    Active,
    Succeeded,
    /// The claims of the first step are gone, but a later step proves that it has succeeded.
    Forgotten,
    /// All its tasks have ended, and some have failed or were cancelled.
    Broken,
    /// An earlier step is broken. Only a retry of that step lets this one start.
    Blocked,
    /// The step is not completed, because it was stopped, the run was replaced, or the schedule has changed.
    Dropped,
}

impl Stage {
    /// Whether the step has tasks that run or will run.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Stage::Waiting | Stage::Due | Stage::Active)
    }
}

/// What a pipeline reads besides its document.
pub(crate) struct Facts<'a, 'f> {
    /// `wall` must be the time according to the majority of machines.
    pub now: Now,
    /// The cursor of the first step, in ms since the Unix epoch.
    pub cursor: u64,
    /// The claims of a service.
    pub claims: &'f dyn Fn(&str) -> &'a Slots,
    /// Whether the tasks of a service on a machine are lost.
    pub is_lost: &'f dyn Fn(&ServiceSpec, &PeerId) -> bool,
    /// An injected bug: no step waits for another.
    pub jumps_gates: bool,
}

/// The tasks of one step in one run.
#[derive(Debug)]
struct Tally {
    /// An unfinished task counts as queued.
    counts: TaskCounts,
    has_claims: bool,
    has_outcomes: bool,
    /// Whether the document asks for an unfinished task, through a request or a retry.
    is_owed: bool,
    /// When the last task ended, in ms since the Unix epoch.
    ended: u64,
}

/// One service of a pipeline.
pub(crate) struct Step<'a> {
    pub name: &'a str,
    pub spec: &'a ServiceSpec,
    pub claims: &'a Slots,
    /// The positions of the steps that it waits for.
    awaited: Vec<usize>,
    /// The step is no part of the runs before this time, in ms since the Unix epoch.
    joined_at: u64,
    /// By the name of each run of which the ledger has any trace in this step.
    tallies: BTreeMap<String, Tally>,
}

impl Step<'_> {
    /// The number of tasks that the step has in a run: the number that it began with, else its current one.
    pub(crate) fn size(&self, run: &str) -> u32 {
        self.tallies.get(run).map_or_else(|| self.spec.run_size(), |tally| tally.counts.total())
    }
}

/// One scheduled or requested run of a pipeline.
#[derive(Debug)]
struct Run {
    /// Its scheduled time or the time of the request, in ms since the Unix epoch.
    at: u64,
    is_scheduled: bool,
    /// In the order of the steps.
    stages: Vec<Stage>,
}

impl Run {
    fn is_open(&self) -> bool {
        self.stages.iter().any(|stage| stage.is_open())
    }
}

/// The state of a pipeline at one moment.
pub(crate) struct Pipeline<'a> {
    document: &'a Document,
    schedule: &'a Schedule,
    now: Now,
    cursor: u64,
    /// Each step comes after those that it waits for.
    pub steps: Vec<Step<'a>>,
    runs: BTreeMap<String, Run>,
}

/// The share of one step in the runs of its pipeline.
#[derive(Clone, Debug, Default)]
pub(crate) struct Turn {
    /// The schedule's decisions, reduced to the runs in which the step may have tasks.
    pub due: Due,
    pub requests: PipelineRequests,
    /// The runs in which the step must start no task, even if a user has asked for a retry.
    barred: BTreeSet<String>,
    /// Those of them in which its turn will not come.
    given_up: BTreeSet<String>,
    /// Whether a replaced run still has a task in some step.
    awaits_replaced: bool,
}

impl Turn {
    /// Whether the task of a slot will not start, and so is not pending although the document asks for it.
    pub(crate) fn has_given_up(&self, slot: &str) -> bool {
        array::parts(slot).0.is_some_and(|run| self.given_up.contains(run))
    }

    /// Takes the tasks that must wait for other steps out of a plan.
    pub(crate) fn withhold(&self, plan: &mut Plan) {
        let is_barred = |slot: &str| array::parts(slot).0.is_some_and(|run| self.barred.contains(run));
        let awaited = if self.awaits_replaced { "the previous run to end" } else { "an earlier step to succeed" };

        plan.missing.retain(|slot| !self.has_given_up(&slot.slot));
        for slot in plan.missing.extract_if(.., |slot| self.awaits_replaced || is_barred(&slot.slot)) {
            plan.waits.insert(slot.slot, Wait::Depends(format!("waiting for {awaited}")));
        }
    }
}

impl<'a> Pipeline<'a> {
    /// The pipeline that begins with the service `first`, if there is one.
    pub(crate) fn new(document: &'a Document, first: &str, facts: &Facts<'a, '_>) -> Option<Self> {
        let names = document.spec.steps_of(first);
        let schedule = document.spec.services.get(*names.first()?)?.schedule.as_ref()?;
        let steps = names.iter().map(|name| read_step(document, name, &names, facts)).collect();
        let mut pipeline =
            Self { document, schedule, now: facts.now, cursor: facts.cursor, steps, runs: BTreeMap::new() };

        // A request for a later step runs only that step.
        let requested = document.runs.get(first).into_iter().flatten();
        let mut times: BTreeMap<&str, u64> = requested.map(|(name, run)| (name.as_str(), run.at)).collect();
        for name in pipeline.steps.iter().flat_map(|step| step.tallies.keys()) {
            if let Some(instant) = instant_of(name) {
                times.insert(name, instant);
            }
        }

        let newest = times.values().map(|at| pipeline.past(*at)).max().unwrap_or(0);
        let advanced = times.iter().filter(|(name, _)| pipeline.ended(name) > 0);
        let newest_advanced = advanced.map(|(_, at)| pipeline.past(*at)).max().unwrap_or(0);

        let mut runs = BTreeMap::new();
        for (name, at) in times {
            let is_scheduled = instant_of(name).is_some();
            let is_replaced = schedule.overlap == Overlap::Replace && at < newest;
            let is_left_behind = match is_scheduled {
                true => at <= pipeline.settled() && !pipeline.may_resume(name, at),
                false => pipeline.was_idle_before(name, at, newest_advanced),
            };

            let stages = pipeline.stages_of(name, at, is_replaced || is_left_behind, facts.jumps_gates);
            runs.insert(name.to_string(), Run { at, is_scheduled, stages });
        }
        pipeline.runs = runs;
        Some(pipeline)
    }

    /// A time, or 0 if it was taken while the clocks were ahead and so says nothing.
    fn past(&self, at: u64) -> u64 {
        if at > self.now.wall.saturating_add(LATE_MS) { 0 } else { at }
    }

    /// The time up to which the schedule no longer looks at its runs.
    fn settled(&self) -> u64 {
        self.past(self.cursor.max(self.schedule.since))
    }

    /// Whether the cursor has passed no scheduled time after this one. Such a run keeps its claims.
    fn is_last_settled(&self, instant: u64) -> bool {
        let next = || self.schedule.instants()?.after(instant);
        instant > self.schedule.since && next().is_none_or(|next| next > self.cursor)
    }

    /// Whether a retry may continue a run behind the cursor. Only a retry or a cancellation gives it outcomes. An older
    /// run may have lost claims, so its finished steps could look as if they had never started.
    fn may_resume(&self, name: &str, instant: u64) -> bool {
        self.tallies(name).any(|tally| tally.has_outcomes) && self.is_last_settled(instant)
    }

    /// Whether a run that was requested `at` has been idle since well before the time `later`. No cursor passes such
    /// a run, so a deploy that removes its broken step would otherwise continue it, however old it is.
    fn was_idle_before(&self, run: &str, at: u64, later: u64) -> bool {
        let is_idle = self.tallies(run).all(|tally| !tally.is_owed && tally.counts.running == 0);
        is_idle && self.ended(run).max(at).saturating_add(LATE_MS) < later
    }

    fn tallies(&self, run: &str) -> impl Iterator<Item = &Tally> {
        self.steps.iter().filter_map(move |step| step.tallies.get(run))
    }

    /// The stage of each step in a run. `is_over` means that the run gets no further tasks.
    fn stages_of(&self, run: &str, at: u64, is_over: bool, jumps_gates: bool) -> Vec<Stage> {
        let mut stages: Vec<Stage> = Vec::with_capacity(self.steps.len());
        for step in &self.steps {
            let tally = step.tallies.get(run);
            let is_first = stages.is_empty();

            // A start or a new schedule moves `since`, so a run that was dropped stays so.
            let since = step.spec.schedule.as_ref().map_or(0, |schedule| self.past(schedule.since));
            let is_stopped = !is_first && (step.spec.replicas == 0 || at < since);
            let is_owed = tally.is_some_and(|tally| tally.is_owed);
            let awaits = |wanted: fn(Stage) -> bool| step.awaited.iter().any(|index| wanted(stages[*index]));

            // A step that is retried together with an earlier one waits for it again.
            let is_unfinished = |stage: Stage| stage.is_open() || matches!(stage, Stage::Broken | Stage::Blocked);
            let waits_again = is_owed && awaits(is_unfinished);

            let stage = match tally {
                Some(tally) if tally.counts.running > 0 => Stage::Active,
                Some(tally) if tally.counts.succeeded == tally.counts.total() => Stage::Succeeded,
                Some(tally) if tally.counts.queued == 0 => Stage::Broken,
                Some(tally) if tally.has_claims && is_over && !is_owed => Stage::Dropped,
                Some(tally) if tally.has_claims && !waits_again => Stage::Active,
                None if is_first && self.tallies(run).any(|later| later.has_claims) => Stage::Forgotten,
                None if at < self.past(step.joined_at) => Stage::Absent,
                _ if awaits(|stage| matches!(stage, Stage::Broken | Stage::Blocked)) => Stage::Blocked,
                _ if awaits(|stage| matches!(stage, Stage::Dropped | Stage::Absent)) => Stage::Dropped,
                _ if (is_over || is_stopped) && !is_owed => Stage::Dropped,
                _ if awaits(Stage::is_open) && !jumps_gates => Stage::Waiting,
                _ => Stage::Due,
            };
            stages.push(stage);
        }
        stages
    }

    /// The stage of each step in a run. A scheduled time without any trace has its first step due.
    pub(crate) fn stages(&self, run: &str) -> Vec<Stage> {
        match self.runs.get(run) {
            Some(known) => known.stages.clone(),
            None => self.stages_of(run, instant_of(run).unwrap_or(0), false, false),
        }
    }

    /// A step that the step `name` waits for, and that has ended without success in a run.
    pub(crate) fn broken_before(&self, name: &str, run: &str) -> Option<&'a str> {
        let stages = &self.runs.get(run)?.stages;
        let step = self.steps.iter().find(|step| step.name == name)?;

        let is_broken = |index: &usize| matches!(stages[*index], Stage::Broken | Stage::Blocked | Stage::Dropped);
        step.awaited.iter().copied().find(is_broken).map(|index| self.steps[index].name)
    }

    /// The name of the latest run that has ended.
    pub(crate) fn last_ended(&self, only_scheduled: bool) -> Option<&str> {
        let ended = self.runs.iter().filter(|(_, run)| !run.is_open() && (run.is_scheduled || !only_scheduled));
        ended.max_by_key(|(_, run)| self.past(run.at)).map(|(name, _)| name.as_str())
    }

    /// The cursor that covers the scheduled runs which have ended in all steps, in ms since the Unix epoch. It also
    /// covers an open run that a later one has overtaken.
    pub(crate) fn ended_through(&self) -> u64 {
        let latest = self.last_ended(true).and_then(instant_of).filter(|at| *at <= self.now.wall);
        self.due(&self.requests()).settled.max(latest.unwrap_or(0))
    }

    /// The scheduled runs whose claims machines must keep, because they may go on or show the latest result. The claims
    /// of any other run may be incomplete.
    pub(crate) fn needed_runs(&self) -> BTreeSet<String> {
        let scheduled = self.runs.iter().filter(|(_, run)| run.is_scheduled);
        let recent =
            scheduled.filter(|(_, run)| run.at > self.settled() || run.is_open() || self.is_last_settled(run.at));
        recent.map(|(name, _)| name.as_str()).chain(self.last_ended(true)).map(String::from).collect()
    }

    /// Whether the ledger has a trace of a run of the pipeline.
    pub(crate) fn knows(&self, run: &str) -> bool {
        self.runs.contains_key(run)
    }

    /// The requested runs whose turn has come in a later step, each with that step and the request to record for it.
    pub(crate) fn releases(&self) -> Vec<(String, String, RequestedRun)> {
        let mut found = Vec::new();
        for (name, run) in self.runs.iter().filter(|(_, run)| !run.is_scheduled) {
            for (step, stage) in self.steps.iter().zip(&run.stages) {
                let is_recorded = self.document.runs.get(step.name).is_some_and(|runs| runs.contains_key(name));
                if *stage == Stage::Due && !is_recorded {
                    found.push((
                        step.name.to_string(),
                        name.clone(),
                        RequestedRun { at: run.at, size: step.size(name) },
                    ));
                }
            }
        }
        found
    }

    /// The share of the step `name`. `None` if the pipeline has no such step.
    pub(crate) fn turn(&self, name: &str) -> Option<Turn> {
        let index = self.steps.iter().position(|step| step.name == name)?;
        let step = &self.steps[index];

        let mut requests = self.requests();
        let mut due = self.due(&requests);
        let awaits_replaced = index == 0 && self.has_replaced_request(&due);

        if index == 0 {
            // The first step keeps the runs that it has finished, because they make a requested run wait.
            due.run.retain(|instant| self.stages(&slot_of(*instant))[0] != Stage::Forgotten);
        } else {
            // A later step only learns which run replaces the others. The first step reports the skipped times.
            let newest = due.run.last().map(|instant| (*instant, String::new()));
            requests = PipelineRequests { latest: requests.latest.max(newest), ..PipelineRequests::default() };
            due.passed.clear();

            let is_wanted = |stage: Stage| matches!(stage, Stage::Due | Stage::Active);
            due.run.retain(|instant| self.runs.get(&slot_of(*instant)).is_some_and(|run| is_wanted(run.stages[index])));

            // A retry reopens a run behind the cursor. The steps after the retried one have no other way to start.
            for (name, run) in &self.runs {
                let is_resumed = run.is_scheduled && run.at <= self.settled() && self.may_resume(name, run.at);
                let is_owed = step.tallies.get(name).is_some_and(|tally| tally.is_owed);
                if is_resumed && !is_owed && is_wanted(run.stages[index]) {
                    due.run.insert(0, run.at);
                }
            }
        }

        let size = |(name, tally): (&String, &Tally)| Some((instant_of(name)?, tally.counts.total()));
        due.sizes = step.tallies.iter().filter_map(size).collect();

        let is_barred = |stage: Stage| index > 0 && matches!(stage, Stage::Waiting | Stage::Blocked | Stage::Dropped);
        let barred = self.runs.iter().filter(|(_, run)| is_barred(run.stages[index]));
        let given_up = barred.clone().filter(|(_, run)| !run.stages[index].is_open());
        let given_up = given_up.map(|(name, _)| name.clone()).collect();
        let barred = barred.map(|(name, _)| name.clone()).collect();
        Some(Turn { due, requests, barred, given_up, awaits_replaced })
    }

    /// Evaluates the schedule for whole runs.
    fn due(&self, requests: &PipelineRequests) -> Due {
        let size = self.steps.iter().map(|step| step.spec.run_size()).fold(0, u32::saturating_add);
        let whole = |(name, run): (&String, &Run)| {
            let live = self.tallies(name).any(|tally| tally.counts.running > 0);
            (run.at, cron::Run { settled: !run.is_open(), live, ended: self.ended(name), size })
        };
        let runs = self.runs.iter().filter(|(_, run)| run.is_scheduled).map(whole).collect();

        let first = &self.steps[0];
        let outcome = |slot: &str| self.document.outcome(first.name, slot);
        let requested =
            RequestedRuns::new(self.now, first.spec, self.document.runs.get(first.name), outcome, first.claims);

        let tasks_per_run = if first.spec.replicas == 0 { 0 } else { size };
        cron::due_among(self.now, tasks_per_run, self.schedule, self.cursor, runs, &requested.within(requests))
    }

    /// When the last task of a run ended, in ms since the Unix epoch.
    fn ended(&self, run: &str) -> u64 {
        self.tallies(run).map(|tally| tally.ended).max().unwrap_or(0)
    }

    /// What the overlap policy must know about the requested runs beyond one step.
    fn requests(&self) -> PipelineRequests {
        let mut requests = PipelineRequests::default();
        if self.schedule.overlap == Overlap::Allow {
            return requests;
        }

        for (name, run) in self.runs.iter().filter(|(_, run)| !run.is_scheduled) {
            let request = (self.past(run.at), name.clone());
            if !run.is_open() {
                requests.ended = requests.ended.max(self.ended(name));
            } else if !run.stages[0].is_open() {
                requests.in_later_steps.push(request.clone());
            }
            requests.latest = requests.latest.take().max(Some(request));
        }

        // A scheduled run that has ended has still replaced the requests before it.
        let scheduled = self.runs.values().filter(|run| run.is_scheduled).map(|run| self.past(run.at)).max();
        requests.latest = requests.latest.take().max(scheduled.map(|instant| (instant, String::new())));
        requests
    }

    /// Whether a requested run that a newer run replaces still has a task.
    fn has_replaced_request(&self, due: &Due) -> bool {
        if self.schedule.overlap != Overlap::Replace {
            return false;
        }

        let newest = self.runs.values().map(|run| self.past(run.at)).chain(due.run.iter().copied()).max();
        let mut replaced = self.runs.iter().filter(|(_, run)| !run.is_scheduled && Some(run.at) < newest);
        replaced.any(|(name, _)| self.tallies(name).any(|tally| tally.counts.running > 0))
    }
}

/// Reads the runs of the step `name`. `names` lists all steps in order.
fn read_step<'a>(document: &'a Document, name: &'a str, names: &[&str], facts: &Facts<'a, '_>) -> Step<'a> {
    let spec = &document.spec.services[name];
    let claims = (facts.claims)(name);
    let requested = document.runs.get(name);

    let outcomes = document.outcomes_by_slot(name);
    let is_away = |machine: &PeerId| (facts.is_lost)(spec, machine);
    // Only the job's own run depends on the revision.
    let job = Job { spec, revision: 0, claims, outcomes: outcomes.as_deref(), is_away: &is_away };

    // A run keeps the size that it began with, which its claims or its request state.
    let mut sizes: BTreeMap<&str, Option<u32>> = BTreeMap::new();
    let mut implied: BTreeMap<&str, u32> = BTreeMap::new();
    for outcome in document.outcomes_of(name) {
        let (Some(run), index) = array::parts(&outcome.slot) else { continue };
        sizes.insert(run, None);

        // A task can be cancelled before either exists. Its slot must stay in the run, whatever the count is now.
        let least = if outcome.slot == run { 1 } else { spec.run_size().max(index).max(2) };
        let size = implied.entry(run).or_default();
        *size = least.max(*size);
    }
    for (slot, entries) in claims {
        if let Some(run) = array::parts(slot).0 {
            let stated = entries.iter().map(|entry| entry.claim.of).filter(|of| *of > 0).max();
            let size = sizes.entry(run).or_default();
            *size = stated.max(*size);
        }
    }
    for (run, request) in requested.into_iter().flatten() {
        sizes.insert(run, Some(request.size));
    }

    let mut tallies = BTreeMap::new();
    for (run, size) in sizes {
        let is_requested = requested.is_some_and(|runs| runs.contains_key(run));
        let size = size.or_else(|| implied.get(run).copied()).unwrap_or_else(|| spec.run_size());
        tallies.insert(run.to_string(), tally(&job, run, size, is_requested, facts.now));
    }

    // The document keeps only the latest requests. One that it has dropped must not be made again.
    let full = requested.filter(|runs| runs.len() >= RUNS_MAX && spec.first_step().is_some());
    let oldest_request = full.and_then(|runs| runs.values().map(|run| run.at).min());
    let joined_at = spec.joined_at().max(oldest_request.unwrap_or(0));

    let earlier = || names.iter().take_while(|other| **other != name);
    let awaited = spec.awaited_jobs().filter_map(|job| earlier().position(|other| *other == job)).collect();
    Step { name, spec, claims, awaited, joined_at, tallies }
}

fn tally(job: &Job<'_>, run: &str, size: u32, is_requested: bool, now: Now) -> Tally {
    let mut tally =
        Tally { counts: TaskCounts::default(), has_claims: false, has_outcomes: false, is_owed: false, ended: 0 };

    let mut states: Vec<JobState> = Vec::new();
    for slot in array::slots(Some(run), size) {
        let verdict = job.task(&slot, true);
        let held = job.outcomes.and_then(|all| all.get(&slot));
        let is_retried = held.is_some_and(|outcome| outcome.revision == reopen::WITHDRAWN);

        tally.has_claims |= job.claims.get(&slot).is_some_and(|entries| !entries.is_empty());
        tally.has_outcomes |= held.is_some();
        tally.is_owed |= (is_requested || is_retried) && !verdict.state.has_ended();

        // A task that ended while its clock was ahead has ended at an unknown time.
        let ended = verdict.claim.and_then(|entry| entry.ended_at(now)).or(held.and_then(|outcome| outcome.ended_at));
        let ended = ended.filter(|at| *at <= now.wall.saturating_add(LATE_MS));
        tally.ended = tally.ended.max(ended.unwrap_or(0));
        states.push(verdict.state);
    }

    tally.counts = TaskCounts::of(states);
    tally
}

#[cfg(test)]
mod tests;
