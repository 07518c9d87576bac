//! The routes of the targets of notifications.

use axum::Json;
use rialto_node_base::identity::random;
use rialto_node_outbound::Error;
use rialto_node_workers::notify::{delete_secret, deliver};
use rialto_operations::notify::{NotifyBody, NotifyMessage, NotifyRow, NotifyTargets, Target, rows};
use rialto_protocol::api::{Envelope, ErrorCode};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::setting::{CLUSTER, Setting, SettingChange, Topic};
use rialto_protocol::model::volume::{SECRET_BYTES_MAX, name_fault};
use rialto_protocol::wire::{PROTOCOL_POOL, PROTOCOL_TRUST};
use schemars::JsonSchema;
use serde::Deserialize;

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, switch};
use crate::{Shared, outbound};

type Answer<T> = Result<Json<Envelope<T>>, Problem>;

/// The query of the routes that act on one target.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NotifyScope {
    /// Means a target of the whole cluster. It needs a cluster administrator.
    #[serde(default, deserialize_with = "switch")]
    cluster: bool,
}

impl NotifyScope {
    fn of(&self, api: &Shared) -> Result<String, Problem> {
        match self.cluster {
            false => Ok(api.namespace().into()),
            true if api.caller.is_cluster_admin => {
                api.trail.namespace(CLUSTER);
                Ok(CLUSTER.into())
            }
            true => {
                let message =
                    format!("a target of the cluster needs a cluster administrator, and {} is not one", api.user());
                Err(Problem::new(ErrorCode::Denied, message).at("cluster"))
            }
        }
    }
}

pub async fn list(api: Shared, _: Options<NoOptions>) -> Answer<NotifyTargets> {
    let sees_cluster = api.caller.is_cluster_admin;
    let answer = api.answer(move |view| {
        Ok(rows(&view, |scope| scope == view.current_namespace() || scope == CLUSTER && sees_cluster))
    });
    answer.await
}

pub async fn add(
    api: Shared,
    Options(scope): Options<NotifyScope>,
    extract::Json(mut body): extract::Json<NotifyBody>,
) -> Answer<NotifyRow> {
    let replaces = std::mem::take(&mut body.replace);
    let (scope, name, kind) = (scope.of(&api)?, body.name.clone(), body.kind);
    name_fault(&name).map_or(Ok(()), |fault| Err(Problem::invalid(fault).at("name")))?;
    let value = serde_json::to_vec(&body).map_err(|error| Problem::invalid(error.to_string()))?;
    if value.len() > SECRET_BYTES_MAX {
        return Err(Problem::invalid(format!("a target has at most {} KiB", SECRET_BYTES_MAX >> 10)).at("body"));
    }
    let destination = rialto_node_notify::check(outbound::client(&api.handle, &scope), &body).await.map_err(problem)?;
    api.trail.target(&name).detail(&format!("{} {destination}", kind.word()));
    // Older peers would reject the name of the secret.
    let feature = format!("{} {name}", Target::NAME);
    api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_POOL, feature }).await?;
    if let Some(feature) = body.helo.as_ref().map(|_| "--helo").or(body.heartbeat_ms.map(|_| "a heartbeat")) {
        api.handle.request(Request::RequireProtocol { protocol: PROTOCOL_TRUST, feature: feature.into() }).await?;
    }
    let id = random().map(u64::from_be_bytes).map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    let of_scope = scope.clone();
    let mut target = api.read(move |view| Target::new(&view, &of_scope, id, kind, destination)).await?;
    target.heartbeat_ms = body.heartbeat_ms;
    let earlier = if replaces { find(&api, scope.clone(), name.clone()).await.ok() } else { None };
    let change = match earlier {
        Some(_) => SettingChange::set(api.user(), &scope, &name, &target),
        None => SettingChange::add(api.user(), &scope, &name, &target),
    };
    api.secrets.put(target.secret.clone(), Some(value)).await?;
    if let Err(error) = api.handle.submit(ClientRequest::Setting(change)).await {
        delete_secret(&api.context, target.secret).await;
        return Err(error.into());
    }
    if let Some(earlier) = earlier {
        delete_secret(&api.context, earlier.value.secret).await;
    }
    row(&api, find(&api, scope, name).await?).await
}

pub async fn remove(api: Shared, Segment(name): Segment, Options(scope): Options<NotifyScope>) -> Answer<NotifyRow> {
    let target = find(&api, scope.of(&api)?, name).await?;
    let change = SettingChange::remove::<Target>(api.user(), &target.scope, &target.name);
    let (secret, before) = (target.value.secret.clone(), row(&api, target).await?);
    api.handle.submit(ClientRequest::Setting(change)).await?;
    delete_secret(&api.context, secret).await;
    Ok(before)
}

pub async fn test(api: Shared, Segment(name): Segment, Options(scope): Options<NotifyScope>) -> Answer<NotifyRow> {
    let _waiting = api.follower()?;
    let target = find(&api, scope.of(&api)?, name).await?;
    let (tried, user) = (target.clone(), api.user());
    let message = api.read(move |view| NotifyMessage::test(&view, &tried, &user)).await?;
    deliver(&api.context, &target.scope, &target.value.secret, &message).await.map_err(problem)?;
    row(&api, target).await
}

async fn find(api: &Shared, scope: String, name: String) -> Result<Setting<Target>, Problem> {
    let missing = Problem::not_found(format!("{} {name}", Target::NAME)).at("name");
    let found = api.read(move |view| view.setting::<Target>(&scope, &name)).await?;
    found.ok_or_else(|| missing.hint("`rialto notify ls` lists the targets"))
}

async fn row(api: &Shared, target: Setting<Target>) -> Answer<NotifyRow> {
    api.answer(move |view| Ok(NotifyRow::of(&view, target))).await
}

fn problem(error: Error) -> Problem {
    let code = match error {
        Error::Invalid(_) => ErrorCode::Invalid,
        Error::Refused(_) => ErrorCode::Denied,
        _ => ErrorCode::Unreachable,
    };
    Problem::new(code, error.to_string())
}
