//! Plans and deploys uploaded Compose files, for clients that have no parser, such as the dashboard.
//!
//! - `upload` holds the files in memory. It is the parser's only source of files and variables.
//! - `load` parses them on a thread of its own, and `paths` packs the local paths that they mount.
//! - `transfer` ships those paths and fills new volumes.
//! - `definition` writes a deployed app as a file, and applies the edits of that file.
//!
//! The peer keeps nothing between a plan and its deploy, so a client sends the files with each request.

pub mod definition;
pub mod load;
mod paths;
mod transfer;
pub mod upload;

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequest, Request};
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::pool::Permit;
use rialto_protocol::api::plan::{self, WordedPlan};
use rialto_protocol::api::{CHANGE_PATTERN, Changed, DeployBody, Envelope, ErrorCode, conflict_remark};
use rialto_protocol::compose;
use rialto_protocol::wire::PROTOCOL_V6;
use schemars::JsonSchema;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::apps::resolve::Lookups;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, change_id, switch};
use super::http::principal::Identity;
use super::openapi::Operation;
use super::openapi::signature::Input;
use super::{Shared, apps, backup_secrets, secrets};
use load::{LoadedApp, Report};
use upload::ComposeUpload;

/// The maximum size of a request. It leaves room for the encoding of the files.
const BODY_BYTES_MAX: usize = 12 << 20;
/// How long a request waits for another upload to finish.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of errors, and of warnings, in a response.
const PROBLEMS_MAX: usize = 200;

/// A large JSON body, and the slot that was reserved before it was read.
pub struct Received<T>(pub(crate) T, pub(crate) Arc<Permit>);

impl<T: DeserializeOwned + Send + 'static> FromRequest<Shared> for Received<T> {
    type Rejection = Problem;

    async fn from_request(request: Request, api: &Shared) -> Result<Self, Problem> {
        extract::check_length(request.body(), BODY_BYTES_MAX)?;
        let namespace = extract::namespace_of(&request, api);
        let Ok(slot) = timeout(QUEUE_TIMEOUT, api.pools.uploads.take(&namespace)).await else {
            return Err(crate::pools::exhausted(&namespace, "uploads"));
        };
        let bytes = extract::read_body(request.into_body(), BODY_BYTES_MAX).await?;
        // The thread keeps the slot even if the client disconnects.
        let parse = move || extract::read_json(&bytes).map(|value| Self(value, Arc::new(slot)));
        spawn_blocking(parse).await.map_err(|_| Problem::going_down())?
    }
}

impl<T: JsonSchema> Input for Received<T> {
    fn describe(operation: &mut Operation<'_>) {
        <extract::Json<T> as Input>::describe(operation);
    }
}

/// The query of `POST /v1/compose/plan`.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanOptions {
    /// Only checks the files. The peer contacts no registry and returns no plan.
    #[serde(default, deserialize_with = "switch")]
    check: bool,
}

/// The response of `POST /v1/compose/plan`.
#[derive(Serialize, JsonSchema)]
pub struct ComposePlan {
    /// The app's name, if the files have no errors.
    app: Option<String>,
    /// The changes that a deploy would make, if there are no errors. Values that look like credentials are masked.
    plan: Option<WordedPlan>,
    /// The first 200 errors.
    errors: Vec<ComposeProblem>,
    /// The first 200 warnings.
    warnings: Vec<ComposeProblem>,
}

/// An error or a warning in an uploaded file.
#[derive(Serialize, JsonSchema)]
struct ComposeProblem {
    /// The file's path in the upload.
    file: String,
    /// The line, starting at 1.
    line: u32,
    /// The column in characters, starting at 1.
    column: u32,
    /// The key path, such as `services.web.ports`. It is empty for the file as a whole.
    key: String,
    message: String,
    /// A suggested fix.
    hint: Option<String>,
}

