//! `/v1/namespaces`: lists, creates, changes and removes namespaces.

use axum::Json;
use rialto_node_workers::Scoped;
use rialto_node_workers::volume_backups::trial;
use rialto_protocol::api::{Envelope, ErrorCode, NamespaceBody, Namespaces};
use rialto_protocol::event::Request;
use rialto_protocol::model::namespace::{Namespace, namespace_fault};

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment};
use crate::{Shared, hard_limits};

pub async fn list(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Namespaces>>, Problem> {
    api.answer_with(Namespaces::new(visible(&api, None).await?)).await
}

pub async fn one(api: Shared, Segment(name): Segment) -> Result<Json<Envelope<Namespace>>, Problem> {
    api.answer_with(existing(&api, &name).await?).await
}

pub async fn create(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<NamespaceBody>,
) -> Result<Json<Envelope<Namespace>>, Problem> {
    let name = body.name.as_deref().ok_or_else(|| Problem::invalid("a new namespace needs a name").at("name"))?;
    let _editing = api.namespace_edits.lock().await;
    if find(&api, name).await?.is_some() {
        let problem = Problem::new(ErrorCode::Conflict, format!("namespace {name} already exists")).at("name");
        return Err(problem.hint(format!("change it with `rialto namespace update {name}`")));
    }
    store(&api, Namespace::new(name), &body).await
}

pub async fn change(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<NamespaceBody>,
) -> Result<Json<Envelope<Namespace>>, Problem> {
    if body.name.as_ref().is_some_and(|other| *other != name) {
        return Err(Problem::invalid("a namespace cannot be renamed").at("name"));
    }
    let _editing = api.namespace_edits.lock().await;
    store(&api, existing(&api, &name).await?, &body).await
}

pub async fn remove(
    api: Shared,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<Namespace>>, Problem> {
    let _editing = api.namespace_edits.lock().await;
    let namespace = existing(&api, &name).await?;
    api.request(Request::RemoveNamespace { name }).await?;
    if namespace.quota.hard {
        hard_limits::unset(&api, &namespace.name).await;
    }
    api.answer_with(namespace).await
}

async fn store(api: &Shared, before: Namespace, body: &NamespaceBody) -> Result<Json<Envelope<Namespace>>, Problem> {
    let was_hard = before.quota.hard;
    let former_backup = before.backup.clone();
    let namespace = body.apply(before).map_err(|(field, message)| Problem::invalid(message).at(field))?;
    let name = namespace.name.clone();
    if let Some(policy) = &namespace.backup
        && namespace.backup != former_backup
    {
        trial::check_default(&Scoped::new(&api.context, &name), policy).await?;
    }

    let softens = was_hard && !namespace.quota.hard;
    hard_limits::set(api, &namespace, body).await?;
    api.request(Request::SetNamespace(namespace)).await?;
    if softens {
        hard_limits::unset(api, &name).await;
    }
    api.answer_with(existing(api, &name).await?).await
}

/// Looks up a namespace. One that the caller has no access to counts as absent.
async fn find(api: &Shared, name: &str) -> Result<Option<Namespace>, Problem> {
    if let Some(message) = namespace_fault(name) {
        return Err(Problem::invalid(message).at("name"));
    }
    Ok(visible(api, Some(name.into())).await?.pop())
}

/// The namespaces that the caller has access to: all, or the one with this name.
async fn visible(api: &Shared, name: Option<String>) -> Result<Vec<Namespace>, Problem> {
    let caller = api.caller.clone();
    api.read(move |view| {
        let own = (!caller.is_cluster_admin).then(|| view.token_checker().namespaces_of(&caller.authority));
        let all = view.namespaces().filter(|namespace| name.as_ref().is_none_or(|name| *name == namespace.name));
        all.filter(|namespace| own.as_ref().is_none_or(|own| own.contains(&namespace.name))).cloned().collect()
    })
    .await
}

pub(super) async fn existing(api: &Shared, name: &str) -> Result<Namespace, Problem> {
    find(api, name).await?.ok_or_else(|| Problem::not_found(format!("namespace {name}")).at("name"))
}
