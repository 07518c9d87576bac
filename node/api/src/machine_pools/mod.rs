//! Machine pools: their routes, and the background work of the machine that controls them.
//!
//! - `jobs` performs what a pool's controller decides.
//! - `provider` runs one call of a provider as a task.
//! - `register` stores a pool's register in the lock group.

mod jobs;
mod provider;
pub mod register;

use axum::Json;
use rialto_protocol::api::{Envelope, PoolRow, Pools};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::machine_pool::{PoolChange, PoolSpec};
use schemars::JsonSchema;
use serde::Deserialize;

pub use self::jobs::serve;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};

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
        provider::check(api, &spec.provider).await?;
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
