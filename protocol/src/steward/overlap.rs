//! Applies a schedule's `overlap` policy to the runs that users request.
//!
//! Under `forbid`, a requested run waits for the active run, and scheduled times are skipped until it has finished.
//! Under `replace`, the latest run of either kind stops all others.

use std::collections::{BTreeMap, BTreeSet};

use super::cron::{Due, LATE_MS};
use super::reconcile::{Plan, Wait};
use super::{array, reopen, retry, slot};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::{Outcome, Overlap, RequestedRun, ServiceSpec};
use crate::wire::StopReason;

/// A requested run that has tasks without an outcome.
#[derive(Debug)]
struct OpenRun<'a> {
    /// The time of the request, in ms since the Unix epoch.
    at: u64,
    name: &'a str,
    /// The slots without an outcome.
    slots: Vec<String>,
    /// Whether any of its tasks has had a claim.
    has_begun: bool,
}

/// The requested runs of a scheduled service. It is empty if runs may overlap.
#[derive(Debug, Default)]
pub(crate) struct RequestedRuns<'a> {
    /// Oldest first.
    open: Vec<OpenRun<'a>>,
    /// The time and the name of the latest request.
    latest: Option<(u64, &'a str)>,
    /// When the last task of a finished run ended, in ms since the Unix epoch.
    ended: u64,
    /// The cancelled slots of all runs, under any policy, each with the time in ms since the Unix epoch.
    pub(super) cancelled: BTreeMap<&'a str, u64>,
}

/// The requested runs of a pipeline, as far as one step cannot see them. Each has its time and its name.
#[derive(Clone, Debug, Default)]
pub(crate) struct PipelineRequests {
    /// The runs that have passed the first step and have not ended.
    pub in_later_steps: Vec<(u64, String)>,
    /// The latest run. A scheduled one has an empty name.
    pub latest: Option<(u64, String)>,
    /// When the last task of a finished run ended, in ms since the Unix epoch.
    pub ended: u64,
}

