//! Cluster and machine endpoints: health, version, status, drain and removal.

use std::time::Duration;

use axum::Json;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use rialto_node_workers::http::forward::encode;
use rialto_operations::findings::reported_symptoms;
use rialto_protocol::api::findings::lines;
use rialto_protocol::api::{
    DISK_FAULT, Dependents, DrainReport, Envelope, ErrorCode, MachineRow, Machines, TokenRow, TypedStatus,
};
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::steward::drain::DrainChange;
use rialto_protocol::view::{Eligible, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::paths::Survey;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment, switch};
use crate::http::membership;
use crate::http::principal::Identity;
use crate::http::validity::catch_up;
use crate::volumes::send_bare;

/// The health check fails if the brain does not respond within this time.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(2);
const ONLY_ITSELF: &str = "only the machine itself can start or end its drain";

/// The response of `GET /v1/healthz`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Health {
    pub status: String,
}

/// The response of `GET /v1/version`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Version {
    pub version: String,
    /// The highest supported version of the peer protocol.
    pub protocol: u32,
    pub machine: String,
    /// The CPU architecture of the images that this peer stores, such as `arm64`.
    pub architecture: String,
}

/// The response to a drain or undrain request.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Drained {
    pub machine: String,
    pub draining: bool,
    /// The ID of the drain, for `GET /v1/changes/{change}`. A machine of protocol 5 records none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub change: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DrainOptions {
    /// Stops working tasks even if their replacements fail.
    #[serde(default, deserialize_with = "switch")]
    force: bool,
    /// The user for whom another peer forwards the request. It is ignored in a user's own request.
    #[schemars(skip)]
    author: Option<String>,
}

pub async fn healthz(api: Shared) -> Result<Json<Envelope<Health>>, Problem> {
    let answer = async {
        membership::require(&api).await?;
        match super::disk::fault(&api).await {
            Some(fault) => Err(Problem::new(ErrorCode::Internal, fault).at(DISK_FAULT)),
            None => api.answer_with(Health { status: "ok".into() }).await,
        }
    };
    let late = |_| Problem::new(ErrorCode::Busy, "the peer did not respond in time");
    let answer = tokio::time::timeout(HEALTH_TIMEOUT, answer).await.map_err(late).flatten();
    answer.map_err(|problem| problem.with_status(axum::http::StatusCode::SERVICE_UNAVAILABLE))
}

pub async fn version(api: Shared) -> Result<Json<Envelope<Version>>, Problem> {
    let version = env!("CARGO_PKG_VERSION").to_string();
    let protocol = rialto_protocol::wire::PROTOCOL;
    let architecture = rialto_node_images::platform::architecture().to_string();
    api.answer_with(Version { version, protocol, machine: api.machine.clone(), architecture }).await
}

/// The warnings that only this machine knows.
pub async fn own_warnings(api: &Shared) -> Vec<String> {
    let mut warnings = Vec::from_iter(membership::removal_notice(api).await);
    warnings.extend(super::disk::warnings(api).await);
    warnings.extend(api.overload_warning());
    // The other warnings of this machine can name objects of any namespace.
    if api.caller.is_cluster_admin {
        warnings.extend(super::disk::unrecorded_volumes(api).await);
        warnings.extend(api.warnings.lock().expect("the lock is not poisoned").clone());
        warnings.extend(api.network.iter().flat_map(|network| network.troubles()));
    }
    warnings
}

pub async fn status(api: Shared) -> Result<Json<Envelope<TypedStatus>>, Problem> {
    let warnings = own_warnings(&api).await;
    let is_admin = api.caller.is_cluster_admin;
    let refused = api.refused.lock().expect("the lock is not poisoned").clone();
    let network = api.network.clone();
    let survey = Survey::current(&api).await?;
    let (paths, relays) = (survey.rows(is_admin), survey.relays());
    api.answer(move |view| {
        let mut typed = if is_admin { view.typed_status() } else { view.namespace_status() };
        (typed.paths, typed.relays) = (paths, relays);
        let status = &mut typed.status;
        status.warnings.extend(warnings);
        status.warnings.extend(view.closed_ports());
        status.warnings.extend(view.missing_dependencies(None));
        let namespace = view.current_namespace();
        let reported = reported_symptoms(&view, if is_admin { CLUSTER } else { namespace });
        status.warnings.extend(lines(&reported, namespace));
        if let Some(network) = network {
            status.links = network.links();
        }
        for (kind, count) in refused {
            *status.refused.entry(kind).or_default() += count;
        }
        Ok(typed)
    })
    .await
}

