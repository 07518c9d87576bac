//! The records that a steward writes: outcomes of finished work, and pending services with their reasons.

use std::collections::BTreeMap;

use super::Steward;
use crate::base::codec::encode;
use crate::base::ids::{AppId, ChangeId, PeerId};
use crate::brain::context::Urgency;
use crate::brain::edits;
use crate::brain::env::Env;
use crate::brain::rules::Hold;
use crate::brain::state::aged;
use crate::ledger::Edit;
use crate::ledger::index::{Pending, Stewardship};
use crate::ledger::record::Kind;
use crate::model::{AppSpec, Outcome, ServiceSpec};
use crate::wire::market::Award;
use crate::wire::{PROTOCOL_SAFETY, PROTOCOL_V6};

/// Maximum number of outcomes in one change.
const OUTCOMES_MAX: usize = 500;
/// Minimum interval between writes of an app's outcomes, in ms.
const OUTCOMES_MS: u64 = 1_000;
/// An award of up to this many tasks logs one event per task. A larger award logs one event with the count.
const PLACED_MAX: usize = 10;
/// Minimum interval between writes of a stewardship record, in ms.
const RECORD_MS: u64 = 1_000;
/// The number of changes that the cursors of a frequent schedule add to its document in three weeks.
const LONG_HISTORY: usize = 1_000;

impl Steward {
    /// Records outcomes and schedule cursors, for all of an app's services in one change.
    pub(super) fn settle(&mut self, env: &mut Env, app: &AppId, outcomes: BTreeMap<String, Vec<Outcome>>) {
        let now = env.cx.now().ms;
        let Some(stewarded) = self.stewarded.get(app) else { return };
        let settled = stewarded.service_states.iter().filter(|(_, service_state)| service_state.settled > 0);
        let mut cursors: BTreeMap<String, u64> =
            settled.map(|(service, service_state)| (service.clone(), service_state.settled)).collect();
        let are_apart = !cursors.is_empty() && keeps_cursors_apart(env, app);
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        if are_apart {
            stewarded.cursors.append(&mut cursors);
        }
        if outcomes.is_empty() && cursors.is_empty() {
            return;
        }
        let together_ms = if app.is_drawn() { self.runs.outcomes_due_ms(now) } else { 0 };
        let due_ms = together_ms.max(stewarded.outcomes_ms + OUTCOMES_MS);
        if now < due_ms {
            return self.timers.schedule(app, due_ms);
        }
        stewarded.outcomes_ms = now;
        let was_postponed = stewarded.postponed.take().is_some();
        stewarded.service_states.values_mut().for_each(|service_state| service_state.settled = 0);
        let all =
            outcomes.into_iter().flat_map(|(service, some)| some.into_iter().map(move |one| (service.clone(), one)));
        let all: Vec<(String, Outcome)> = all.collect();
        for (service, lost) in all.iter().filter(|(_, outcome)| outcome.lost) {
            let machine = lost.machine.map(|peer| env.state.machine_name(&peer)).unwrap_or_default();
            let task = format!("{}.{service}.{}", app.name, lost.slot);
            env.note_in(
                &app.namespace,
                "lost",
                task,
                format!("{machine} was lost; the task may have run and will not be retried"),
            );
        }
        let by = env.cx.me().hex()[..16].to_string();
        let mut batches: Vec<&[(String, Outcome)]> = all.chunks(OUTCOMES_MAX).collect();
        if batches.is_empty() {
            batches.push(&[]);
        }
        for some in batches {
            let mut outcomes: BTreeMap<String, Vec<Outcome>> = BTreeMap::new();
            for (service, outcome) in some {
                outcomes.entry(service.clone()).or_default().push(outcome.clone());
            }
            let batch = crate::base::ids::hex(&env.cx.draw16()[..8]);
            let change = ChangeId(env.cx.draw16());
            let edit = Edit::Outcomes { batch, by: by.clone(), outcomes, cursors: std::mem::take(&mut cursors) };
            edits::edit_as_steward(env, app, &edit, change, Urgency::Ordinary);
        }
        if app.is_drawn() {
            self.runs.recorded(now, was_postponed);
        }
    }

    pub(super) fn log_overlap(&mut self, env: &mut Env, app: &AppId, overlaps: u32) {
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let before = std::mem::replace(&mut stewarded.overlaps, overlaps);
        if overlaps > before {
            env.note_in(
                &app.namespace,
                "overlap",
                app.name.clone(),
                format!("{overlaps} tasks are temporarily running twice"),
            );
        }
    }

