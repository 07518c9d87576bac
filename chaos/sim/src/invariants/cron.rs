//! Every scheduled time of a cron schedule runs at least once, and exactly once if no fault occurred near it. The event
//! log reports every duplicate run.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::schedule::{ParsedSchedule, slot_of};
use rialto_protocol::model::{CatchUp, Overlap, Schedule};
use rialto_protocol::steward::array;
use rialto_protocol::view::View;

use crate::World;

/// The maximum difference between clocks that count as synchronized, in ms.
pub const AGREE_MS: u64 = 6_000;

/// A schedule and the period in which its runs are checked.
pub struct Times<'a> {
    pub app: &'a str,
    pub service: &'a str,
    pub generation: Option<u32>,
    pub schedule: &'a Schedule,
    /// The period, in wall clock ms. The start is exclusive and the end inclusive.
    pub span: (u64, u64),
    /// The periods with crashes or partitions.
    pub broken: &'a [(u64, u64)],
}

impl Times<'_> {
    fn instants(&self) -> Vec<u64> {
        let Ok(instants) = ParsedSchedule::of(self.schedule) else { return Vec::new() };
        let (mut at, until) = self.span;
        let mut found = Vec::new();
        while let Some(next) = instants.after(at).filter(|next| *next <= until) {
            found.push(next);
            at = next;
        }
        found
    }

    fn is_excused(&self, instant: u64) -> bool {
        self.broken.iter().any(|(from, until)| (*from..=*until).contains(&instant))
    }

    /// Whether the overlap policy allows this time to be skipped without a fault. When a peer becomes old enough to
    /// take over as steward, it waits before it starts tasks. The delayed run may then still be active at the next
    /// time, or be replaced before it starts. This never happens twice in a row.
    fn is_passed(&self, world: &World, instant: u64) -> bool {
        let of = |task: &TaskId| task.app.name == self.app && task.service == self.service;
        let all = world.promises.history.all().filter(|(task, _)| of(task));
        let ran: Vec<(u64, u64)> = all
            .filter_map(|(task, runs)| {
                let ended = runs.iter().map(|run| run.ended.map_or(u64::MAX, |(at, _)| world.wall_at(at)));
                Some((array::instant(&task.slot)?, ended.max()?))
            })
            .collect();
        match self.schedule.overlap {
            Overlap::Allow => false,
            Overlap::Forbid => ran.iter().any(|(of, ended)| *of < instant && *ended + AGREE_MS > instant),
            Overlap::Replace => {
                let before = self.instants().into_iter().rfind(|other| *other < instant);
                before.is_none_or(|before| ran.iter().any(|(of, _)| *of == before))
                    && ran.iter().any(|(of, _)| *of > instant)
            }
        }
    }

    /// Counts the runs of each task of the schedule.
    fn runs(&self, world: &World) -> BTreeMap<String, usize> {
        let of = |task: &TaskId| {
            task.app.name == self.app
                && task.service == self.service
                && self.generation.is_none_or(|one| task.app.generation == one)
        };
        let all = world.promises.history.all().filter(|(task, _)| of(task));
        all.map(|(task, runs)| (task.slot.clone(), runs.len())).collect()
    }
}

/// Lists the violations of a schedule that must run at every scheduled time.
pub fn faults(
    world: &World,
    view: View<'_>,
    (app, service): (&str, &str),
    schedule: &Schedule,
    span: (u64, u64),
    broken: &[(u64, u64)],
) -> Vec<String> {
    let times = Times { app, service, generation: None, schedule, span, broken };
    let runs = times.runs(world);
    let reported = reported_duplicates(&view, app);
    let mut found = Vec::new();
    for instant in times.instants() {
        let slot = slot_of(instant);
        let count = runs.get(&slot).copied().unwrap_or(0);
        let subject = format!("{app}.{service}.{slot}");
        match count {
            0 => found.push(format!("{subject} was never run")),
            1 => {}
            _ if !times.is_excused(instant) => {
                found.push(format!("{subject} was run {count} times without a fault"));
            }
            _ if !reported.contains(&subject) => {
                found.push(format!("{subject} was run {count} times, but no event reports it"))
            }
            _ => {}
        }
    }
    found
}

/// Lists the violations of any schedule under arbitrary faults. Near a fault, the schedule's policies may skip runs. A
/// duplicate needs an event only if both copies are known to have succeeded, because a copy that was stopped is not a
/// second run.
pub fn faults_of_any(world: &World, view: &View<'_>, times: &Times<'_>, size: u32) -> Vec<String> {
    let runs = times.runs(world);
    let reported = reported_duplicates(view, times.app);
    let may_pass = times.schedule.catch_up != CatchUp::All || times.schedule.overlap != Overlap::Allow;
    let mut ended_well: BTreeMap<String, usize> = BTreeMap::new();
    // The tasks whose container could not be created. That counts as their only attempt.
    let mut unmade: BTreeSet<String> = BTreeSet::new();
    for entry in view.claims(times.app) {
        if entry.row.state == "failed" {
            unmade.insert(entry.row.task.clone());
        }
        if entry.row.state == "exited" && entry.row.exit_code == Some(0) {
            *ended_well.entry(entry.row.task).or_default() += 1;
        }
    }
    let mut found = Vec::new();
    for instant in times.instants() {
        for slot in array::slots(Some(&slot_of(instant)), size) {
            let subject = format!("{}.{}.{slot}", times.app, times.service);
            let forged = |task: &TaskId| task.app.name == times.app && task.slot == slot;
            if world.promises.forged.iter().any(forged) {
                continue;
            }
            let is_excused = times.is_excused(instant);
            match runs.get(&slot).copied().unwrap_or(0) {
                0 if unmade.contains(&subject) => {}
                0 if may_pass && (is_excused || times.is_passed(world, instant)) => {}
                0 => found.push(format!("{subject} was never run: {:?}", times.schedule)),
                1 => {}
                count if !is_excused => found.push(format!("{subject} was run {count} times without a fault")),
                count => {
                    let twice = ended_well.get(&subject).is_some_and(|ended| *ended > 1);
                    if twice && !reported.contains(&subject) {
                        found.push(format!("{subject} was run {count} times, but no event reports it"));
                    }
                }
            }
        }
    }
    found
}

/// Lists the tasks for which the event log reports a duplicate run.
fn reported_duplicates(view: &View<'_>, app: &str) -> Vec<String> {
    view.events(app).into_iter().filter(|event| event.what == "overlap").map(|event| event.subject).collect()
}
