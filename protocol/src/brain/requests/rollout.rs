//! Commands for a deployed service: run it once, restart it, and pause, resume, promote or roll back its rollout.

use super::{Origin, Requests};
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::steward;
use crate::effect::{Reply, RequestError};
use crate::ledger::Edit;
use crate::model::access::Scope;
use crate::model::limits::REPLICAS_MAX;
use crate::model::rollout::{Phase, Progress};
use crate::model::{RequestedRun, RolloutCommand, RolloutRequest};
use crate::steward::array::{parts, run_name};

impl Requests {
    /// Runs a batch service once now, in addition to its regular runs.
    pub(in crate::brain) fn run_once(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: &str,
        service: &str,
    ) -> Result<(), RequestError> {
        let app = known_service(env, &origin.by, app, service)?;
        let spec = &env.state.documents()[&app].spec.services[service];
        if !spec.may_end() {
            let hint = "only a batch service (restart: no or on-failure) can be run on demand";
            return Err(RequestError::Invalid(format!("{}.{service} is a long-running service; {hint}", app.name)));
        }
        if spec.gang {
            return Err(RequestError::Invalid(format!(
                "{}.{service} is a gang and cannot be run on demand; deploy it again",
                app.name
            )));
        }
        let unfinished = unfinished_runs(env, &app);
        if unfinished + u64::from(spec.run_size()) > u64::from(REPLICAS_MAX) && !env.state.is_made(&app, &origin.change)
        {
            return Err(RequestError::Denied(format!(
                "earlier runs of {} have {unfinished} unfinished tasks, and the limit is {REPLICAS_MAX}; wait until \
                 they finish",
                app.name
            )));
        }
        let asked = RequestedRun { at: env.majority_now().wall, size: spec.run_size() };
        let edit = Edit::Run { service: service.into(), id: run_name(&origin.change), asked };
        self.change(env, origin, app, &edit, "dispatched")
    }

    /// Restarts the tasks of one service, or of all services of an app.
    pub(in crate::brain) fn renew(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: &str,
        service: Option<String>,
    ) -> Result<(), RequestError> {
        let app = match &service {
            Some(service) => known_service(env, &origin.by, app, service)?,
            None => known(env, &origin.by, app)?,
        };
        self.change(env, origin, app, &Edit::Restart { service }, "restarted")
    }

    /// Pauses, resumes, promotes or rolls back a rollout.
    pub(in crate::brain) fn order_rollout(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: &str,
        service: Option<&str>,
        word: RolloutCommand,
    ) -> Result<(), RequestError> {
        let (app, service) = match service {
            Some(service) => (known_service(env, &origin.by, app, service)?, service.to_string()),
            None => only_rollout(env, &origin.by, app)?,
        };
        let name = format!("{}.{service}", app.name);
        let revision = env.state.documents()[&app].revisions.get(&service).copied().unwrap_or_default();
        let progress = env.state.progress_of(&app, &service);
        let is_on = progress.as_ref().is_some_and(|held| held.to == revision && held.phase != Phase::Done);
        if word != RolloutCommand::Back {
            if !is_on {
                return Err(RequestError::Invalid(format!(
                    "{name} has no rollout in progress; see `rialto rollout status`"
                )));
            }
            // A rollout that has not failed resumes as it was before the pause. A command for revision 0 cancels the
            // previous command.
            let has_failed = progress.is_some_and(|held| {
                held.phase == Phase::Failed || held.phase == Phase::Paused && held.reason.is_some()
            });
            let revision = if word == RolloutCommand::Resume && !has_failed { 0 } else { revision };
            let order = RolloutRequest { revision, word };
            return self.change(env, origin, app, &Edit::Order { service, order }, "ordered");
        }
        // A second rollback would return to the revision that the first one has left.
        let order = env.state.documents()[&app].orders.get(&service);
        let is_ordered_back = order.is_some_and(|order| order.word == word && order.revision == revision);
        if is_ordered_back || progress.as_ref().is_some_and(|held| held.back && held.to == revision) {
            env.cx.reply_when_durable(origin.request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        }
        // If the steward has not reported on this revision yet, use the previous rollout, or else the document.
        let from = match progress {
            Some(held) if held.to == revision => Some(held.from),
            Some(held) => Some(held.last_done()),
            None => env.state.revision_before(&app, &service, revision),
        };
        let from = from.filter(|from| *from != revision);
        let unknown = || {
            RequestError::Invalid(format!(
                "{name} has no previous revision; list revisions with `rialto history` and choose one with \
                     `rialto rollback --revision`"
            ))
        };
        let from = from.ok_or_else(unknown)?;
        let spec = Box::new(steward::service_for_rollback(env, &app, &service, from).ok_or_else(unknown)?);
        super::images::check_rollback(env, &app.namespace, &app.name, [(&service, &*spec)])?;
        let order = RolloutRequest { revision: from, word };
        self.change(env, origin, app, &Edit::Back { service, spec, order }, "rolled back")
    }
}

/// The number of tasks of an app's requested runs that have no outcome yet.
fn unfinished_runs(env: &Env, app: &AppId) -> u64 {
    let document = &env.state.documents()[app];
    let unfinished = document.runs.iter().map(|(service, runs)| {
        let recorded = document.outcomes_of(service).map(|outcome| &outcome.slot);
        let finished = recorded.filter(|slot| parts(slot).0.is_some_and(|run| runs.contains_key(run)));
        runs.values().map(|run| u64::from(run.size)).sum::<u64>().saturating_sub(finished.count() as u64)
    });
    unfinished.sum()
}

pub(super) fn known(env: &Env, by: &Scope, app: &str) -> Result<AppId, RequestError> {
    env.state.app_named(&by.namespace, app).cloned().ok_or_else(|| RequestError::NotFound(format!("app {app}")))
}

pub(super) fn known_service(env: &Env, by: &Scope, app: &str, service: &str) -> Result<AppId, RequestError> {
    let id = known(env, by, app)?;
    match env.state.documents()[&id].spec.services.contains_key(service) {
        true => Ok(id),
        false => Err(RequestError::NotFound(format!("service {service} of app {app}"))),
    }
}

/// The only service with a rollout in progress, or else the only service that has had one.
fn only_rollout(env: &Env, by: &Scope, app: &str) -> Result<(AppId, String), RequestError> {
    let id = known(env, by, app)?;
    let services = env.state.documents()[&id].spec.services.keys();
    let held = services.filter_map(|name| Some((name.clone(), env.state.progress_of(&id, name)?)));
    let all: Vec<(String, Progress)> = held.collect();
    let on: Vec<&String> = all.iter().filter(|(_, one)| one.phase != Phase::Done).map(|(name, _)| name).collect();
    match (&on[..], &all[..]) {
        ([one], _) => Ok((id, (*one).clone())),
        ([], [(one, _)]) => Ok((id, one.clone())),
        ([], []) => Err(RequestError::Invalid(format!("{app} has had no rollout since it was deployed"))),
        _ => {
            let candidates = all.iter().map(|(name, _)| name).filter(|name| on.is_empty() || on.contains(name));
            let candidates = crate::api::listed(candidates.cloned());
            Err(RequestError::Invalid(format!(
                "several services of {app} have a rollout; choose one with {app}.SERVICE: {candidates}"
            )))
        }
    }
}
