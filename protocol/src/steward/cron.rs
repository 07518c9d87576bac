//! Cron schedules: decides which scheduled times to run, which to skip, and up to when all are settled.
//!
//! A run's slots are named after its scheduled time, so every steward starts the same tasks. Claims show which runs
//! have started. A cursor in the ledger covers older runs; it passes a scheduled time only once that run has finished
//! or a policy has skipped it. A new steward therefore needs nothing but the ledger.
//!
//! `clock` tells whether the wall clock is steady enough to write a cursor.

mod clock;

use std::collections::{BTreeMap, BTreeSet};

use crate::base::ids::PeerId;
use crate::base::time::Now;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::limits::REPLICAS_MAX;
use crate::model::schedule::{ParsedSchedule, slot_of};
use crate::model::{CatchUp, Overlap, Schedule, ServiceSpec};

use super::array;
use super::overlap::RequestedRuns;

pub use self::clock::ClockStability;

/// A scheduled time is missed if no steward could start it for this long, in ms. Steward failover takes much less.
pub const LATE_MS: u64 = 60_000;
/// The maximum number of scheduled times without a run that one pass considers.
const DUE_MAX: usize = 1_000;
/// The maximum number of concurrent runs, if runs may overlap.
const RUNS_MAX: usize = 100;
/// The cursor is written once it can advance past this many scheduled times.
const SETTLED_MAX: usize = 500;
/// The cursor is also written once the oldest of those is this old, in ms. That is well before their claims may be
/// garbage-collected.
const SETTLED_MS: u64 = 30 * 60_000;

/// The actions that a schedule requires now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Due {
    /// The scheduled times whose runs must be started or completed, oldest first.
    pub run: Vec<u64>,
    /// The scheduled times whose runs must stop for a later one.
    pub replaced: Vec<u64>,
    /// The first scheduled time that is undecided or must wait for other runs to end.
    pub waits: Option<u64>,
    /// The skipped scheduled times, each with the reason, oldest first.
    pub passed: Vec<(u64, &'static str)>,
    /// The time up to which everything is settled, in ms since the Unix epoch.
    pub settled: u64,
    /// Whether to write `settled` to the ledger as the new cursor.
    pub write: bool,
    /// The next scheduled time, in ms since the Unix epoch.
    pub next: Option<u64>,
    /// The number of tasks that each started run began with, which may differ from the service's current number.
    pub(super) sizes: BTreeMap<u64, u32>,
}

impl Due {
    /// The number of tasks in a run: the number that it began with, else the service's current number.
    pub fn size(&self, instant: u64, spec: &ServiceSpec) -> u32 {
        self.sizes.get(&instant).copied().unwrap_or_else(|| spec.run_size())
    }

    /// The slot names of the run at a scheduled time.
    pub fn slots(&self, instant: u64, spec: &ServiceSpec) -> Vec<String> {
        array::slots(Some(&slot_of(instant)), self.size(instant, spec)).collect()
    }
}

/// Evaluates a schedule.
///
/// `now.wall` must be the time according to the majority of machines. Everything up to `cursor` is settled. `is_lost`
/// returns whether a machine counts as lost, so that its tasks no longer run.
pub fn due(
    now: Now,
    spec: &ServiceSpec,
    schedule: &Schedule,
    cursor: u64,
    claims: &Slots,
    is_lost: impl Fn(&PeerId) -> bool,
) -> Due {
    due_beside(now, spec, schedule, cursor, (claims, &RequestedRuns::default()), is_lost)
}

