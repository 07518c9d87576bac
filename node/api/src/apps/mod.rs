//! App endpoints: list, deploy, scale, restart, roll back, remove and wait.
//!
//! - `validate` checks app specs and names.
//! - `resolve` pins image names to digests before a deploy, and `missing_images` rejects names that do not exist.
//! - `admission` checks a deploy in advance, and sets its secrets only if it is accepted.
//! - `precondition` refuses a deploy whose plan is outdated.
//! - `overload` refuses new work while this peer is overloaded.
//! - `image_volumes` notes the anonymous volumes that images declare.
//! - `rollouts` controls rolling updates, `runs` starts one-off runs, and `stops` stops and starts services.
//! - `revisions` compares the revisions of an app, and `schedules` lists its next runs.
//! - `results` waits for the result of a change. `job_runs` reads, awaits and cancels the runs of jobs.
//! - `retry` runs the failed tasks of a run again.
//! - `events` streams an app's events, and `explain` reports why its tasks are pending.

pub mod admission;
mod architectures;
pub mod events;
pub mod explain;
pub mod followed_images;
pub mod image_volumes;
pub mod job_runs;
mod missing_images;
mod overload;
pub mod precondition;
pub mod resolve;
pub mod results;
pub mod retry;
pub mod revisions;
pub mod rollouts;
pub mod runs;
pub mod schedules;
pub mod stops;
pub mod validate;

use std::collections::BTreeSet;

use axum::Json;
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::credentials::masked_conflict;
use rialto_protocol::api::{
    App, AppList, CHANGE_PATTERN, Changed, DeployBody, Envelope, ErrorCode, RollbackBody, ScaleBody, TaskRow, Tasks,
    TypedHistory, listed,
};
use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::effect::Reply;
use rialto_protocol::event::{ClientRequest, Request, ServiceAction};
use rialto_protocol::model::app::registry_of;
use rialto_protocol::model::images::tag_of;
use rialto_protocol::model::{AppSpec, PullPolicy, ServiceSpec};
use rialto_protocol::view::View;
use rialto_protocol::view::new_work::Work;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, change_id, switch};
use crate::tasks::blocked::blocked;
use crate::tasks::progress::{Target, has_ended, is_finished, is_running, is_wanted};
use crate::tasks::watch::AppSnapshot;
use crate::tasks::{Until, wait as wait_for};
use admission::Secrets;
use precondition::Precondition;
use validate::{check_app_name, check_replicas, check_service_name, check_spec};

/// The pseudo-image that runs the host's own programs. Every machine has it.
pub const HOST: &str = "host";

// The route has always ignored unknown parameters.
#[derive(Deserialize, JsonSchema)]
pub struct ListOptions {
    /// Asks no other machine for its confined runs. Use it for polling.
    #[serde(default, deserialize_with = "switch", rename = "cached")]
    _cached: bool,
}

pub async fn list(api: Shared, _: Options<ListOptions>) -> Result<Json<Envelope<AppList>>, Problem> {
    api.answer(|view| Ok(view.app_list())).await
}

pub async fn one(api: Shared, Segment(name): Segment) -> Result<Json<Envelope<App>>, Problem> {
    api.answer(move |view| view.app(&name).ok_or_else(|| not_an_app(view, &name))).await
}

pub async fn deploy(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<DeployBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    admission::keep_jobs(&api, &app, &mut body.spec).await?;
    deploy_services(api, app, body, Secrets::new(), Vec::new(), Load::Check, Precondition::default()).await
}

/// Whether an overloaded peer may refuse a deploy.
#[derive(Clone, Copy, PartialEq)]
enum Load {
    Check,
    Ignore,
}

/// Deploys an app and sets its secrets. A refusal changes neither. It is the last step of an operation that has already
/// changed files or volumes, so an overload does not stop it.
pub async fn deploy_with(
    api: Shared,
    app: String,
    body: DeployBody,
    secrets: Secrets,
    precondition: Precondition,
) -> Result<Json<Envelope<Changed>>, Problem> {
    deploy_services(api, app, body, secrets, Vec::new(), Load::Ignore, precondition).await
}

/// Adds what a deploy changes to its entry in the audit log.
async fn audit_changes(api: &Shared, app: &str, spec: &AppSpec) -> Result<(), Problem> {
    let app = app.to_string();
    let deployed = api.read(move |view| view.app_spec(&app)).await?.unwrap_or_default();
    for change in rialto_protocol::api::plan::audited_changes(&deployed, spec) {
        api.trail.detail(&change);
    }
    for (name, service) in spec.services.iter().filter(|(name, _)| !deployed.services.contains_key(*name)) {
        api.trail.detail(&format!("{name}.image {}", service.image));
    }
    Ok(())
}

