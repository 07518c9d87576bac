//! Makes ended tasks of an app's jobs run again. The view has selected them.

use super::rollout::{known, known_service};
use super::services::check_size;
use super::{Origin, Requests};
use crate::base::ids::AppId;
use crate::brain::edits::{self, Purpose, Retries};
use crate::brain::env::Env;
use crate::brain::resources;
use crate::effect::{Reply, RequestError};
use crate::event::Retry;
use crate::ledger::Edit;
use crate::model::{AppSpec, Mode};
use crate::steward::{array, retry};
use crate::wire::PROTOCOL_V6;

const FEATURE: &str = "retrying the tasks of a run";

impl Requests {
    pub(super) fn retry(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        retry: &Retry,
    ) -> Result<(), RequestError> {
        let app = known(env, &origin.by, name)?;
        if retry.tasks.is_empty() || env.state.is_made(&app, &origin.change) {
            env.cx.reply_when_durable(origin.request, Reply::Changed { app, copies: 1, changed: false });
            return Ok(());
        }

        // The user needs what a restart of these jobs needs.
        for service in retry.tasks.keys() {
            known_service(env, &origin.by, name, service)?;
            resources::check_policy(env, &origin.by, &app, &Edit::Restart { service: Some(service.clone()) })?;
        }
        env.check_protocol(PROTOCOL_V6, FEATURE)?;

        let retries = outcomes(env, &app, retry);
        let edit = match changed_spec(env, &app, retry)? {
            Some(spec) => Edit::Spec(spec),
            None => edits::retry_edit(env, retries.clone()),
        };
        self.change_for(env, origin, app, (&edit, Purpose::Retry(&retries)), "retried")?;

        env.raise_floor(PROTOCOL_V6, FEATURE);
        Ok(())
    }
}

fn outcomes(env: &Env, app: &AppId, retry: &Retry) -> Retries {
    let document = &env.state.documents()[app];
    let mut retries = Retries::new();
    for (service, tasks) in &retry.tasks {
        let is_global = document.spec.services[service].mode == Mode::Global;
        for (slot, attempt) in tasks {
            let machine = if is_global { document.outcome(service, slot).and_then(|held| held.machine) } else { None };
            retries.entry(service.clone()).or_default().push(retry::outcome(slot, *attempt, machine));
        }
    }
    retries
}

/// The app with the retry's limits, and with replicas for each job that was stopped. `None` if that changes nothing.
fn changed_spec(env: &mut Env, app: &AppId, retry: &Retry) -> Result<Option<AppSpec>, RequestError> {
    let before = env.state.documents()[app].spec.clone();
    let mut spec = retry.with_limits(AppSpec::clone(&before));

    for (name, tasks) in &retry.tasks {
        let Some(service) = spec.services.get_mut(name) else { continue };
        let deployed = &before.services[name];
        if !service.is_batch() && *service != *deployed {
            return Err(RequestError::Invalid(format!("{name} is no job; change its limits with a deploy")));
        }
        if service.changes_only_limits(deployed) {
            service.keep_revision_of(deployed);
        }

        let has_own_task = tasks.keys().any(|slot| array::parts(slot).0.is_none());
        if service.replicas == 0 && has_own_task {
            let stopped = edits::stopped_services(env, app).remove(name);
            let refusal = || RequestError::Invalid(format!("{name} was deployed with 0 replicas; deploy it again"));
            service.replicas = stopped.ok_or_else(refusal)?.replicas;
        }

        if let Some((_, fault)) = service.placement_fault() {
            return Err(RequestError::Invalid(fault));
        }
    }

    if spec == *before {
        return Ok(None);
    }
    spec.size_sidecars();
    check_size(&spec)?;
    Ok(Some(spec))
}