/// Like [`due`], and the overlap policy also covers the runs that users requested.
pub(crate) fn due_beside(
    now: Now,
    spec: &ServiceSpec,
    schedule: &Schedule,
    cursor: u64,
    (claims, requested): (&Slots, &RequestedRuns<'_>),
    is_lost: impl Fn(&PeerId) -> bool,
) -> Due {
    let runs = begun(now, spec, (claims, &requested.cancelled), is_lost);
    due_among(now, spec.replicas, schedule, cursor, runs, requested)
}

/// Evaluates a schedule, given the runs that have begun. `tasks_per_run` is 0 while the schedule is suspended.
pub(super) fn due_among(
    now: Now,
    tasks_per_run: u32,
    schedule: &Schedule,
    cursor: u64,
    runs: BTreeMap<u64, Run>,
    requested: &RequestedRuns<'_>,
) -> Due {
    let wall = now.wall;
    let mut due = Due::default();
    let Some(instants) = schedule.instants() else { return due };

    // A cursor in the future was written while clocks were ahead, so it says nothing about the times since.
    let soon = wall.saturating_add(LATE_MS);
    let cursor = cursor.max(schedule.since);
    let is_ahead = cursor > soon;
    let cursor = if is_ahead { wall.saturating_sub(LATE_MS) } else { cursor };

    // Runs from before a schedule change, or from when clocks were ahead, may still be active. They count for the
    // overlap policy.
    let is_earlier =
        |(instant, run): &(u64, Run)| *instant > soon || (*instant <= cursor && (!is_ahead || run.settled));
    let (earlier, begun): (BTreeMap<_, _>, BTreeMap<_, _>) = runs.into_iter().partition(is_earlier);
    due.sizes = begun.iter().chain(&earlier).map(|(instant, run)| (*instant, run.size)).collect();

    let backlog = Backlog { wall, cursor, schedule, instants, begun: &begun };
    if tasks_per_run == 0 {
        backlog.suspend(requested, &mut due);
        return due;
    }

    let (fresh, examined_through) = backlog.unstarted(&mut due);
    // The open runs together stay within the limit on the tasks of an app.
    let runs_max = RUNS_MAX.min((REPLICAS_MAX / tasks_per_run).max(1) as usize);
    apply_policies(wall, runs_max, schedule, (&earlier, requested), &begun, fresh, &mut due);

    backlog.settle(examined_through, &mut due);
    due
}

/// The part of a schedule between its cursor and the present. Times are in ms since the Unix epoch.
struct Backlog<'a> {
    wall: u64,
    cursor: u64,
    schedule: &'a Schedule,
    instants: &'a ParsedSchedule,
    /// The runs that have a claim, by their scheduled time.
    begun: &'a BTreeMap<u64, Run>,
}

impl Backlog<'_> {
    /// Evaluates a suspended schedule: active runs finish, and no new run starts.
    fn suspend(&self, requested: &RequestedRuns<'_>, due: &mut Due) {
        let Backlog { wall, cursor, schedule, instants, begun } = *self;

        for (&instant, run) in begun {
            let is_replaced = schedule.overlap == Overlap::Replace && Some(instant) < requested.latest();
            if is_replaced && run.live {
                due.replaced.push(instant);
            } else if !is_replaced && !run.settled {
                due.run.push(instant);
            }
        }

        // Advance the cursor, so that the suspended period is not caught up later.
        let first_open = due.replaced.first().or(due.run.first());
        due.settled = first_open.map_or(wall, |first| first - 1).max(cursor);
        let passes_a_time = instants.after(cursor).is_some_and(|first| first <= due.settled);
        due.write = passes_a_time && due.settled > cursor + SETTLED_MS;
    }

    /// The scheduled times that are due and have no run yet, and the time up to which that set is complete. Notes the
    /// latest missed time and the next scheduled time in `due`.
    fn unstarted(&self, due: &mut Due) -> (BTreeSet<u64>, u64) {
        let Backlog { wall, cursor, schedule, instants, begun } = *self;
        let is_unstarted = |instant: &u64| *instant > cursor && !begun.contains_key(instant);

        // The times up to `late` were missed. The catch-up policy runs all of them, the last one, or none.
        let late = wall.saturating_sub(LATE_MS);
        let mut fresh: BTreeSet<u64> = BTreeSet::new();
        let mut from = match schedule.catch_up {
            CatchUp::All => cursor,
            CatchUp::Last | CatchUp::Skip => cursor.max(late),
        };
        if schedule.catch_up == CatchUp::Last {
            fresh.extend(instants.through(late).filter(is_unstarted));
        }

        // Report the latest missed time, so that no run is skipped silently.
        let skipped = schedule.catch_up != CatchUp::All && instants.after(cursor).is_some_and(|first| first <= late);
        if skipped && let Some(last) = instants.through(late) {
            let last_runs = begun.contains_key(&last) || fresh.contains(&last);
            let candidate = if last_runs { instants.through(last - 1) } else { Some(last) };
            if let Some(missed) = candidate.filter(is_unstarted) {
                due.passed.push((missed, "no steward could start it in time"));
            }
        }

        while fresh.len() < DUE_MAX
            && let Some(next) = instants.after(from)
        {
            if next > wall {
                due.next = Some(next);
                break;
            }
            if !begun.contains_key(&next) {
                fresh.insert(next);
            }
            from = next;
        }
        due.next = due.next.or_else(|| instants.after(wall));

        let examined_through = if fresh.len() < DUE_MAX { wall } else { from };
        (fresh, examined_through)
    }

    /// Finds the time up to which everything is settled, and decides whether to write it as the new cursor.
    fn settle(&self, examined_through: u64, due: &mut Due) {
        let first_open = due.run.iter().chain(&due.replaced).chain(&due.waits).min();
        let before_open = first_open.map_or(examined_through, |first| first - 1);
        due.settled = before_open.min(examined_through).max(self.cursor);

        // Write the cursor only if it passes many scheduled times, or an old one.
        let skipped = due.passed.iter().map(|(instant, _)| *instant);
        let decided = self.begun.keys().copied().chain(skipped);
        let behind: BTreeSet<u64> = decided.filter(|instant| *instant <= due.settled).collect();
        let is_old = behind.first().is_some_and(|oldest| due.settled.saturating_sub(*oldest) >= SETTLED_MS);
        due.write = due.settled > self.cursor && (behind.len() >= SETTLED_MAX || is_old);
    }
}