/// Like [`deploy_with`]. Unless `services` is empty, the deploy leaves all other services as they are.
async fn deploy_services(
    api: Shared,
    app: String,
    body: DeployBody,
    secrets: Secrets,
    services: Vec<String>,
    load: Load,
    precondition: Precondition,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    check_spec(&body.spec)?;
    if !services.iter().all(|name| body.spec.services.contains_key(name)) {
        return Err(Problem::invalid("the spec lacks one of the services to update").at("services"));
    }
    let DeployBody { change, spec, resolve, asked } = body;
    let change = change_id(&change)?;
    let mut lookups = resolve::Lookups::new();
    let (spec, remarks) = match asked {
        true => api.check_policy(&spec).await.map(|()| (spec, Vec::new()))?,
        false => api.resolved(&app, spec, resolve, &mut lookups).await?,
    };
    if load == Load::Check {
        api.check_load_to_deploy(&app, change, &spec, &secrets, &services).await?;
    }
    api.check_images(&app, &spec, lookups).await?;
    let spec = api.with_architectures(&app, spec).await?;
    api.check_bind_mounts(&spec).await?;
    crate::routing::passwords::check_app(&api, &app, &spec, &secrets).await?;
    let warnings = crate::backup_secrets::check_deploy(&api, &app, &spec, &secrets).await?;

    // The checks above can wait for registries and backup targets, so this one comes last.
    precondition.check(&api, &app, &secrets).await?;
    audit_changes(&api, &app, &spec).await?;
    let mut answer = admission::commit(api, change, app, spec, secrets, services).await?;
    answer.0.data.remarks.extend(remarks);
    answer.0.data.remarks.extend(warnings.into_iter().map(|warning| format!("warning: {warning}")));
    Ok(answer)
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeOptions {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(required, regex(pattern = CHANGE_PATTERN))]
    change: Option<String>,
}

pub async fn remove(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<ChangeOptions>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    let change = options.change.ok_or_else(|| {
        Problem::invalid("removing an app requires a change id, which makes retries safe")
            .at("change")
            .hint("add ?change= followed by 32 hexadecimal digits")
    })?;
    match api.change(Request::Remove { change: change_id(&change)?, author: api.user(), app: app.clone() }).await {
        Err(problem) if problem.body().code == ErrorCode::NotFound => Err(api
            .read(move |view| if view.is_open_framework(&app) { not_an_app(view, &app) } else { problem })
            .await?),
        result => result,
    }
}