pub async fn list(api: Shared) -> Result<Json<Envelope<Machines>>, Problem> {
    let me = api.me.hex();
    api.answer(move |view| {
        let mut machines = view.machines();
        for machine in &mut machines {
            machine.this = machine.id == me;
        }
        Ok(Machines { machines })
    })
    .await
}

pub async fn drain(
    api: Shared,
    identity: Identity,
    Segment(machine): Segment,
    Options(DrainOptions { force, author }): Options<DrainOptions>,
) -> Result<Response, Problem> {
    let author = match author {
        Some(author) if matches!(identity, Identity::Peer(_)) => author,
        _ => api.user(),
    };

    let asked = machine.clone();
    let (peer, row) = api.read_unconfined(move |view| view.find_machine(&asked, Eligible::Up)).await??;
    if !api.read_unconfined(move |view| view.records_drains(&peer)).await? {
        // Such a machine knows neither option, and its drain is always forced.
        return set_draining(&api, identity, machine, true).await;
    }

    if peer != api.me {
        check_forwarding(&identity, &machine, &row, ONLY_ITSELF)?;
        let path = format!("/v1/machines/{}/drain?force={force}&author={}", peer.hex(), encode(&author));
        return send_bare(&api, peer, &row.name, Method::POST, path).await;
    }

    match api.handle.submit(event::ClientRequest::Drain(DrainChange::Start { author, force })).await {
        // A driver of the released interface takes only the released request.
        Err(RequestError::Invalid(_)) if !force => api.handle.request(event::Request::Drain { on: true }).await?,
        reply => reply?,
    };
    let change = api.read_unconfined(move |view| view.latest_drain(&peer)).await?;
    Ok(api.answer_with(Drained { machine: row.name, draining: true, change }).await?.into_response())
}

pub async fn drain_report(
    api: Shared,
    Segment(machine): Segment,
    _: Options<NoOptions>,
) -> Result<Json<Envelope<DrainReport>>, Problem> {
    api.answer(move |view| Ok(view.drain_report(&view.find_machine(&machine, Eligible::Up)?.0))).await
}

pub async fn undrain(
    api: Shared,
    identity: Identity,
    Segment(machine): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    set_draining(&api, identity, machine, false).await
}

/// The response to overriding the mass-failure guard.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Unfrozen {
    /// The number of replacements that were held back, as seen by this peer.
    pub released: u32,
}

