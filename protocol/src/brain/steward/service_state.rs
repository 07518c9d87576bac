//! Tracks a service's rollout and schedule between plans, logs their events, and rolls a failed rollout back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Steward;
use crate::base::ids::{AppId, ChangeId};
use crate::base::injected_bug::InjectedBug;
use crate::base::time::{Now, rfc3339};
use crate::brain::context::Urgency;
use crate::brain::edits;
use crate::brain::env::Env;
use crate::ledger::Edit;
use crate::model::images::is_pull_failure;
use crate::model::rollout::{Phase, Progress};
use crate::model::{RolloutCommand, RolloutRequest, ServiceSpec};
use crate::steward::cron;
use crate::steward::reconcile::Plan;
use crate::steward::rollout::RolloutTimers;

/// The events to log about a service, each with its kind and its text.
type Notes = Vec<(&'static str, String)>;

/// The steward's in-memory state for one service.
#[derive(Debug, Default)]
pub(super) struct ServiceState {
    pub watch: RolloutTimers,
    pub progress: Option<Progress>,
    /// Missed runs up to this wall-clock time have been reported, in ms.
    passed: u64,
    /// Runs that have been reported as duplicated.
    twice: BTreeSet<String>,
    /// The wall-clock time through which the schedule is settled and not yet recorded, in ms.
    pub settled: u64,
    /// Tracks whether the wall clock is steady enough to rely on.
    clock: cron::ClockStability,
    /// The cached spec of the previous revision, for a rollout that is paused.
    former: Option<(u64, Arc<ServiceSpec>)>,
}

impl ServiceState {
    /// A state that reports only the runs that are missed after this wall-clock time.
    fn starting_at(wall: u64) -> Self {
        Self { passed: wall, ..Self::default() }
    }

    /// Stores a plan's rollout progress if it has changed, and notes what is new in it.
    fn record_progress(&mut self, mut progress: Progress, notes: &mut Notes) {
        let before = self.progress.as_ref();
        if before == Some(&progress) {
            return;
        }

        // Among the records of several stewards, the highest turn is the latest.
        progress.turn = before.map_or(0, |before| before.turn).saturating_add(1);

        let same_rollout = before.filter(|before| before.to == progress.to);
        if same_rollout.is_none_or(|before| before.phase != progress.phase) {
            notes.push(("rollout", describe_phase(&progress)));
        }
        if let Some(blocked) = &progress.blocked
            && same_rollout.is_none_or(|before| before.blocked.is_none())
        {
            notes.push(("rollout", format!("{blocked}; the old tasks keep running")));
        }
        if let Some(text) = &progress.stop_first
            && same_rollout.is_none_or(|before| before.stop_first.is_none())
        {
            notes.push(("rollout", text.clone()));
        }

        self.progress = Some(progress);
    }

    /// Stores how far a schedule is settled, and notes the skipped runs that have not been reported yet.
    fn record_schedule(&mut self, due: &cron::Due, now: Now, notes: &mut Notes) {
        let reported_until = self.passed;
        for (instant, why) in due.passed.iter().filter(|(instant, _)| *instant > reported_until) {
            notes.push(("missed", format!("skipped the run scheduled for {}: {why}", rfc3339(*instant))));
            self.passed = self.passed.max(*instant);
        }

        let is_clock_steady = self.clock.look(now);
        self.settled = if due.write && is_clock_steady { due.settled } else { 0 };
    }
}

impl Steward {
    /// Merges the rollout progress that another steward recorded, during a partition or until just now. The current
    /// steward's progress wins. If it has none, it adopts the other's.
    pub(super) fn merge_rollout_progress(&mut self, env: &Env, app: &AppId, name: &str) {
        let Some(records) = env.state.index().stewardships.get(app) else { return };
        let others = records.iter().filter(|(owner, _)| **owner != env.cx.me());
        let latest = others.filter_map(|(_, record)| record.rollouts.get(name)).max_by_key(|progress| progress.turn);
        let Some(theirs) = latest else { return };

        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let Some(state) = stewarded.service_states.get_mut(name) else {
            let mut state = ServiceState::starting_at(env.majority_now().wall);
            state.progress = Some(theirs.clone());
            stewarded.service_states.insert(name.to_string(), state);
            return;
        };
        let Some(ours) = &mut state.progress else {
            state.progress = Some(theirs.clone());
            return;
        };

        // The next steward inherits the progress with the highest turn, so ours must overtake theirs.
        let is_tied = ours.turn == theirs.turn && *ours != *theirs;
        if ours.turn < theirs.turn || is_tied {
            ours.turn = theirs.turn.saturating_add(1);
        }
    }

    /// Stores the rollout and schedule state from a plan, and logs the resulting events.
    pub(super) fn update_service_state(&mut self, env: &mut Env, app: &AppId, name: &str, plan: &mut Plan) {
        let wall = env.majority_now().wall;
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let progress = plan.progress.take();
        let due = plan.due.take();
        let duplicated_runs = std::mem::take(&mut plan.twice);

        let is_idle = progress.is_none() && due.is_none() && plan.watch == RolloutTimers::default();
        if is_idle && !stewarded.service_states.contains_key(name) {
            return;
        }

        let before = stewarded.service_states.get(name).and_then(|state| state.progress.as_ref());
        let reverting = before.filter(|before| before.phase == Phase::Reverting);
        let error_verdict = reverting.and_then(|reverting| stewarded.error_verdict(name, reverting.to));
        let failure = reverting.and_then(|reverting| reverting.reason.clone());
        let rollback_cause = error_verdict.or(failure.filter(|reason| is_pull_failure(reason)));

        let state = stewarded.service_states.entry(name.to_string()).or_insert_with(|| ServiceState::starting_at(wall));
        state.watch = plan.watch;

        let mut notes = Notes::new();
        if let Some(mut progress) = progress {
            // No task may show why this rollback happened, so its status keeps the cause.
            if progress.back && progress.reason.is_none() {
                progress.reason = rollback_cause;
            }
            state.record_progress(progress, &mut notes);
        }

        if let Some(due) = due {
            state.record_schedule(&due, Now { wall, ..env.cx.now() }, &mut notes);
            if let Some(next_run) = due.next {
                let wait_ms = next_run.saturating_sub(wall).max(1);
                self.timers.schedule(app, env.cx.now().ms.saturating_add(wait_ms));
            }
        }

        // A duplicate that has left the ledger cannot be reported again, so it need not be remembered.
        let reported = std::mem::replace(&mut state.twice, duplicated_runs.into_iter().collect());
        for slot in state.twice.difference(&reported) {
            log_duplicated_run(env, app, name, slot);
        }

        for (what, text) in notes {
            env.note_in(&app.namespace, what, format!("{}.{name}", app.name), text);
        }
    }

    /// A service's spec at an earlier revision.
    pub(super) fn former(&mut self, env: &mut Env, app: &AppId, name: &str, revision: u64) -> Option<Arc<ServiceSpec>> {
        let cached = self.stewarded.get(app)?.service_states.get(name).and_then(|state| state.former.as_ref());
        if let Some((cached_revision, former)) = cached
            && *cached_revision == revision
        {
            return Some(former.clone());
        }

        let former = Arc::new(env.state.service_at(app, name, revision)?);

        let wall = env.majority_now().wall;
        let states = &mut self.stewarded.get_mut(app)?.service_states;
        let state = states.entry(name.to_string()).or_insert_with(|| ServiceState::starting_at(wall));
        state.former = Some((revision, former.clone()));
        Some(former)
    }

    /// Rolls a failed rollout back by writing the previous spec as an ordinary change.
    pub(super) fn revert(&mut self, env: &mut Env, app: &AppId, name: &str, revision: u64) {
        let revision = last_good(env, app, name, revision).unwrap_or(revision);
        let Some(spec) = service_for_rollback(env, app, name, revision) else {
            return self.fail_rollback(env, app, name);
        };

        let document = env.state.documents().get(app);
        let conflicts = document.map(|document| document.conflicts_resolved_by_rollback(name)).unwrap_or_default();
        if !conflicts.is_empty() {
            let text = format!("the rollback resolves conflicting concurrent changes to: {}", conflicts.join(", "));
            env.note_in(&app.namespace, "conflict", format!("{}.{name}", app.name), text);
        }

        let order = RolloutRequest { revision, word: RolloutCommand::Back };
        let edit = Edit::Back { service: name.to_string(), spec: Box::new(spec), order };
        let change = ChangeId(env.cx.draw16());
        edits::edit_as_steward(env, app, &edit, change, Urgency::Urgent);

        let document = env.state.documents().get(app);
        for warning in document.map(|document| document.spec.dependency_warnings(&app.name)).unwrap_or_default() {
            env.note_in(&app.namespace, "ignored", app.name.clone(), warning);
        }
    }

    /// Marks a rollout as failed, because the spec to roll back to is no longer known.
    fn fail_rollback(&mut self, env: &mut Env, app: &AppId, name: &str) {
        let state = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.service_states.get_mut(name));
        if let Some(progress) = state.and_then(|state| state.progress.as_mut()) {
            progress.phase = Phase::Failed;
        }

        let text = "cannot roll back: the previous revision is no longer known; deploy it again";
        env.note_in(&app.namespace, "rollout", format!("{}.{name}", app.name), text);
    }
}

