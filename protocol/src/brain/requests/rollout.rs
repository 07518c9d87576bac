//! Commands for a deployed service: run it once, restart it, and pause, resume, promote or roll back its rollout.

use super::shipped::check_shipped;
use super::{Admitted, Origin, Requests, log_warnings};
use crate::base::ids::AppId;
use crate::brain::edits::{Releases, stopped_services};
use crate::brain::env::Env;
use crate::brain::steward;
use crate::effect::{Reply, RequestError};
use crate::ledger::Edit;
use crate::model::access::Scope;
use crate::model::limits::REPLICAS_MAX;
use crate::model::rollout::{Phase, Progress};
use crate::model::{AppSpec, RequestedRun, RolloutCommand, RolloutRequest, ServiceSpec};
use crate::steward::array::{parts, run_name};
use crate::steward::rollout::{command_for, is_rollback};
use crate::steward::slot::serves;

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

        // The later steps of a pipeline need all tasks of the first, also while its schedule is stopped.
        let mut size = spec.run_size();
        if spec.replicas == 0 && !env.state.documents()[&app].spec.steps_of(service).is_empty() {
            size = stopped_services(env, &app).get(service).map_or(size, |stopped| stopped.replicas.max(1));
        }

        let unfinished = unfinished_runs(env, &app);
        if unfinished + u64::from(size) > u64::from(REPLICAS_MAX) && !env.state.is_made(&app, &origin.change) {
            return Err(RequestError::Denied(format!(
                "earlier runs of {} have {unfinished} unfinished tasks, and the limit is {REPLICAS_MAX}; wait until \
                 they finish",
                app.name
            )));
        }
        let asked = RequestedRun { at: env.majority_now().wall, size };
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

        // A repeated request has passed this check before.
        if !env.state.is_made(&app, &origin.change) {
            for (name, spec) in &env.state.documents()[&app].spec.services {
                if service.as_ref().is_none_or(|only| only == name) {
                    check_restart(env, &app, name, spec)?;
                }
            }
        }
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
        self.roll_service_back(env, origin, app, service)
    }

    /// Returns one service to its last good version.
    fn roll_service_back(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: AppId,
        service: String,
    ) -> Result<(), RequestError> {
        let document = &env.state.documents()[&app];
        let mut whole = AppSpec::clone(&document.spec);
        let current = &whole.services[&service];
        let version = current.version();
        let revision = current.revision();
        let progress = env.state.progress_of(&app, &service);
        let releases = Releases::of(env, &app, &service);

        // A second rollback would return to the version that the first one has left.
        let is_marked = is_rollback(current, revision, document.orders.get(&service), progress.as_ref());
        if releases.is_restored(version).unwrap_or(is_marked) || env.state.is_made(&app, &origin.change) {
            env.cx.reply_when_durable(origin.request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        }

        let unknown = || {
            RequestError::Invalid(format!(
                "{}.{service} has no previous revision; list revisions with `rialto history` and choose one with \
                 `rialto rollback --revision`",
                app.name
            ))
        };

        // If the steward has not reported on this revision yet, use the previous rollout, the tasks or the document.
        let running = running_revision(env, &app, &service, revision);
        let previous = match &progress {
            Some(held) if held.to == revision => Some(held.from),
            Some(held) => Some(held.last_good()),
            None => running.or_else(|| env.state.revision_before(&app, &service, revision)),
        };
        let previous = previous.filter(|previous| *previous != revision).ok_or_else(unknown)?;
        let previous_version = env.state.service_at(&app, &service, previous).ok_or_else(unknown)?.version();

        // The document may name a version that has only ever waited for a dependency.
        let is_guessed = progress.is_none() && running.is_none();
        let is_doubtful = releases.has_failed(previous_version) || (is_guessed && releases.is_new(previous_version));
        let is_unfinished = progress.is_some_and(|held| held.to == revision && held.is_on());
        let target = if previous_version == version {
            // A restart is no release. It is undone only if it is unfinished, and the service has no other version.
            releases.last_good(version).or(is_unfinished.then_some(previous)).ok_or_else(unknown)?
        } else if is_doubtful {
            releases.last_good(version).unwrap_or(previous)
        } else {
            previous
        };

        let restored = steward::service_for_rollback(env, &app, &service, target).ok_or_else(unknown)?;
        super::images::check_rollback(env, &app.namespace, &app.name, [(&service, &restored)])?;

        // The service must be admissible together with the others, which stay as they are.
        whole.services.insert(service.clone(), restored);
        let Admitted { spec: mut admitted, warnings, .. } = Self::admit_as(env, origin, &app.name, whole, true)?;
        check_shipped(env, &app, &admitted)?;

        let spec = Box::new(admitted.services.remove(&service).ok_or_else(unknown)?);
        let order = RolloutRequest { revision: spec.revision(), word: RolloutCommand::Back };
        self.change(env, origin, app.clone(), &Edit::Back { service, spec, order }, "rolled back")?;

        log_warnings(env, &app, warnings);
        Ok(())
    }
}

/// The revision of a task that still serves, if that is not the `current` one.
fn running_revision(env: &Env, app: &AppId, service: &str, current: u64) -> Option<u64> {
    let serving = env.state.index().slots(app, service)?.values().flatten().filter(|entry| serves(entry));
    serving.map(|entry| entry.claim.revision).find(|revision| *revision != current)
}

/// Refuses a restart that would end a pause, or spread a version that is held back. A restart replaces every task with
/// one of the newest version.
fn check_restart(env: &Env, app: &AppId, name: &str, spec: &ServiceSpec) -> Result<(), RequestError> {
    let revision = spec.revision();
    let progress = env.state.progress_of(app, name);
    let Some(progress) = progress.filter(|held| held.is_on() && (held.to == revision || spec.is_restart_of(held.to)))
    else {
        return Ok(());
    };

    // The steward may not have reported on the latest command yet.
    let order = env.state.documents()[app].orders.get(name);
    let command = order.and_then(|order| command_for(spec, revision, order));
    let is_approved = matches!(command.or(progress.word), Some(RolloutCommand::Promote | RolloutCommand::Resume));

    // The rollout of a restart or a rollback has no new version to spread, and neither has a job, which starts over.
    let is_known = progress.back || progress.from == revision || spec.is_restart_of(progress.from) || spec.is_batch();
    let (state, next) = match progress.phase {
        _ if command == Some(RolloutCommand::Pause) => ("is paused", "resume"),
        _ if is_known => return Ok(()),
        Phase::Reverting => ("is being rolled back", "status"),
        Phase::Failed | Phase::Paused if progress.reason.is_some() && command != Some(RolloutCommand::Resume) => {
            ("has failed", "resume")
        }
        _ if spec.rollout.canary > 0 && !is_approved => ("has not been promoted", "promote"),
        _ => return Ok(()),
    };

    let service = format!("{}.{name}", app.name);
    Err(RequestError::Invalid(format!(
        "cannot restart {service}: its rollout {state}, and a restart would replace all its tasks; nothing was \
         restarted; run `rialto rollout {next} {service}` or `rialto rollback {service}` first, or restart single \
         tasks or other services"
    )))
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