pub async fn scale(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<ScaleBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    check_replicas(body.replicas)?;
    if let Some(service) = &body.service {
        check_service_name(service)?;
    }
    let ScaleBody { change, service, replicas } = body;
    let change = change_id(&change)?;
    api.check_load(&app, Some(change), || Work::Scale { service: service.clone(), replicas }).await?;
    api.change(Request::Scale { change, author: api.user(), app, service, replicas }).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RestartOptions {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    change: String,
    /// Limits the request to one service. The default is all services of the app.
    service: Option<String>,
}

/// `POST /v1/apps/{app}/restart`: restarts the tasks of one service or of all. It is recorded as an ordinary change.
pub async fn restart(
    api: Shared,
    Segment(app): Segment,
    Options(RestartOptions { change, service }): Options<RestartOptions>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    if let Some(service) = &service {
        check_service_name(service)?;
    }
    let change = change_id(&change)?;
    api.check_load(&app, Some(change), || Work::Restart).await?;
    api.change(Request::Renew { change, author: api.user(), app, service }).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HistoryOptions {
    /// Adds earlier generations and the steward's bookkeeping.
    #[serde(default, deserialize_with = "switch")]
    all: bool,
    /// Masks the values in `conflicts` that look like credentials.
    #[serde(default, deserialize_with = "switch")]
    masked: bool,
}

pub async fn history(
    api: Shared,
    Segment(app): Segment,
    Options(HistoryOptions { all, masked }): Options<HistoryOptions>,
) -> Result<Json<Envelope<TypedHistory>>, Problem> {
    let mut history = api.answer(move |view| view.typed_history(&app, all).ok_or_else(|| no_such_app(&app))).await?;
    if masked {
        history.0.data.conflicts.iter_mut().for_each(|conflict| *conflict = masked_conflict(conflict));
    }
    Ok(history)
}

pub async fn rollback(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<RollbackBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    let RollbackBody { change, to } = body;
    let is_beginning = (4..=32).contains(&to.len()) && to.bytes().all(|byte| byte.is_ascii_hexdigit());
    if !is_beginning {
        return Err(Problem::invalid("a revision must be the first 4 to 32 hexadecimal digits of its id").at("to"));
    }
    let change = change_id(&change)?;
    // The brain reports an unknown revision.
    if let Some(spec) = spec_of_revision(&api, &app, &to.to_ascii_lowercase()).await? {
        crate::backup_secrets::check_deploy(&api, &app, &spec, &Secrets::new()).await?;
        api.check_rollback_images(&app, spec).await?;
    }
    api.change(Request::Rollback { change, author: api.user(), app, to: to.to_ascii_lowercase() }).await
}

/// The spec of the revision whose ID starts with `to`, if this peer can read it.
async fn spec_of_revision(api: &Shared, app: &str, to: &str) -> Result<Option<AppSpec>, Problem> {
    let app = app.to_owned();
    let to = to.to_owned();
    let found = api.read(move |view| {
        let rows = view.history(&app, true)?.revisions;
        let row = rows.iter().find(|row| row.revision.starts_with(&to))?;
        view.stored_revision(&app, &row.revision)
    });
    let Some(revision) = found.await? else { return Ok(None) };

    let permit = api.pools.histories.take(api.namespace()).await;
    let loaded = spawn_blocking(move || {
        let _permit = permit;
        revision.specs()
    });
    Ok(loaded.await.ok().flatten().map(|(_, spec)| spec))
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WaitOptions {
    /// Limits the request to one service. The default is all services of the app.
    service: Option<String>,
    /// The condition to wait for.
    until: Until,
    /// The maximum wait. Default: 60 s.
    timeout_ms: Option<u64>,
}

pub async fn wait(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<WaitOptions>,
) -> Result<Json<Envelope<Tasks>>, Problem> {
    let WaitOptions { service, until, timeout_ms } = options;
    let timeout_ms = crate::restore_holds::until_released(&api, &app, timeout_ms).await?;

    // Fail at once if no machine could ever run what the request waits for.
    let app_name = app.clone();
    let only_service = service.clone();
    let placement_error = api.read(move |view| {
        let mut spec = view.app(&app_name)?.spec;
        // A service with no replicas needs no machine.
        spec.services.retain(|name, spec| spec.replicas > 0 && only_service.as_ref().is_none_or(|only| only == name));
        placement_error(view, &spec)
    });
    if let Some(problem) = placement_error.await? {
        return Err(problem);
    }

    if until == Until::Succeeded {
        job_runs::await_success(&api, &job_runs::full_name(&app, service.as_deref()), timeout_ms).await?;
    }

    let target = Target::Tasks { app: app.clone(), service: service.clone(), slot: None };
    let check = |seen: &AppSnapshot| wait_outcome(seen, &target, service.as_deref(), until);
    let (tasks, down_machines) = match wait_for(&api, &app, timeout_ms, check).await? {
        WaitOutcome::Reached { tasks, down_machines } => (tasks, down_machines),
        WaitOutcome::Blocked(problem) => return Err(problem),
        WaitOutcome::NotFound => {
            return Err(match &service {
                Some(service) => Problem::not_found(format!("service {app}.{service}")).at("service"),
                None => no_such_app(&app),
            });
        }
    };

    api.answer(move |view| {
        // A removed machine never returns.
        let members = down_machines.iter().filter(|machine| !view.has_departed(machine));
        let names: BTreeSet<String> = members.map(|machine| view.name_of(machine)).collect();

        let mut remarks = view.remarks_for(&app);
        if !names.is_empty() {
            let names = listed(names);
            let remark = format!("tasks of {app} may still run on machines that are down, until those return: {names}");
            remarks.push(remark);
        }
        Ok(Tasks { tasks, remarks })
    })
    .await
}

/// How a wait ends, unless it times out.
enum WaitOutcome {
    /// The app or the service does not exist.
    NotFound,
    /// The wait fails before its timeout, with the reason from [`blocked()`].
    Blocked(Problem),
    /// The tasks have reached the state.
    Reached {
        tasks: Vec<TaskRow>,
        /// The unreachable machines on which tasks that are no longer wanted may still run.
        down_machines: BTreeSet<PeerId>,
    },
}

/// Judges one snapshot of the app. Returns `None` if the wait continues.
fn wait_outcome(seen: &AppSnapshot, target: &Target, service: Option<&str>, until: Until) -> Option<WaitOutcome> {
    let Some(app) = seen.app.as_deref() else { return Some(WaitOutcome::NotFound) };
    if service.is_some_and(|service| !app.services.contains_key(service)) {
        return Some(WaitOutcome::NotFound);
    }

    let is_reached = match until {
        Until::Running => is_running(target, app, &seen.rows),
        Until::Finished => is_finished(target, Some(app), &seen.rows),
        // The runs have been awaited already.
        Until::Succeeded => true,
    };
    if !is_reached {
        let claims = seen.claims.iter().map(|claim| &claim.row);
        let stopped = crate::tasks::blocked::by_stop(target.app(), service, &seen.stopped_dependencies);
        return stopped.or_else(|| blocked(app, service, &seen.rows, claims)).map(WaitOutcome::Blocked);
    }

    let unreachable = seen.claims.iter().filter(|claim| !claim.reachable && !has_ended(&claim.row));
    let unstopped = unreachable.filter(|claim| target.means(&claim.row) && !is_wanted(&claim.row, Some(app)));
    let down_machines = unstopped.map(|claim| claim.owner).collect();
    let tasks = seen.rows.iter().filter(|row| target.means(row)).cloned().collect();
    Some(WaitOutcome::Reached { tasks, down_machines })
}

/// Returns the reason why no known machine could ever run the app, if there is one.
pub fn placement_error(view: View<'_>, spec: &AppSpec) -> Option<Problem> {
    if let Some(short) = view.unplaceable(spec) {
        let mut message = format!("no machine can ever run this app: {short}");
        let mut hint = "lower the requirements, or add a machine that meets them";
        let machines = view.machines();
        if machines.iter().all(|row| row.reason.is_some() && row.state != "alive")
            && let Some(row) = machines.iter().find(|row| row.this).or(machines.first())
        {
            message += &format!("; on {}, {}", row.name, row.reason.as_deref().unwrap_or_default());
            hint = "correct that and restart the peer, or add a machine that can run tasks; see `rialto doctor`";
        }
        return Some(Problem::new(ErrorCode::Unplaceable, message).at("spec").hint(hint));
    }
    if let Some(message) = view.unfit_for(spec) {
        let hint = "correct that, or add a machine that is fit; `rialto machine ls` shows what each one lacks";
        return Some(Problem::new(ErrorCode::Unplaceable, message).at("spec").hint(hint));
    }
    let images = view.images();
    // The machine that runs the task checks whether the registry has the image.
    let is_there = |service: &ServiceSpec| {
        let (image, pulls) = (&service.image, service.pull != PullPolicy::Never);
        image == HOST
            || (pulls && registry_of(image).is_some())
            || images.iter().any(|row| tag_of(&row.name) == tag_of(image))
    };
    let missing: Vec<_> = spec.services.iter().filter(|(_, service)| !is_there(service)).collect();
    let names: BTreeSet<String> = missing.iter().map(|(_, service)| service.image.clone()).collect();
    let (noun, pronoun) = if names.len() == 1 { ("image", "it") } else { ("images", "each") };
    missing.first().map(|(name, _)| {
        Problem::new(ErrorCode::Unplaceable, format!("no machine has the {noun} {}", listed(names)))
            .at(format!("spec.services.{name}.image"))
            .hint(format!(
                "add {pronoun} with `rialto image import` or `rialto image pull`, or include its registry in the name \
                 (HOST/NAME)"
            ))
    })
}

pub fn no_such_app(name: &str) -> Problem {
    Problem::not_found(format!("app {name}")).at("app")
}

/// Like [`no_such_app`], with a hint if a framework has the name.
fn not_an_app(view: View<'_>, name: &str) -> Problem {
    match view.is_open_framework(name) {
        true => no_such_app(name).hint(format!("{name} is a framework; see `rialto framework --help`")),
        false => no_such_app(name),
    }
}

impl Shared {
    /// Rejects a spec with a bind mount that no machine allows.
    pub async fn check_bind_mounts(&self, spec: &AppSpec) -> Result<(), Problem> {
        let spec = spec.clone();
        let Some((service, why)) = self.read(move |view| view.unallowed_folder(&spec)).await? else { return Ok(()) };
        let problem = Problem::new(ErrorCode::Unplaceable, why).at(format!("spec.services.{service}.container.mounts"));
        Err(problem.hint("allow the mount with 'allow' in a machine's rialtod.toml"))
    }

    /// Sends a document change to the brain and waits for the reply.
    pub async fn change(&self, request: Request) -> Result<Json<Envelope<Changed>>, Problem> {
        self.changed(self.request(request).await?).await
    }

    /// Like [`Shared::change`], for some services of an app.
    pub(crate) async fn change_services(
        &self,
        change: ChangeId,
        app: String,
        action: ServiceAction,
    ) -> Result<Json<Envelope<Changed>>, Problem> {
        let request = ClientRequest::Services { scope: self.caller.scope.clone(), change, app, action };
        let reply = self.handle.submit(request).await?;
        self.changed(reply).await
    }

    async fn changed(&self, reply: Reply) -> Result<Json<Envelope<Changed>>, Problem> {
        match reply {
            Reply::Changed { app, copies, changed } => {
                self.answer_with(Changed {
                    app: app.name,
                    generation: app.generation,
                    copies,
                    changed,
                    remarks: Vec::new(),
                })
                .await
            }
            other => {
                tracing::error!(?other, "unexpected reply from the brain to an app change");
                Err(Problem::new(ErrorCode::Internal, "unexpected internal reply to the app change"))
            }
        }
    }
}