/// The body of `POST /v1/compose/deploy`.
#[derive(Deserialize, JsonSchema)]
pub struct ComposeDeploy {
    /// An idempotency key of 32 hexadecimal digits, chosen by the client.
    #[schemars(regex(pattern = CHANGE_PATTERN))]
    change: String,
    upload: ComposeUpload,
}

/// `POST /v1/compose/plan`.
pub async fn plan(
    api: Shared,
    Options(PlanOptions { check }): Options<PlanOptions>,
    Received(upload, slot): Received<ComposeUpload>,
) -> Result<Json<Envelope<ComposePlan>>, Problem> {
    let (mut loaded, mut report) = load::load(&api, upload, slot.clone()).await?;
    let mut plan = None;
    if let Some(loaded) = loaded.as_mut().filter(|_| !check) {
        match admit(&api, loaded, &mut Lookups::new()).await {
            Ok(()) if loaded.is_unchanged => plan.insert(WordedPlan::default()).plan.app.clone_from(&loaded.app),
            Ok(()) => match backup_secrets::check_deploy(&api, &loaded.app, &loaded.spec, &loaded.secrets).await {
                Ok(warnings) => plan.insert(compare(&api, loaded, &mut report).await?).notes.extend(warnings),
                Err(problem) => report.errors.push(report.locate(problem)),
            },
            Err(problem) if problem.status().is_client_error() => report.errors.push(report.locate(problem)),
            Err(problem) => return Err(problem),
        }
    }
    let listed = |problems: Vec<compose::Problem>| -> Vec<ComposeProblem> {
        let row = |compose::Problem { file, line, column, key, message, hint }: compose::Problem| ComposeProblem {
            file,
            line,
            column,
            key,
            message,
            hint,
        };
        problems.into_iter().take(PROBLEMS_MAX).map(row).collect()
    };
    let (app, errors, warnings) = (loaded.map(|loaded| loaded.app), listed(report.errors), listed(report.warnings));
    api.answer_with(ComposePlan { app, plan, errors, warnings }).await
}

/// `POST /v1/compose/deploy`.
pub async fn deploy(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
    Received(ComposeDeploy { change, upload }, slot): Received<ComposeDeploy>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    let id = change_id(&change)?;
    let (loaded, report) = load::load(&api, upload, slot.clone()).await?;
    let Some(mut loaded) = loaded else { return Err(report.into_problem()) };
    api.trail.target(&loaded.app);
    admit(&api, &mut loaded, &mut Lookups::new()).await?;
    if loaded.is_unchanged {
        let unchanged = api.answer(move |view| {
            let found = view.app(&loaded.app).ok_or_else(|| apps::no_such_app(&loaded.app))?;
            Ok(Changed { app: found.app, generation: found.generation, copies: 1, changed: false, remarks: Vec::new() })
        });
        return unchanged.await;
    }
    api.check_load_to_deploy(&loaded.app, id, &loaded.spec, &loaded.secrets, &[]).await?;
    store(&api, identity, change, loaded).await
}

/// Deploys an app that [`admit`] has accepted, with its files, volumes and secrets.
pub async fn store(
    api: &Shared,
    identity: Identity,
    change: String,
    loaded: LoadedApp,
) -> Result<Json<Envelope<Changed>>, Problem> {
    let LoadedApp { app, spec, secrets: values, paths, precondition, .. } = loaded;
    let mut created = Vec::new();
    let deployed = async {
        let remarks = transfer::transfer(api, identity, &app, &spec, paths, &mut created).await?;
        let body = DeployBody { change, spec: spec.clone(), resolve: false, asked: true };
        let mut changed = apps::deploy_with(api.clone(), app.clone(), body, values, precondition).await?;
        // The plan has shown the secrets, so only the warnings remain.
        changed.0.data.remarks = remarks;
        Ok::<_, Problem>(changed)
    };
    let deployed = deployed.await;
    if deployed.is_err() {
        transfer::remove_volumes(api, identity, created).await;
    }
    deployed
}