    /// Writes this peer's stewardship record for an app: revisions, rollouts, cursors and pending services.
    pub(super) fn write_stewardship(&mut self, env: &mut Env, app: &AppId, spec: &AppSpec) {
        let now = env.cx.now().ms;
        let revisions = env.state.documents().get(app).filter(|document| !document.deleted && !app.is_framework());
        let revisions = revisions.map(|document| BTreeMap::clone(&document.revisions)).unwrap_or_default();
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        stewarded.service_states.retain(|service, _| spec.services.contains_key(service));
        let service_states = stewarded.service_states.iter();
        let rollouts = service_states
            .filter_map(|(name, service_state)| Some((name.clone(), service_state.progress.clone()?)))
            .collect();
        let pending: Vec<Pending> = stewarded
            .waiting
            .iter()
            .filter_map(|(service, waiting)| {
                let wanted = spec.services.get(service)?;
                Some(Pending {
                    service: service.clone(),
                    count: waiting.count,
                    need: wanted.need(),
                    priority: wanted.priority,
                    rank: waiting.rank,
                    reasons: waiting.reasons.clone(),
                    at_limit: waiting.hold == Some(Hold::Limit),
                })
            })
            .collect();
        let cursors = stewarded.cursors.clone();
        let record = Stewardship { revisions, restarts: BTreeMap::new(), rollouts, pending, cursors };
        // A single run with nothing pending needs no stewardship record. A removed run has an empty spec.
        let is_run = spec.single_run || env.state.is_confined(app);
        let worth_it = !record.pending.is_empty() || !record.cursors.is_empty() || !is_run;
        if stewarded.record.as_ref() == Some(&record) || (stewarded.record.is_none() && !worth_it) {
            return;
        }
        if stewarded.record.as_ref().is_some_and(|written| has_only_aged(env, written, &record)) {
            stewarded.record = Some(record);
            return;
        }
        if now < stewarded.record_ms + RECORD_MS && stewarded.record_ms > 0 {
            self.timers.schedule(app, stewarded.record_ms + RECORD_MS);
            return;
        }
        stewarded.record_ms = now;
        stewarded.record = Some(record.clone());
        let value = encode(&(app.clone(), record.clone()));
        env.state.record_stewardship(env.cx.me(), app.clone(), record);
        env.dirty.notify_app(app.clone());
        // Machines offer their capacity only to pending services whose spec they know.
        env.publish_run(app);
        env.cx.write(Kind::STEWARDSHIP, &app.to_string(), Some(value), Urgency::Ordinary);
    }
}

/// Whether every peer can derive a record from the written one. Older peers do not raise ranks themselves.
fn has_only_aged(env: &Env, written: &Stewardship, record: &Stewardship) -> bool {
    if record.pending.is_empty() {
        return false;
    }

    let wall = env.majority_now().wall;
    aged(written, wall) == aged(record, wall) && env.state.older_than(PROTOCOL_V6).is_empty()
}

/// Whether an app's cursors go into the stewardship record, where each replaces the last. Older peers read only the
/// document, which keeps every change. Only a long history is a reason to keep such peers from joining.
fn keeps_cursors_apart(env: &mut Env, app: &AppId) -> bool {
    let has_floor = env.state.floor().is_some_and(|floor| floor.protocol >= PROTOCOL_SAFETY);
    let is_long = env.state.index().changes.get(app).is_some_and(|changes| changes.len() >= LONG_HISTORY);
    (has_floor || is_long) && env.require_protocol(PROTOCOL_SAFETY, "a schedule with a long history").is_ok()
}

/// Logs the placement of tasks. Batch tasks are skipped: their exit is logged anyway, and thousands of short runs
/// would flush the log.
pub(super) fn log_placement(env: &mut Env, award: &Award, machine: &PeerId) {
    let service = env.state.documents().get(&award.app).and_then(|document| document.spec.services.get(&award.service));
    if service.is_none_or(ServiceSpec::is_batch) {
        return;
    }
    let name = format!("{}.{}", award.app.name, award.service);
    let on = format!("on {}", env.state.machine_name(machine));
    if award.slots.len() > PLACED_MAX {
        return env.note_in(&award.app.namespace, "placed", name, format!("{} tasks {on}", award.slots.len()));
    }
    for slot in &award.slots {
        env.note_in(&award.app.namespace, "placed", format!("{name}.{}", slot.slot), on.clone());
    }
}