pub async fn unfreeze(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Unfrozen>>, Problem> {
    let released = api.read_unconfined(|view| view.status().holding_back).await?;
    api.request(event::Request::Unfreeze).await?;
    api.answer_with(Unfrozen { released }).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveOptions {
    /// Removes the machine even if it is up.
    #[serde(default, deserialize_with = "switch")]
    force: bool,
    /// For a stolen key: the last sequence number whose records stay valid.
    last: Option<u64>,
    /// Keeps the machine's tokens that this peer knows valid. It excludes `last`.
    #[serde(default, deserialize_with = "switch")]
    keep_tokens: bool,
}

/// The response to removing a machine.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Removed {
    pub machine: String,
    pub id: String,
    /// The ids of the invitations that the removal revoked.
    pub revoked: Vec<String>,
    /// With `keep_tokens`, the machine's tokens that stay valid.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_tokens: Option<Vec<TokenRow>>,
    /// The machine's `dependents` before the removal, and `warnings` about its volumes and surviving invitations.
    #[serde(flatten)]
    pub affected: Dependents,
}

pub async fn remove(
    api: Shared,
    Segment(name): Segment,
    Options(RemoveOptions { force, last, keep_tokens }): Options<RemoveOptions>,
) -> Result<Json<Envelope<Removed>>, Problem> {
    if keep_tokens && last.is_some() {
        let problem = Problem::invalid("the tokens of a stolen key cannot be kept").at("keep_tokens");
        return Err(problem.hint("replace them with `rialto token create`"));
    }

    catch_up(&api.handle).await?;
    let found = api.read_unconfined(move |view| {
        let (peer, row, affected) = foresee_removal(view, &name, force || last.is_some(), keep_tokens)?;
        let revoked = view.revoked_by_removal(&peer).iter().map(InvitationId::hex).collect();
        Ok::<_, Problem>((peer, Removed { machine: row.name, id: row.id, revoked, kept_tokens: None, affected }))
    });
    let (peer, removed) = found.await??;

    if !keep_tokens {
        api.request(event::Request::Depart { peer, force, last }).await?;
        return api.answer_with(removed).await;
    }
    api.handle.submit(event::ClientRequest::DepartKeepingTokens { user: api.user(), peer, force }).await?;
    api.answer(move |view| Ok(Removed { kept_tokens: Some(view.kept_tokens(&peer)), ..removed })).await
}

/// Finds the machine to remove, and what its removal affects.
pub fn foresee_removal(
    view: View<'_>,
    name: &str,
    force: bool,
    keep_tokens: bool,
) -> Result<(PeerId, MachineRow, Dependents), Problem> {
    if !keep_tokens {
        let (peer, row) = removal_target(view, name, force)?;
        return Ok((peer, row, view.machine_dependents(&peer)));
    }

    // A user who repeats an interrupted removal needs to know what became of the tokens, so the name still matches.
    let mut named = view.machines();
    named.retain(|row| row.name == name);
    let name = if let [only] = &named[..] { only.id.as_str() } else { name };
    let (peer, row) = removal_target(view, name, force)?;
    Ok((peer, row, view.machine_dependents_keeping_tokens(&peer)?))
}

/// Finds the machine to remove, by name or by id prefix.
///
/// After a reinstall, two machines share a name. Without `force`, only the one that is down can be removed, so the name
/// selects it. A machine that has left matches only by id.
fn removal_target(view: View<'_>, name: &str, force: bool) -> Result<(PeerId, MachineRow), Problem> {
    let found = view.find_machine(name, if force { Eligible::Any } else { Eligible::Removable });
    let rows = view.machines();
    let mut named = rows.iter().filter(|row| row.name == name).peekable();
    let is_by_id = found.as_ref().is_ok_and(|(_, row)| row.name != name);
    if named.peek().is_some() && named.all(|row| row.state == "left") && !is_by_id {
        let problem = Problem::new(ErrorCode::NotFound, format!("{name} has already left the cluster")).at("machine");
        return Err(problem.hint("refer to it by its id, which `rialto machine ls -o json` shows"));
    }
    Ok(found?)
}

/// Starts or ends a drain. The request is forwarded to the machine, which is the only writer of its record.
async fn set_draining(api: &Shared, identity: Identity, name: String, on: bool) -> Result<Response, Problem> {
    let asked = name.clone();
    let (peer, row) = api.read_unconfined(move |view| view.find_machine(&asked, Eligible::Up)).await??;
    if peer == api.me {
        api.handle.request(event::Request::Drain { on }).await?;
        return Ok(api.answer_with(Drained { machine: row.name, draining: on, change: None }).await?.into_response());
    }
    check_forwarding(&identity, &name, &row, ONLY_ITSELF)?;
    let action = if on { "drain" } else { "undrain" };
    send_bare(api, peer, &row.name, Method::POST, format!("/v1/machines/{}/{action}", peer.hex())).await
}

/// Checks that a request may be forwarded to the machine that the caller calls `name`.
pub(super) fn check_forwarding(identity: &Identity, name: &str, row: &MachineRow, advice: &str) -> Result<(), Problem> {
    if let Identity::Peer(_) = identity {
        // The calling peer resolved the name differently. Its request is never forwarded again.
        return Err(Problem::not_found(format!("local machine {name}")).at("machine"));
    }
    if matches!(row.state.as_str(), "down" | "left") {
        return Err(Problem::unreachable(&row.name, format!("{} is {}; {advice}", row.name, row.state)));
    }
    Ok(())
}
