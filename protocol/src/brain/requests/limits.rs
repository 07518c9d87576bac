//! Decides which services of a deploy keep their revision, because they are jobs and only their limits change.

use crate::base::ids::AppId;
use crate::base::injected_bug::RetryBug;
use crate::brain::env::Env;
use crate::ledger::Document;
use crate::model::AppSpec;
use crate::wire::PROTOCOL_V6;
use crate::wire::features::KEPT_REVISION;

/// Completes a spec whose other fields are final. Adds a warning for each job that older peers force to run again.
pub(super) fn with_kept_revisions(env: &Env, app: &AppId, mut spec: AppSpec, warnings: &mut Vec<String>) -> AppSpec {
    let document = env.state.documents().get(app);
    for (name, service) in &mut spec.services {
        service.inherit_revision(document.and_then(|document| document.spec.services.get(name)));
    }
    keep(env, app, spec, false, warnings)
}

/// The same for a rollback. A job whose restored spec has the present revision stays as it was stored.
pub(super) fn for_rollback(env: &Env, app: &AppId, spec: AppSpec, warnings: &mut Vec<String>) -> AppSpec {
    keep(env, app, spec, true, warnings)
}

fn keep(env: &Env, app: &AppId, mut spec: AppSpec, is_rollback: bool, warnings: &mut Vec<String>) -> AppSpec {
    let Some(document) = env.state.documents().get(app) else { return spec };

    for (name, deployed) in document.spec.services.iter().filter(|(_, deployed)| deployed.is_batch()) {
        let Some(service) = spec.services.get(name) else { continue };
        if !service.is_batch() || !service.changes_only_limits(deployed) {
            continue;
        }
        if is_rollback && service.revision() == deployed.revision() {
            continue;
        }

        // A running task keeps its limits. One that may never end would then never get the new ones.
        let is_presumed = spec.is_presumed_job(name) && document.spec.is_presumed_job(name);
        if is_presumed && only_runs(env, document, name) || env.cx.retry_bug == Some(RetryBug::ReviseForLimits) {
            continue;
        }

        match env.check_protocol(PROTOCOL_V6, KEPT_REVISION) {
            Ok(()) => _ = spec.services.entry(name.clone()).and_modify(|service| service.keep_revision_of(deployed)),
            Err(refusal) => warnings.push(format!("all tasks of {name} run again: {refusal}")),
        }
    }
    spec
}

/// Whether a service has a live task, and none that has succeeded at its present revision.
fn only_runs(env: &Env, document: &Document, name: &str) -> bool {
    let revision = document.revisions.get(name).copied();
    let claims = || {
        let slots = env.state.index().slots(&document.app, name).into_iter().flat_map(|slots| slots.values());
        slots.flatten().map(|entry| &entry.claim)
    };

    let has_succeeded =
        document.outcomes_of(name).any(|outcome| Some(outcome.revision) == revision && outcome.has_succeeded());
    !has_succeeded && claims().any(|claim| !claim.state.has_ended())
}
