//! The routes of machine pools.

use axum::Json;
use rialto_node_workers::machine_pools::register::{self, PoolRegister, PoolRegisterBody};
use rialto_node_workers::system_task::new_name;
use rialto_protocol::api::{Envelope, PoolRow, Pools};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::machine_pool::{PoolChange, PoolSpec, Provider};
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::provider_task::ProviderTask;
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::model::volume::Content;
use rialto_protocol::model::{AppSpec, Mode, Restart, ServiceSpec};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::apps::placement_error;
use crate::apps::validate::check_spec;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};
use crate::http::principal::Identity;

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

pub async fn list(api: Shared, _: Options<NoOptions>) -> Answer<Pools> {
    api.answer(|view| Ok(view.pool_list())).await
}

pub async fn one(api: Shared, Segment(name): Segment, _: Options<NoOptions>) -> Answer<PoolRow> {
    row(&api, name).await
}

pub async fn create(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(spec): extract::Json<PoolSpec>,
) -> Answer<PoolRow> {
    set(&api, spec, None).await
}

pub async fn replace(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(mut spec): extract::Json<PoolSpec>,
) -> Answer<PoolRow> {
    if !spec.name.is_empty() && spec.name != name {
        return Err(Problem::invalid("a pool cannot be renamed; create another").at("name"));
    }
    spec.name.clone_from(&name);
    let before = row(&api, name).await?.0.data.spec;
    set(&api, spec, Some(before)).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveOptions {
    /// Ends the pool at once and keeps its machines.
    #[serde(default, deserialize_with = "switch")]
    force: bool,
}

pub async fn remove(
    api: Shared,
    Segment(name): Segment,
    Options(RemoveOptions { force }): Options<RemoveOptions>,
) -> Answer<Pools> {
    api.handle.submit(ClientRequest::Pool { name, change: PoolChange::Remove { user: api.user(), force } }).await?;
    api.answer(|view| Ok(view.pool_list())).await
}

async fn set(api: &Shared, spec: PoolSpec, before: Option<PoolSpec>) -> Answer<PoolRow> {
    if let Some((field, message)) = spec.fault() {
        return Err(Problem::invalid(message).at(field));
    }
    // A broken provider must not keep an administrator from pausing or resizing the pool.
    if before.as_ref().is_none_or(|before| before.provider != spec.provider) {
        api.validity.require_namespace(&spec.provider.namespace).await?;
        check_provider(api, &spec.provider).await?;
    }
    let name = spec.name.clone();
    let change = PoolChange::Set { user: api.user(), spec: Box::new(spec), must_be_new: before.is_none() };
    api.handle.submit(ClientRequest::Pool { name: name.clone(), change }).await?;
    row(api, name).await
}

async fn row(api: &Shared, name: String) -> Answer<PoolRow> {
    let missing = |name| Problem::not_found(format!("pool {name}")).at("name").hint("`rialto pool ls` lists the pools");
    api.answer(move |view| view.pool_row(&name).ok_or_else(|| missing(name))).await
}

/// Serves a controller that does not vote.
pub async fn register(
    api: Shared,
    identity: Identity,
    Segment(pool): Segment,
    _: Options<NoOptions>,
    extract::Json(operation): extract::Json<PoolRegisterBody>,
) -> Result<Json<Envelope<PoolRegister>>, Problem> {
    if !matches!(identity, Identity::Peer(_)) {
        return Err(Problem::invalid("only the controller of a pool uses its register").at("name"));
    }
    api.answer_with(register::serve(&api.context, &pool, &operation).await?).await
}

/// Refuses a provider that could not run.
async fn check_provider(api: &Shared, provider: &Provider) -> Result<(), Problem> {
    let api = Shared::of_daemon(api.api.clone(), &provider.namespace, SystemKind::Provider.author());
    let service = &provider.service;
    let has_other_use = service.schedule.is_some() || service.autoscale.is_some() || service.mode != Mode::Replicated;
    let has_reservation =
        !service.reservations.0.is_empty() || !service.ports.is_empty() || service.container.gpus.is_some();
    if has_other_use || has_reservation || service.is_spare() {
        let message =
            "a provider runs once per call, so it has no schedule, mode, scaling, tier, reservations, ports or GPUs";
        return Err(Problem::invalid(message).at("provider.service"));
    }
    let once = ServiceSpec { replicas: 1, restart: Restart::No, ..service.clone() };
    check_spec(&AppSpec { services: [(ProviderTask::SERVICE.into(), once)].into(), single_run: true })?;
    let app = new_name(SystemKind::Provider);
    for file in &service.container.mounts.files {
        let Content::Sealed(secret) = &file.content else { continue };
        let name = secret.of(&app);
        let asked = name.clone();
        if !api.read(move |view| view.has_secret(&asked)).await? {
            let hint = format!("set it with `{} secret create {name} FILE`", cli_for(api.namespace()));
            return Err(Problem::not_found(format!("secret {name}")).at("provider.service").hint(hint));
        }
    }
    runnable(&api, &app, ProviderTask::app(service.clone(), 0, provider.timeout_ms)).await.map(drop)
}

/// Resolves the image as a run does, and refuses an app that the namespace or all machines forbid.
pub async fn runnable(api: &Shared, app: &str, spec: AppSpec) -> Result<AppSpec, Problem> {
    let (spec, _) = api.resolved(app, spec, false, &mut Default::default()).await?;
    let spec = api.with_architectures(app, spec).await?;
    api.read(move |view| placement_error(view, &spec).map_or(Ok(spec), Err)).await?
}