/// Applies the overlap and deadline policies, oldest scheduled time first.
fn apply_policies(
    wall: u64,
    runs_max: usize,
    schedule: &Schedule,
    (earlier, requested): (&BTreeMap<u64, Run>, &RequestedRuns<'_>),
    begun: &BTreeMap<u64, Run>,
    fresh: BTreeSet<u64>,
    due: &mut Due,
) {
    let newest = begun.keys().next_back().copied().max(fresh.last().copied()).max(requested.latest());
    let has_fresh = !fresh.is_empty();
    let all: BTreeSet<u64> = begun.keys().copied().chain(fresh).collect();
    let mut open = 0;
    if schedule.overlap == Overlap::Replace && newest.is_some() {
        let is_old = |instant: u64| has_fresh || Some(instant) < newest;
        let live = earlier.iter().filter(|(instant, run)| run.live && is_old(**instant));
        due.replaced.extend(live.map(|(instant, _)| *instant));
    }
    // The time until which an earlier run was active. `MAX` means that it still is.
    let until = |run: &Run| if run.live { u64::MAX } else { run.ended };
    let mut busy_until = earlier.values().map(until).max().unwrap_or(0).max(requested.busy_until());
    let mut undecided = false;
    for instant in all {
        let run = begun.get(&instant);
        if schedule.overlap == Overlap::Replace && Some(instant) != newest {
            match run {
                Some(run) if run.live => due.replaced.push(instant),
                Some(_) => {}
                None => due.passed.push((instant, "a later run replaced it")),
            }
            continue;
        }
        if let Some(run) = run {
            if !run.settled {
                due.run.push(instant);
                open += 1;
            }
            busy_until = busy_until.max(if run.settled { run.ended } else { u64::MAX });
            continue;
        }
        // Runs that must not overlap start in order, so a later run proves that this one was skipped. All stewards then
        // agree, although they learned of the previous run's end at different times.
        let was_passed =
            schedule.overlap == Overlap::Forbid && begun.keys().next_back().is_some_and(|last| *last > instant);
        let too_late = schedule.starting_deadline_ms.is_some_and(|most| wall.saturating_sub(instant) > most);
        if too_late {
            due.passed.push((instant, "it could not be started before its deadline"));
        } else if was_passed || schedule.overlap == Overlap::Forbid && busy_until > instant {
            due.passed.push((instant, "the previous run was still active"));
        } else if open < runs_max && !undecided {
            due.run.push(instant);
            open += 1;
            // Later scheduled times cannot be decided until this run has started.
            undecided = schedule.overlap == Overlap::Forbid;
        } else {
            due.waits.get_or_insert(instant);
        }
    }
}

/// The state of the run for one scheduled time.
#[derive(Debug)]
pub(super) struct Run {
    /// Whether the run needs no further action.
    pub settled: bool,
    pub live: bool,
    /// When its last task ended, in ms since the Unix epoch.
    pub ended: u64,
    /// The number of tasks.
    pub size: u32,
}

/// Every run that has a claim or a cancelled task. `cancelled` has the times of the cancellations, by slot.
fn begun(
    now: Now,
    spec: &ServiceSpec,
    (claims, cancelled): (&Slots, &BTreeMap<&str, u64>),
    is_lost: impl Fn(&PeerId) -> bool,
) -> BTreeMap<u64, Run> {
    let mut runs: BTreeMap<u64, Vec<&str>> = BTreeMap::new();
    let unclaimed = cancelled.keys().copied().filter(|slot| !claims.contains_key(*slot));
    for slot in claims.keys().map(String::as_str).chain(unclaimed) {
        if let Some(instant) = array::instant(slot) {
            runs.entry(instant).or_default().push(slot);
        }
    }
    let of = |slots: Vec<&str>| {
        let tasks: Vec<&[ClaimEntry]> =
            slots.iter().map(|slot| claims.get(*slot).map_or(&[][..], Vec::as_slice)).collect();
        let stands = |entry: &&ClaimEntry| entry.claim.state.has_ended() || !is_lost(&entry.owner);
        let all = || tasks.iter().flat_map(|entries| entries.iter()).filter(stands);
        let live = all().any(|entry| !entry.claim.state.has_ended());
        let done = slots.iter().zip(&tasks).all(|(slot, entries)| {
            (!live && cancelled.contains_key(*slot)) || array::last(spec, entries.iter().filter(stands)).is_some()
        });
        // Take the size from the first claim, because the service's number may have changed.
        let first = tasks
            .iter()
            .flat_map(|entries| entries.iter())
            .min_by_key(|entry| (entry.claim.attempt, entry.claim.accepted_at));
        let size = first.map(|entry| entry.claim.of).filter(|of| *of > 0).unwrap_or_else(|| spec.run_size());
        let whole = tasks.len() >= size as usize;
        // A task that ended while its clock was ahead has ended at an unknown time.
        let soon = now.wall.saturating_add(LATE_MS);
        let cancellations = slots.iter().filter_map(|slot| cancelled.get(*slot).copied());
        let ends = all().filter_map(|entry| entry.ended_at(now)).chain(cancellations);
        let ended = ends.filter(|at| *at <= soon).max().unwrap_or(0);
        Run { settled: done && whole, live, ended, size }
    };
    runs.into_iter().map(|(instant, tasks)| (instant, of(tasks))).collect()
}

/// When work that follows the expression `cron` is next due, if it was last done at `last_ms`. It is due if the result
/// is not after `now_ms`, and one run then covers all missed times. All times are in ms since the Unix epoch. `None` if
/// the expression is invalid.
pub fn next_run(cron: &str, last_ms: u64, now_ms: u64) -> Option<u64> {
    // A time from a clock that was ahead says nothing about the times since.
    let since = if last_ms > now_ms.saturating_add(LATE_MS) { now_ms.saturating_sub(LATE_MS) } else { last_ms };
    Schedule { cron: cron.into(), ..Schedule::default() }.instants()?.after(since)
}

/// The ID of a run. Every steward derives the same one, so it can serve as an idempotency key.
pub fn run_id(app: &crate::base::ids::AppId, service: &str, run: &str) -> String {
    let name = format!("rialto run 1 {app}/{service}/{run}");
    crate::base::ids::hex(&blake3::hash(name.as_bytes()).as_bytes()[..16])
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::ClockStability as Steady;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{AppId, ClaimId, TaskId};
    use crate::model::{Claim, ClaimState, Restart};

    const DAY_MS: u64 = 86_400_000;
    /// The time without a steward after one has failed.
    const GAP_MS: u64 = 20_000;

    fn spec(cron: &str, catch_up: CatchUp, overlap: Overlap) -> (ServiceSpec, Schedule) {
        let schedule = Schedule { cron: cron.into(), catch_up, overlap, ..Schedule::default() };
        let spec =
            ServiceSpec { replicas: 1, restart: Restart::No, schedule: Some(schedule.clone()), ..Default::default() };
        (spec, schedule)
    }

    fn entry(instant: u64, started: u64, ended: Option<u64>) -> ClaimEntry {
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
        let task = TaskId { app, service: "nightly".into(), slot: slot_of(instant) };
        let claim = Claim {
            id: ClaimId([1; 16]),
            task,
            attempt: 1,
            state: if ended.is_some() { ClaimState::Exited } else { ClaimState::Running },
            exit_code: ended.map(|_| 0),
            accepted_at: started,
            started_at: Some(started),
            ended_at: ended,
            ..Claim::default()
        };
        ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms: ended.unwrap_or(0) }
    }

    fn at(wall: u64) -> Now {
        Now { ms: wall, wall }
    }

    fn claims(all: &[(u64, u64, Option<u64>)]) -> Slots {
        let of = |(instant, started, ended): &(u64, u64, Option<u64>)| {
            (slot_of(*instant), vec![entry(*instant, *started, *ended)])
        };
        all.iter().map(of).collect()
    }

    #[test]
    fn missed_times_follow_the_catch_up_policy() {
        let minute = 60_000;
        for (catch_up, run) in [
            (CatchUp::Skip, vec![]),
            (CatchUp::Last, vec![9 * minute]),
            (CatchUp::All, (1..=9).map(|n| n * minute).collect()),
        ] {
            let (spec, schedule) = spec("* * * * *", catch_up, Overlap::Allow);
            let wall = 9 * minute + LATE_MS - 1;
            let late = due(at(wall + 1), &spec, &schedule, 1, &Slots::new(), |_| false);
            // The tenth run is due exactly now, so it is not late.
            let all: Vec<u64> = run.iter().copied().chain([10 * minute]).collect();
            assert_eq!(late.run, all, "{catch_up:?}");
            assert_eq!(late.next, Some(11 * minute));
        }
    }

    #[test]
    fn state_written_while_clocks_were_ahead_blocks_no_run() {
        let (minute, ahead) = (60_000, 2 * 3_600_000);
        for (since, cursor) in [(ahead, 0), (1, ahead)] {
            let (spec, schedule) = spec("* * * * *", CatchUp::All, Overlap::Allow);
            let schedule = Schedule { since, ..schedule };
            let run = |wall, held: &Slots| due(at(wall), &spec, &schedule, cursor, held, |_| false).run;
            assert_eq!(run(10 * minute, &Slots::new()), [10 * minute], "{since} {cursor}");
            // The run is remembered for as long as its scheduled time is considered.
            let ran = claims(&[(10 * minute, 10 * minute, Some(10 * minute + 200))]);
            assert_eq!(run(10 * minute + 30_000, &ran), [0; 0]);
            assert_eq!(run(11 * minute, &ran), [11 * minute]);
        }
        // A started run is completed, however long it takes.
        let (spec_of_two, schedule) = spec("* * * * *", CatchUp::All, Overlap::Allow);
        let schedule = Schedule { since: ahead, ..schedule };
        let half = claims(&[(10 * minute, 10 * minute, None)]);
        let goes_on = due(at(14 * minute), &spec_of_two, &schedule, 0, &half, |_| false).run;
        assert!(goes_on.contains(&(10 * minute)), "{goes_on:?}");
        // A run from when clocks were ahead does not block a current one.
        for overlap in [Overlap::Forbid, Overlap::Replace] {
            let (spec, schedule) = spec("* * * * *", CatchUp::Skip, overlap);
            let schedule = Schedule { since: 1, ..schedule };
            let ran = claims(&[(ahead, ahead, Some(ahead + 200))]);
            let now = due(at(10 * minute), &spec, &schedule, 9 * minute, &ran, |_| false);
            assert_eq!((now.run, now.replaced), (vec![10 * minute], vec![]), "{overlap:?}");
        }
        // A cursor that is only slightly ahead is honoured.
        let (spec, schedule) = spec("* * * * *", CatchUp::All, Overlap::Allow);
        assert_eq!(due(at(10 * minute), &spec, &schedule, 11 * minute, &Slots::new(), |_| false).run, [0; 0]);
    }

    #[test]
    fn work_is_due_at_the_first_scheduled_time_after_its_last_run() {
        let now = 10 * DAY_MS + 5;
        assert_eq!(next_run("@daily", 3 * DAY_MS + 1, now), Some(4 * DAY_MS));
        assert_eq!(next_run("@daily", 10 * DAY_MS, now), Some(11 * DAY_MS));
        assert_eq!(next_run("@daily", 99 * DAY_MS, now), Some(10 * DAY_MS), "the clock was ahead");
        assert_eq!(next_run("daily", 0, now), None);
    }

    #[test]
    fn the_starting_deadline_skips_late_runs() {
        let (spec, mut schedule) = spec("* * * * *", CatchUp::All, Overlap::Allow);
        schedule.starting_deadline_ms = Some(90_000);
        let late = due(at(300_000), &spec, &schedule, 1, &Slots::new(), |_| false);
        assert_eq!(late.run, [240_000, 300_000]);
        assert_eq!(late.passed.len(), 3);
    }

    #[test]
    fn an_active_run_forbids_the_next_or_is_replaced() {
        let (first, second) = (60_000, 120_000);
        let (spec_of, schedule) = spec("* * * * *", CatchUp::Last, Overlap::Forbid);
        let busy = due(at(second), &spec_of, &schedule, 1, &claims(&[(first, first, None)]), |_| false);
        assert_eq!((busy.run, busy.passed.len(), busy.settled), (vec![first], 1, first - 1));
        // After the first run ends, the second stays skipped and both are settled.
        let over =
            due(at(second + 30_000), &spec_of, &schedule, 1, &claims(&[(first, first, Some(second + 9_000))]), |_| {
                false
            });
        assert_eq!((over.run, over.settled), (vec![], second + 30_000));
        // It also stays skipped if another steward has already started the third.
        let (third, ended) = (180_000, Some(second - 1));
        let gone_on = claims(&[(first, first, ended), (third, third, Some(third + 1))]);
        let passed = due(at(third + 30_000), &spec_of, &schedule, 1, &gone_on, |_| false);
        assert_eq!((passed.run, passed.passed.len()), (vec![], 1));
        let free = due(at(second), &spec_of, &schedule, 1, &claims(&[(first, first, Some(second - 9_000))]), |_| false);
        assert_eq!(free.run, [second]);
        let (spec_of, schedule) = spec("* * * * *", CatchUp::Last, Overlap::Replace);
        let replaces = due(at(second), &spec_of, &schedule, 1, &claims(&[(first, first, None)]), |_| false);
        assert_eq!((replaces.run, replaces.replaced), (vec![second], vec![first]));
    }

    #[test]
    fn the_overlap_policy_covers_runs_from_before_a_schedule_change() {
        let (first, second, third) = (60_000, 120_000, 180_000);
        for (overlap, ended, run, replaced) in [
            (Overlap::Forbid, None, vec![], vec![]),
            (Overlap::Forbid, Some(third + 1_000), vec![], vec![]),
            (Overlap::Forbid, Some(second), vec![third], vec![]),
            (Overlap::Replace, None, vec![third], vec![first]),
            (Overlap::Replace, Some(second), vec![third], vec![]),
            (Overlap::Allow, None, vec![third], vec![]),
        ] {
            let (spec, schedule) = spec("* * * * *", CatchUp::Last, overlap);
            let schedule = Schedule { since: second + 1, ..schedule };
            let due = due(at(third + 2_000), &spec, &schedule, 0, &claims(&[(first, first, ended)]), |_| false);
            assert_eq!((due.run, due.replaced), (run, replaced), "{overlap:?}, ended {ended:?}");
        }
    }

    #[test]
    fn a_suspended_schedule_runs_nothing_and_run_ids_are_stable() {
        let (mut spec, schedule) = spec("* * * * *", CatchUp::All, Overlap::Allow);
        spec.replicas = 0;
        assert_eq!(due(at(300_000), &spec, &schedule, 1, &Slots::new(), |_| false).run, [0; 0]);
        let app = AppId { namespace: "default".into(), name: "shop".into(), generation: 1 };
        assert_eq!(run_id(&app, "nightly", &slot_of(60_000)), run_id(&app, "nightly", "19700101t000100z"));
        assert_ne!(run_id(&app, "nightly", &slot_of(60_000)), run_id(&app, "nightly", &slot_of(120_000)));
    }

    /// One side of a partition: the claims and the cursor that it knows.
    #[derive(Clone, Default)]
    struct Side {
        claims: Slots,
        cursor: u64,
    }

    /// Simulates a schedule under stewards that have no state but the ledger.
    ///
    /// Each week a steward fails and is not replaced for twenty seconds. Each month the cluster is partitioned for an
    /// hour, and both sides run the schedule. Returns the number of runs per scheduled time, the partitions, and the
    /// number of cursor writes.
    fn year(cron: &str, days: u64) -> (BTreeMap<u64, u32>, Vec<(u64, u64)>, u64) {
        let (spec, mut schedule) = spec(cron, CatchUp::All, Overlap::Allow);
        schedule.since = 1_767_225_600_000;
        let (mut wall, end) = (schedule.since, schedule.since + days * DAY_MS);
        let mut sides = vec![Side { cursor: schedule.since, ..Side::default() }];
        let mut runs: BTreeMap<u64, u32> = BTreeMap::new();
        let (mut splits, mut writes) = (Vec::new(), 0);
        while wall < end {
            let age = wall - schedule.since;
            let is_split = age % (30 * DAY_MS) > 29 * DAY_MS && age % DAY_MS < 3_600_000;
            if is_split && sides.len() == 1 {
                sides.push(sides[0].clone());
                splits.push((wall, wall));
            } else if !is_split && sides.len() == 2 {
                let other = sides.remove(1);
                sides[0].cursor = sides[0].cursor.max(other.cursor);
                for (slot, entries) in other.claims {
                    sides[0].claims.entry(slot).or_default().extend(entries);
                }
                splits.last_mut().expect("it began").1 = wall;
            }
            let mut next = u64::MAX;
            for side in &mut sides {
                let found = due(at(wall), &spec, &schedule, side.cursor, &side.claims, |_| false);
                for instant in &found.run {
                    *runs.entry(*instant).or_default() += 1;
                    side.claims.insert(slot_of(*instant), vec![entry(*instant, wall, Some(wall + 200))]);
                }
                if found.write {
                    (side.cursor, writes) = (found.settled, writes + 1);
                    // Machines garbage-collect claims that are an hour old and behind the cursor.
                    let cursor = side.cursor;
                    side.claims.retain(|slot, _| {
                        array::instant(slot).is_none_or(|at| at > cursor || wall.saturating_sub(at) < 3_600_000)
                    });
                }
                next = next.min(found.next.unwrap_or(end));
            }
            // Once a week the steward fails shortly before a scheduled time.
            let dies = next / (7 * DAY_MS) > wall / (7 * DAY_MS);
            wall = next + if dies { GAP_MS } else { 0 };
        }
        (runs, splits, writes)
    }

    fn judge(cron: &str, days: u64) -> usize {
        let (runs, splits, writes) = year(cron, days);
        let (_, schedule) = spec(cron, CatchUp::All, Overlap::Allow);
        let instants = ParsedSchedule::of(&schedule).unwrap();
        let (mut at, mut count, mut twice) = (1_767_225_600_000, 0, 0);
        let last = *runs.keys().next_back().unwrap();
        while let Some(next) = instants.after(at).filter(|next| *next <= last) {
            (at, count) = (next, count + 1);
            let times = runs.get(&next).copied().unwrap_or(0);
            // A run that waited for a new steward may start in a partition that began after its scheduled time.
            let in_split = splits.iter().any(|(from, until)| (from.saturating_sub(GAP_MS)..=*until).contains(&next));
            assert!(times >= 1, "{} was never run", slot_of(next));
            assert!(times == 1 || in_split, "{} was run {times} times", slot_of(next));
            twice += usize::from(times > 1);
        }
        assert_eq!(runs.len(), count, "nothing was run that was not due");
        println!(
            "{count} scheduled times, {twice} of them run twice in {} partitions; {writes} cursors written",
            splits.len()
        );
        count
    }

    #[test]
    fn a_simulated_year_runs_every_scheduled_time() {
        // The last scheduled time is the end of the year, where the simulation stops.
        assert_eq!(judge("*/30 * * * *", 365), 365 * 48 - 1);
    }

    /// `cargo test --release --workspace --lib -- --ignored a_year_of_minutes`
    #[test]
    #[ignore = "half a million scheduled times take minutes"]
    fn a_year_of_minutes_runs_every_scheduled_time() {
        assert_eq!(judge("* * * * *", 365), 365 * 1_440 - 1);
    }
}
