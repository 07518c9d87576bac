//! Stops, starts and deploys some services of an app, and leaves the others as they are.

use super::isolation::take_write_share;
use super::rollout::{known, known_service};
use super::{Origin, Requests, with_times};
use crate::action::Action;
use crate::brain::edits::{self, Purpose};
use crate::brain::env::Env;
use crate::brain::resources;
use crate::effect::{Reply, RequestError};
use crate::event::ServiceAction;
use crate::ledger::Edit;
use crate::model::AppSpec;
use crate::model::limits::{REPLICAS_MAX, SERVICES_MAX};

impl Requests {
    pub(in crate::brain) fn change_services(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        app: &str,
        action: ServiceAction,
    ) {
        let looks_back = matches!(action, ServiceAction::Start { .. } | ServiceAction::Retry(_));
        let result = take_write_share(env, &origin.by.namespace, Some(app), looks_back).and_then(|()| {
            env.cx.set_user(Some(origin.by.user.clone()));
            env.cx.set_payer(Some(origin.by.namespace.clone()));
            let result = match action {
                ServiceAction::Stop { service } => self.scale(env, origin, app, service, 0, Purpose::Stop),
                ServiceAction::Retry(retry) => self.retry(env, origin, app, &retry),
                ServiceAction::Start { service } => self.start(env, origin, app, service.as_deref()),
                ServiceAction::Deploy { spec, services } => self.deploy_some(env, origin, app, spec, &services),
                ServiceAction::Cancel { tasks } => self.cancel(env, origin, app, &tasks),
            };
            env.cx.set_user(None);
            env.cx.set_payer(None);
            result
        });
        if let Err(refusal) = result {
            env.cx.emit(Action::Reply { request: origin.request, reply: Err(refusal) });
        }
    }

    fn start(&mut self, env: &mut Env, origin: &Origin, name: &str, only: Option<&str>) -> Result<(), RequestError> {
        let app = match only {
            Some(service) => known_service(env, &origin.by, name, service)?,
            None => known(env, &origin.by, name)?,
        };
        // A start that finds nothing stopped writes no change, and must not report success during a restore either.
        if !env.state.is_made(&app, &origin.change) {
            resources::check_restore(env, &app, &origin.change)?;
        }

        let mut spec = AppSpec::clone(&env.state.documents()[&app].spec);
        let mut stopped = edits::stopped_services(env, &app);
        stopped.retain(|service, one| only.map_or(!one.was_scaled_down, |only| only == service));
        if let Some(restore) = env.state.index().restore_of(&app.namespace, name).filter(|restore| restore.holds_app())
        {
            stopped.retain(|service, _| restore.resumes(service));
        }
        if let Some(service) = only.filter(|only| stopped.is_empty() && spec.services[*only].replicas == 0) {
            return Err(RequestError::Invalid(match spec.services[service].sidecar_of() {
                Some(owner) => format!("cannot start {service}: it is a sidecar; start its owner {owner}"),
                None => format!(
                    "cannot start {service}: it was deployed with 0 replicas; use `rialto scale {name}.{service}=N`"
                ),
            }));
        }
        if stopped.is_empty() {
            let reply = Reply::Changed { app, copies: 1, changed: false };
            env.cx.reply_when_durable(origin.request, reply);
            return Ok(());
        }
        for (service, one) in &stopped {
            let policy = spec.services[service].autoscale;
            let replicas = policy.map_or(one.replicas, |policy| policy.bound(one.replicas));
            spec.scale_fault(Some(service), replicas).map_or(Ok(()), |fault| Err(RequestError::Invalid(fault)))?;
            spec.services.entry(service.clone()).and_modify(|started| started.replicas = replicas);
        }
        spec.size_sidecars();
        check_size(&spec)?;
        let edit = match stopped.first_key_value().filter(|_| stopped.len() == 1) {
            Some((service, _)) => {
                let (replicas, at) = (spec.services[service].replicas, env.majority_now().wall);
                Edit::Replicas { service: Some(service.clone()), replicas, at }
            }
            // One change starts them all, so that one rollback stops them all again.
            None => Edit::Spec(with_times(env, &app, spec)),
        };
        self.change_for(env, origin, app, (&edit, Purpose::Start), "scaled")
    }

    fn deploy_some(
        &mut self,
        env: &mut Env,
        origin: &Origin,
        name: &str,
        mut spec: AppSpec,
        services: &[String],
    ) -> Result<(), RequestError> {
        let deployed =
            env.state.app_named(&origin.by.namespace, name).map(|app| env.state.documents()[app].spec.clone());
        spec.keep_others(services, deployed.as_deref());
        check_size(&spec)?;
        if let Some((_, fault)) = spec.services.values().find_map(|service| spec.network_fault(service)) {
            return Err(RequestError::Invalid(fault));
        }
        let mut admitted = Self::admit(env, origin, name, spec)?;
        // The admission would also restart the others for a changed secret.
        admitted.spec.keep_others(services, deployed.as_deref());
        // But the later steps of a pipeline follow its first step, also if only that one is selected.
        admitted.spec = with_times(env, &admitted.app, admitted.spec.with_pipelines());
        admitted.selected = services.to_vec();
        self.store(env, origin, admitted, false)
    }
}

/// Refuses a spec that exceeds the limits only together with the services that stay.
pub(super) fn check_size(spec: &AppSpec) -> Result<(), RequestError> {
    let tasks: u64 = spec.services.values().map(|service| u64::from(service.most_replicas())).sum();
    if tasks <= u64::from(REPLICAS_MAX) && spec.services.len() <= SERVICES_MAX {
        return Ok(());
    }
    Err(RequestError::Invalid(format!("an app can have at most {SERVICES_MAX} services and {REPLICAS_MAX} tasks")))
}