/// The revision to return to instead of `previous`, if that one has failed after its rollout had ended.
fn last_good(env: &mut Env, app: &AppId, name: &str, previous: u64) -> Option<u64> {
    let previous_version = env.state.service_at(app, name, previous)?.version();
    let current_version = env.state.documents().get(app)?.spec.services.get(name)?.version();

    let releases = edits::Releases::of(env, app, name);
    if releases.has_failed(previous_version) { releases.last_good(current_version) } else { None }
}

/// Loads the latest rollout progress of each service from the records of previous stewards.
pub(super) fn inherit_service_states(env: &Env, app: &AppId) -> BTreeMap<String, ServiceState> {
    let records = env.state.index().stewardships.get(app).into_iter().flat_map(|by_steward| by_steward.values());

    let mut states: BTreeMap<String, ServiceState> = BTreeMap::new();
    for (service, progress) in records.flat_map(|record| &record.rollouts) {
        let state = states.entry(service.clone()).or_default();
        if state.progress.as_ref().is_none_or(|latest| latest.turn < progress.turn) {
            state.progress = Some(progress.clone());
        }
    }
    states
}

/// A service's spec at an earlier revision, prepared for a rollback. It keeps the current replica count, which is
/// not part of a revision, unless that count would be invalid.
pub(in crate::brain) fn service_for_rollback(
    env: &mut Env,
    app: &AppId,
    name: &str,
    revision: u64,
) -> Option<ServiceSpec> {
    let former = env.state.service_at(app, name, revision)?;

    let replicas = match env.state.documents()[app].spec.services.get(name) {
        Some(current) if current.mode == former.mode => current.replicas,
        _ => former.replicas,
    };
    let scaled = ServiceSpec { replicas, ..former.clone() };
    let is_valid = scaled.guard_fault().is_none() && scaled.placement_fault().is_none();

    let mut restored = if is_valid { scaled } else { former };
    restored.keep_size(None);
    env.state.documents()[app].spec.keep_step(name, &mut restored);
    begin_schedule(env, app, name, &mut restored);
    crate::brain::resources::set_route_histories(env, app, name, &mut restored);
    Some(restored)
}

