//! Adds retries to a change of an app's services. They share that change, so that no task runs again with its old
//! limits, and no deploy fails for a task that it has given more. A change of a schedule likewise cancels the tasks
//! that it keeps from starting.

use std::collections::{BTreeMap, BTreeSet};

use super::Purpose;
use crate::api::listed;
use crate::base::ids::{AppId, PeerId, hex};
use crate::brain::env::Env;
use crate::ledger::index::Slots;
use crate::ledger::{Document, Edit};
use crate::model::job_state::JobState;
use crate::model::{AppSpec, Mode, Outcome, ServiceSpec};
use crate::steward::run::Job;
use crate::steward::{array, cron, retry};
use crate::wire::PROTOCOL_V6;

/// By service, the outcomes that make its tasks run again.
pub(in crate::brain) type Retries = BTreeMap<String, Vec<Outcome>>;

/// The edit that records retries.
pub(in crate::brain) fn retry_edit(env: &mut Env, outcomes: Retries) -> Edit {
    let batch = hex(&env.cx.draw16()[..8]);
    let by = env.cx.me().hex()[..16].to_string();
    Edit::Outcomes { batch, by, outcomes, cursors: BTreeMap::new() }
}

/// The retries and cancellations that go with an edit, if it has any.
pub(super) fn note_for(env: &mut Env, app: &AppId, edit: &Edit, purpose: Purpose) -> Option<Edit> {
    let mut outcomes = match (edit, purpose) {
        (Edit::Spec(_) | Edit::Again(_), Purpose::Retry(retries)) => retries.clone(),
        (Edit::Spec(spec) | Edit::Again(spec), _) => for_changed_limits(env, env.state.documents().get(app)?, spec),
        (Edit::Replicas { .. }, _) => Retries::new(),
        _ => return None,
    };

    let document = env.state.documents().get(app)?;
    let mut room = retry::TASKS_MAX.saturating_sub(outcomes.values().map(Vec::len).sum());
    for (name, deployed) in document.spec.services.iter().filter(|(name, one)| ends_schedule(edit, name, one)) {
        let cancelled = abandoned_tasks(env, document, name, deployed, room);
        room -= cancelled.len();
        if !cancelled.is_empty() {
            outcomes.entry(name.clone()).or_default().extend(cancelled);
        }
    }
    if outcomes.is_empty() { None } else { Some(retry_edit(env, outcomes)) }
}

/// Whether an edit removes the schedule of a job or begins it anew. Its earlier runs then start no more tasks.
fn ends_schedule(edit: &Edit, name: &str, deployed: &ServiceSpec) -> bool {
    let since = |job: &ServiceSpec| job.schedule.as_ref().map(|schedule| schedule.since);
    deployed.schedule.is_some()
        && match edit {
            Edit::Spec(spec) | Edit::Again(spec) => {
                spec.services.get(name).is_some_and(|job| since(job) != since(deployed))
            }
            Edit::Replicas { service, .. } => {
                deployed.replicas == 0 && service.as_deref().is_none_or(|only| only == name)
            }
            _ => false,
        }
}

/// At most `room` cancellations for the waiting tasks of the scheduled runs that have begun. Without them, such a run
/// would look like a success of which machines have dropped some claims.
fn abandoned_tasks(env: &Env, document: &Document, name: &str, spec: &ServiceSpec, room: usize) -> Vec<Outcome> {
    let Some(schedule) = &spec.schedule else { return Vec::new() };
    let Some(claims) = env.state.index().slots(&document.app, name) else { return Vec::new() };

    // A pipeline keeps all claims of its latest run, and so sees the missing tasks by itself.
    let is_step = spec.first_step().is_some() || !document.spec.steps_of(name).is_empty();
    if is_step || env.check_protocol(PROTOCOL_V6, "cancelling a run").is_err() {
        return Vec::new();
    }

    let outcomes = document.outcomes_by_slot(name);
    let is_away = |_: &PeerId| false;
    let job = Job { spec, revision: spec.revision(), claims, outcomes: outcomes.as_deref(), is_away: &is_away };
    let begun: BTreeSet<u64> = claims.keys().filter_map(|slot| array::instant(slot)).collect();

    let now = env.majority_now();
    let due = cron::due(now, spec, schedule, env.state.cursor(document, name), claims, is_away);
    let open = due.run.iter().filter(|instant| begun.contains(*instant));
    let mut slots: Vec<String> = open.flat_map(|instant| due.slots(*instant, spec)).collect();
    slots.retain(|slot| document.outcome(name, slot).is_none() && job.task(slot, true).state == JobState::Queued);

    slots.iter().filter_map(|slot| job.cancellation(slot, "a change of its schedule", now.wall)).take(room).collect()
}

/// The history summary of a retry.
pub(super) fn summary(retries: &Retries) -> String {
    format!("retry {}", listed(retries.iter().map(|(service, tasks)| format!("{} of {service}", tasks.len()))))
}

/// A job that changes runs again. If only its limits change, that holds only for the tasks that have failed.
fn for_changed_limits(env: &Env, document: &Document, spec: &AppSpec) -> Retries {
    let mut retries = Retries::new();
    let mut room = retry::TASKS_MAX;
    for (name, service) in spec.services.iter().filter(|(_, service)| service.is_batch()) {
        let Some(deployed) = document.spec.services.get(name) else { continue };
        if !service.changes_only_limits(deployed) || service.revision() != deployed.revision() {
            continue;
        }

        let mut failed = failed_tasks(env, document, name, deployed);
        failed.truncate(room);
        room -= failed.len();
        if !failed.is_empty() {
            retries.insert(name.clone(), failed);
        }
    }
    retries
}

/// The retries of the failed tasks in a job's own run. A cancelled task stays cancelled.
fn failed_tasks(env: &Env, document: &Document, name: &str, spec: &ServiceSpec) -> Vec<Outcome> {
    let no_claims = Slots::new();
    let claims = env.state.index().slots(&document.app, name).unwrap_or(&no_claims);
    let outcomes = document.outcomes_by_slot(name);
    let is_away = |_: &PeerId| false;
    let job = Job { spec, revision: spec.revision(), claims, outcomes: outcomes.as_deref(), is_away: &is_away };

    // A deploy reports a failure before the steward has recorded it, so the claims count too.
    let known = claims.keys().chain(document.outcomes_of(name).map(|outcome| &outcome.slot));
    let own: BTreeSet<&String> = known.filter(|slot| array::parts(slot).0.is_none()).collect();
    let state = |slot: &str| job.task(slot, true).state;

    // The members of a gang are useless without each other.
    let members = || array::slots(None, spec.replicas).map(|slot| state(&slot));
    let is_whole = spec.gang && members().all(JobState::has_ended) && members().any(|one| one == JobState::Failed);

    let again = own.into_iter().filter(|slot| is_whole || state(slot) == JobState::Failed);
    let retries = again.map(|slot| {
        let held = document.outcome(name, slot);
        let machine = if spec.mode == Mode::Global { held.and_then(|held| held.machine) } else { None };
        retry::outcome(slot, retry::last_attempt(claims.get(slot), held), machine)
    });
    retries.collect()
}