/// Pins the images, and makes the checks of a deploy before anything is changed.
/// The registries' responses are added to `lookups`.
pub async fn admit(api: &Shared, loaded: &mut LoadedApp, lookups: &mut Lookups) -> Result<(), Problem> {
    api.fetch_runs(&loaded.app).await;
    loaded.precondition.check(api, &loaded.app, &loaded.secrets).await?;
    if loaded.is_unchanged {
        return Ok(());
    }
    let name = loaded.app.clone();
    if loaded.has_implicit_name
        && let Some(deployed) = api.read(move |view| view.app_spec(&name)).await?
        && let Some(message) = plan::other_project(&loaded.app, &deployed, &loaded.spec, false)
    {
        return Err(Problem::new(ErrorCode::Conflict, message).hint(plan::NAME_THE_APP));
    }
    let (spec, remarks) = api.resolved(&loaded.app, loaded.spec.clone(), loaded.resolve, lookups).await?;
    api.check_images(&loaded.app, &spec, lookups.clone()).await?;
    let seeded = loaded.paths.seeds.keys().cloned().collect();
    api.check_deploy(&loaded.app, &spec, apps::admission::sizes(&loaded.secrets), seeded).await?;
    api.check_room(loaded.paths.sizes.clone()).await?;
    loaded.spec = spec;
    loaded.notes.extend(remarks);
    Ok(())
}

/// Compares the upload with the deployed app.
pub async fn compare(api: &Shared, loaded: &LoadedApp, report: &mut Report) -> Result<WordedPlan, Problem> {
    let (name, mut started) = (loaded.app.clone(), loaded.spec.clone());
    started.services.retain(|_, service| service.replicas > 0);
    let found = api.read(move |view| {
        let cluster = (view.volume_list(), view.members_seen());
        (view.app(&name), view.outdated_secrets(&name), cluster, apps::placement_error(view, &started))
    });
    let (deployed, outdated, (volumes, machines), unplaceable) = found.await?;
    if let Some(problem) = unplaceable {
        report.warnings.push(report.locate(problem));
    }
    let (app, mut spec) = (&loaded.app, loaded.spec.clone());
    spec.keep_sizes(deployed.as_ref().map(|deployed| &deployed.spec));
    let keeps_revisions = api.read(|view| view.all_support(PROTOCOL_V6)).await?;
    let mut found =
        plan::plan_in_cluster(app, deployed.as_ref().map(|deployed| &deployed.spec), &spec, keeps_revisions);
    let mut updated = Vec::new();
    for (name, value) in &loaded.secrets {
        let is_updated = match api.secrets.read(secrets::stored_name(api, name)?).await {
            // A new app sets all its secrets, which is no news.
            Ok(None) => deployed.is_some(),
            present => present.ok().flatten().as_ref() != Some(value),
        };
        if is_updated {
            updated.push(name.clone());
        }
    }
    if let Some(deployed) = &deployed {
        found.add_changed_secrets(&deployed.spec, &spec, &outdated.unwrap_or_default().outdated, &updated);
        found.notes.extend(conflict_remark(app, deployed.conflicts.len()));
    }
    found.notes.splice(0..0, loaded.notes.iter().cloned());
    for (name, service) in &spec.services {
        found.notes.extend(service.container.mounts.docker_notice().map(|notice| format!("{name}: {notice}")));
    }
    found.notes.extend(plan::volume_notes(app, &spec, Some(&volumes.rows())));
    found.notes.extend(plan::survival_notes(app, &spec, Some((&volumes.volumes, machines))));
    found.notes.extend(plan::site_notes(app, &spec, &volumes));
    found.notes.extend(api.image_volume_notes(app, &spec).await);
    let mut found = WordedPlan::new(found, deployed.as_ref().map(|deployed| &deployed.spec), &spec);
    found.secrets = updated;
    found.mask();
    Ok(found)
}
