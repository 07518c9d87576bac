//! Adds retries to a change of an app's services. They share that change, so that no task runs again with its old
//! limits, and no deploy fails for a task that it has given more.

use std::collections::BTreeMap;

use super::Purpose;
use crate::api::listed;
use crate::base::ids::{AppId, hex};
use crate::brain::env::Env;
use crate::ledger::{Document, Edit};
use crate::model::{AppSpec, Mode, Outcome, ServiceSpec};
use crate::steward::{array, retry};

/// By service, the outcomes that make its tasks run again.
pub(in crate::brain) type Retries = BTreeMap<String, Vec<Outcome>>;

/// The edit that records retries.
pub(in crate::brain) fn retry_edit(env: &mut Env, outcomes: Retries) -> Edit {
    let batch = hex(&env.cx.draw16()[..8]);
    let by = env.cx.me().hex()[..16].to_string();
    Edit::Outcomes { batch, by, outcomes, cursors: BTreeMap::new() }
}

/// The retries that go with an edit, if it has any.
pub(super) fn note_for(env: &mut Env, app: &AppId, edit: &Edit, purpose: Purpose) -> Option<Edit> {
    let (Edit::Spec(spec) | Edit::Again(spec)) = edit else { return None };
    let retries = match purpose {
        Purpose::Retry(retries) => retries.clone(),
        _ => for_changed_limits(env.state.documents().get(app)?, spec),
    };
    if retries.is_empty() { None } else { Some(retry_edit(env, retries)) }
}

/// The history summary of a retry.
pub(super) fn summary(retries: &Retries) -> String {
    format!("retry {}", listed(retries.iter().map(|(service, tasks)| format!("{} of {service}", tasks.len()))))
}

/// A job that changes runs again. If only its limits change, that holds only for the tasks that have failed.
fn for_changed_limits(document: &Document, spec: &AppSpec) -> Retries {
    let mut retries = Retries::new();
    let mut room = retry::TASKS_MAX;
    for (name, service) in spec.services.iter().filter(|(_, service)| service.is_batch()) {
        let Some(deployed) = document.spec.services.get(name) else { continue };
        if !service.changes_only_limits(deployed) || service.revision() != deployed.revision() {
            continue;
        }

        let mut failed = failed_tasks(document, name, deployed);
        failed.truncate(room);
        room -= failed.len();
        if !failed.is_empty() {
            retries.insert(name.clone(), failed);
        }
    }
    retries
}

/// The retries of the failed tasks in a job's own run. A cancelled task stays cancelled.
fn failed_tasks(document: &Document, name: &str, job: &ServiceSpec) -> Vec<Outcome> {
    let revision = job.revision();
    let is_own = |outcome: &&Outcome| outcome.revision == revision && array::parts(&outcome.slot).0.is_none();
    let has_failed = |outcome: &Outcome| !outcome.has_succeeded() && !outcome.is_cancelled();
    let ended: Vec<&Outcome> = document.outcomes_of(name).filter(is_own).collect();

    // The members of a gang are useless without each other.
    let is_whole = job.gang && ended.len() >= job.replicas as usize && ended.iter().copied().any(has_failed);

    let again = ended.into_iter().filter(|outcome| is_whole || has_failed(outcome));
    let machine = |outcome: &Outcome| if job.mode == Mode::Global { outcome.machine } else { None };
    again.map(|outcome| retry::outcome(&outcome.slot, outcome.attempt, machine(outcome))).collect()
}