/// Sets the start time of a schedule to now. An unchanged schedule keeps its start time, unless the service was
/// stopped until now.
pub(in crate::brain) fn begin_schedule(env: &Env, app: &AppId, name: &str, service: &mut ServiceSpec) {
    let Some(schedule) = &mut service.schedule else { return };
    let before = env.state.documents().get(app).and_then(|document| document.spec.services.get(name));
    let is_resumed = service.replicas > 0 && before.is_some_and(|before| before.replicas == 0);

    schedule.since = match before.and_then(|before| before.schedule.as_ref()) {
        Some(previous) if !is_resumed && previous.is_same(schedule) && previous.since > 0 => previous.since,
        // Use the majority clock, which also decides when runs are due. This peer's own clock may be wrong.
        _ => env.majority_now().wall,
    };
    service.join_pipeline(before, env.majority_now().wall);
}

/// Logs that the scheduled run in a slot ran twice.
fn log_duplicated_run(env: &mut Env, app: &AppId, name: &str, slot: &str) {
    if env.cx.has(InjectedBug::HushOverlaps) {
        return;
    }

    // A previous steward may already have reported it.
    let task = format!("{}.{name}.{slot}", app.name);
    if !env.is_logged(&app.namespace, "overlap", &task) {
        let text = "the task ran twice, because a machine or its steward was unreachable at the scheduled time";
        env.note_in(&app.namespace, "overlap", task, text);
    }
}

/// The text of the event for a rollout's phase.
fn describe_phase(progress: &Progress) -> String {
    let Progress { updated, total, .. } = progress;
    let reason = progress.reason.as_deref().unwrap_or_default();

    match progress.phase {
        Phase::Going if progress.back => "rolling back to the previous revision".to_string(),
        Phase::Going => "rolling out a new revision".to_string(),
        Phase::Canary => format!("{updated} of {total} tasks updated; waiting for `rialto rollout promote`"),
        Phase::Paused => format!("paused with {updated} of {total} tasks updated"),
        Phase::Failed => {
            format!("stopped with {updated} of {total} tasks updated: {reason}; resume it or roll it back")
        }
        Phase::Reverting => format!("{reason}; rolling back to the previous revision"),
        Phase::Done => format!("all {total} tasks updated"),
    }
}