impl<'a> RequestedRuns<'a> {
    /// `now.wall` must be the time according to the majority of machines.
    pub(crate) fn new<'o>(
        now: Now,
        spec: &ServiceSpec,
        runs: Option<&'a BTreeMap<String, RequestedRun>>,
        outcome: impl Fn(&str) -> Option<&'o Outcome>,
        claims: &Slots,
    ) -> Self {
        let mut found = Self::default();
        let applies = spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap != Overlap::Allow);
        // A time from a clock that was ahead would block the schedule until then.
        let is_past = |at: &u64| *at <= now.wall.saturating_add(LATE_MS);
        for (name, run) in runs.filter(|_| applies).into_iter().flatten() {
            let at = Some(run.at).filter(is_past).unwrap_or(0);
            let mut open = OpenRun { at, name, slots: Vec::new(), has_begun: false };
            for slot in array::slots(Some(name), run.size) {
                let entries = claims.get(&slot).map_or(&[][..], Vec::as_slice);
                let ended = array::last(spec, entries.iter()).map(|last| last.ended_at(now));
                open.has_begun |= !entries.is_empty();
                match ended.or_else(|| outcome(&slot).map(|outcome| outcome.ended_at)) {
                    Some(ended) => found.ended = ended.filter(is_past).unwrap_or(0).max(found.ended),
                    None => open.slots.push(slot),
                }
            }
            found.latest = found.latest.max(Some((at, name.as_str())));
            found.open.extend((!open.slots.is_empty()).then_some(open));
        }
        // A run with a retried task is active again.
        if applies && claims.keys().any(|slot| outcome(slot).is_some_and(retry::is_retry)) {
            found.ended = u64::MAX;
        }
        found.open.order_by_key(|run| (run.at, run.name));
        found
    }

    /// Adds what happens in the other steps of a pipeline.
    pub(super) fn within(mut self, pipeline: &'a PipelineRequests) -> Self {
        for (at, name) in &pipeline.in_later_steps {
            self.open.push(OpenRun { at: *at, name, slots: Vec::new(), has_begun: true });
        }
        self.latest = self.latest.max(pipeline.latest.as_ref().map(|(at, name)| (*at, name.as_str())));
        self.ended = self.ended.max(pipeline.ended);
        self
    }

    /// Adds the cancellations among a service's outcomes. Scheduled runs have no other outcomes.
    pub(crate) fn note_cancellations(&mut self, outcomes: impl Iterator<Item = &'a Outcome>) {
        // The overlap policy stops the runs that it replaces by itself.
        let is_replaced = |outcome: &Outcome| outcome.reason.as_deref() == Some(StopReason::Replaced.words());
        for outcome in outcomes.filter(|outcome| outcome.is_cancelled() && !is_replaced(outcome)) {
            if outcome.revision != reopen::WITHDRAWN && array::parts(&outcome.slot).0.is_some() {
                self.cancelled.insert(outcome.slot.as_str(), outcome.ended_at.unwrap_or(0));
            }
        }
    }

    /// The time until which a requested run was active, in ms since the Unix epoch. `MAX` means that one still is.
    pub(super) fn busy_until(&self) -> u64 {
        if self.open.is_empty() { self.ended } else { u64::MAX }
    }

    /// The time of the latest request, in ms since the Unix epoch.
    pub(super) fn latest(&self) -> Option<u64> {
        self.latest.map(|(at, _)| at)
    }

    /// Stops or withholds the runs that must not be active, in a plan that treats all requested runs as wanted. `given`
    /// lists the slots that are being placed.
    pub(super) fn apply(
        &self,
        (spec, revision): (&ServiceSpec, u64),
        due: &Due,
        (claims, given): (&Slots, &BTreeSet<String>),
        is_lost: impl Fn(&PeerId) -> bool,
        plan: &mut Plan,
    ) {
        // A cancelled task has its outcome before it has ended, and no other run may overlap with it.
        let mut cancelled = self.cancelled.keys().filter_map(|slot| claims.get(*slot)).flatten();
        let is_exclusive = spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap != Overlap::Allow);
        if is_exclusive && cancelled.any(|entry| !entry.claim.state.has_ended() && !is_lost(&entry.owner)) {
            withhold(plan, |_| true);
        }

        let Some(schedule) = spec.schedule.as_ref().filter(|_| !self.open.is_empty()) else { return };
        let entries = |slot: &String| claims.get(slot).map_or(&[][..], Vec::as_slice);
        let is_live = |entry: &ClaimEntry| !entry.claim.state.has_ended() && !is_lost(&entry.owner);
        let is_active = |slot: &String| given.contains(slot) || entries(slot).iter().any(is_live);
        let scheduled = || claims.keys().chain(given).filter_map(|slot| Some((array::instant(slot)?, slot)));
        if schedule.overlap == Overlap::Forbid {
            let has_begun = |run: &&OpenRun<'_>| run.has_begun || run.slots.iter().any(|slot| given.contains(slot));
            let is_busy = !due.run.is_empty()
                || self.ended == u64::MAX
                || scheduled().any(|(_, slot)| is_active(slot))
                || self.open.iter().any(|run| has_begun(&run));
            let waiting = self.open.iter().filter(|run| !has_begun(run)).skip(usize::from(!is_busy));
            let waiting: BTreeSet<&String> = waiting.flat_map(|run| &run.slots).collect();
            return withhold(plan, |slot| waiting.contains(slot));
        }
        let passed = scheduled().map(|(instant, _)| instant).filter(|at| due.next.is_none_or(|next| *at < next));
        let newest = passed.chain(due.run.iter().copied()).max();
        let is_replaced = |run: &&OpenRun<'_>| Some((run.at, run.name)) != self.latest || Some(run.at) <= newest;
        let replaced: BTreeSet<&String> = self.open.iter().filter(is_replaced).flat_map(|run| &run.slots).collect();
        plan.missing.retain(|slot| !replaced.contains(&slot.slot));
        plan.outcomes.retain(|outcome| !replaced.contains(&outcome.slot));
        for name in &replaced {
            slot::end(entries(name), StopReason::Replaced, plan);
            if !is_active(name) {
                plan.outcomes.push(replaced_outcome(name, entries(name), revision));
            }
        }
        // A run starts only after those that it replaces have ended.
        let is_earlier = |instant: u64| Some(instant) < self.latest();
        if replaced.iter().any(|slot| is_active(slot))
            || scheduled().any(|(at, slot)| is_earlier(at) && is_active(slot))
        {
            withhold(plan, |_| true);
        }
    }
}

fn withhold(plan: &mut Plan, waits: impl Fn(&String) -> bool) {
    for slot in plan.missing.extract_if(.., |slot| waits(&slot.slot)) {
        plan.waits.insert(slot.slot, Wait::Depends("waiting for the previous run to end".into()));
    }
}

/// The outcome that keeps a task of a replaced run from starting again.
fn replaced_outcome(name: &str, entries: &[ClaimEntry], revision: u64) -> Outcome {
    let last = entries.iter().max_by_key(|entry| entry.claim.attempt);
    Outcome {
        slot: name.into(),
        revision,
        attempt: last.map_or(0, |entry| entry.claim.attempt),
        // A task that exits with 0 when it is stopped has not succeeded.
        exit_code: last.and_then(|entry| entry.claim.exit_code).filter(|code| *code != 0),
        lost: false,
        reason: Some(StopReason::Replaced.words().into()),
        ended_at: last.and_then(|entry| entry.claim.ended_at),
        machine: last.map(|entry| entry.owner),
    }
}
