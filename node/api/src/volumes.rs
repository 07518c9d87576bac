//! Volume endpoints. Any peer lists volumes; the owning machine creates, measures, removes and copies them.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use rialto_node_base::background;
use rialto_protocol::api::{Envelope, ErrorCode, VolumeBody, VolumeList, VolumeRow};
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::effect::Reply;
use rialto_protocol::event;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::view::explain::{NoVolume, VolumeAt};
use rialto_protocol::view::{Eligible, View};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment, switch};
use super::http::forward::Duplex;
use super::http::principal::Identity;
use super::restore_holds::{refuse_if, require_free_volume};
use super::tasks::sessions::{bridge, require_role, require_upgrade, session_with};

/// The size is omitted if measuring takes longer than this.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(3);

/// The query that selects among volumes with the same name, and the force flag.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct VolumeOptions {
    /// The owning machine, by name or id. The default is the current holder. If the machine has two volumes with the
    /// name, this selects the released one.
    machine: Option<String>,
    /// Deletes the volume even if an app names it.
    #[serde(deserialize_with = "switch")]
    force: bool,
}

/// The query of a request that creates a volume.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct MakeOptions {
    /// For a volume that a deploy is about to give `copies`, its size in bytes, or 0 for the default. It then needs no
    /// conversion. If the machine cannot store a copy, the volume is plain.
    pub(crate) block_size: Option<u64>,
}

pub async fn list(api: Shared) -> Result<Json<Envelope<VolumeList>>, Problem> {
    api.answer(|view| Ok(view.volume_list())).await
}

/// Shows one volume. Only its machine can measure it, so the size is omitted if that machine is unreachable.
pub async fn one(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(which): Options<VolumeOptions>,
) -> Result<Response, Problem> {
    let at = find(&api, &name, which.machine.as_deref()).await?;
    if at.owner != api.me && at.reachable && !matches!(identity, Identity::Peer(_)) {
        let path = format!("/v1/volumes/{}?machine={}", at.volume.id.hex(), at.owner.hex());
        if let Ok(response) = ask(&api, &at, Method::GET, path).await
            && response.status().is_success()
        {
            return Ok(response);
        }
    }
    let id = at.volume.id.hex();
    let rows = api.read(move |view| view.volumes());
    let rows = rows.await?;
    // A disk that has changed machines leaves one ID on both.
    let same = rows.into_iter().filter(|row| row.id == id);
    let row = same.min_by_key(|row| (row.machine != at.machine, row.state == "gone"));
    let mut row: VolumeRow = row.ok_or_else(|| Problem::not_found(format!("volume {name}")))?;
    if at.owner == api.me {
        let measured = timeout(MEASURE_TIMEOUT, scan(&api, at.volume.id)).await;
        if let Ok(Ok((bytes, files, path))) = measured {
            (row.bytes, row.files, row.path) = (Some(bytes), Some(files), Some(path.display().to_string()));
        }
    }
    Ok(api.answer_with(row).await?.into_response())
}

/// Measures a local volume. A scan cannot be cancelled, so it keeps its permit even if the caller gives up.
async fn scan(api: &Shared, id: VolumeId) -> std::io::Result<(u64, u64, std::path::PathBuf)> {
    let (permit, containers) = (api.pools.scans.take(api.namespace()).await, api.containers.clone());
    let scanning = background::spawn(async move {
        let _permit = permit;
        containers.measure_volume(id).await
    });
    scanning.await?
}

/// Creates a volume on this machine or on the named one.
pub async fn make(
    api: Shared,
    identity: Identity,
    Options(MakeOptions { block_size }): Options<MakeOptions>,
    extract::Json(VolumeBody { name, machine }): extract::Json<VolumeBody>,
) -> Result<Response, Problem> {
    let asked = machine.unwrap_or_else(|| api.me.hex());
    let found = api.read(move |view| view.find_machine(&asked, Eligible::Up));
    let (peer, row) = found.await??;
    if peer == api.me {
        let reply = match block_size {
            Some(size) => {
                let scope = api.caller.scope.clone();
                api.handle.submit(event::ClientRequest::MakeBlockVolume { scope, name, size }).await?
            }
            None => api.request(event::Request::VolumeMake { name }).await?,
        };
        return match reply {
            Reply::Volume(volume) => row_of(&api, &volume.id).await,
            _ => Err(Problem::new(ErrorCode::Internal, "unexpected internal reply to the volume request")),
        };
    }
    reject_if_forwarded(&api, identity, &name)?;

    let body = VolumeBody { name, machine: Some(peer.hex()) };
    if let Some(size) = block_size {
        let response = send_json(&api, peer, &row.name, format!("/v1/volumes?block_size={size}"), &body).await?;
        // An older peer refuses the option. It creates a plain volume, and converts that.
        if response.status() != StatusCode::BAD_REQUEST {
            return Ok(response);
        }
    }
    send_json(&api, peer, &row.name, "/v1/volumes".into(), &body).await
}

async fn row_of(api: &Shared, id: &VolumeId) -> Result<Response, Problem> {
    let id = id.hex();
    let row = move |rows: Vec<VolumeRow>| rows.into_iter().find(|row| row.id == id);
    let missing = || Problem::not_found("the volume");
    let answer = api.answer(move |view| row(view.volumes()).ok_or_else(missing)).await?;
    Ok(answer.into_response())
}

/// Removes an unused volume and its data.
pub async fn remove(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(which): Options<VolumeOptions>,
) -> Result<Response, Problem> {
    // The peer that forwards a removal has made this check, unless the removal is the restore's own.
    if !matches!(identity, Identity::Peer(_)) {
        let asked = name.clone();
        let machine = which.machine.clone();
        let hold = move |view: View<'_>| match removal_target(view, &asked, machine.as_deref()) {
            Ok(at) => view.removal_hold(&at),
            Err(_) => view.volume_hold(&qualify(view.current_namespace(), &asked)),
        };
        refuse_if(&api, hold).await?;
    }
    remove_anywhere(api, identity, name, which).await
}

/// Removes a volume of any machine, even if the restore of an app has it.
async fn remove_anywhere(
    api: Shared,
    identity: Identity,
    name: String,
    which: VolumeOptions,
) -> Result<Response, Problem> {
    let (asked, machine) = (name.clone(), which.machine.clone());
    let found = api.read(move |view| removal_target(view, &asked, machine.as_deref())).await?;
    let at = match (found, awaited(&api, &name).await?) {
        (Err(problem), Some(row)) if problem.body().code == ErrorCode::NotFound && which.machine.is_none() => {
            let volume = row.name.clone();
            let stopped = api.read(move |view| view.stopped_volume_users(&volume)).await?;
            if let Some(service) = row.services.iter().chain(&stopped).next().filter(|_| !which.force) {
                let message = format!("volume {} is referenced by {service}", row.name);
                return Err(Problem::new(ErrorCode::Denied, message).hint("remove that service first, or use --force"));
            }
            return end_wait(&api, identity, row).await;
        }
        (found, _) => found?,
    };
    // The copies of a block volume delete themselves when their machines return.
    let id = at.volume.id;
    if at.owner != api.me && (at.reachable || !api.read(move |view| view.is_block_volume(&id)).await?) {
        reject_if_forwarded(&api, identity, &name)?;
        let owner = at.owner;
        if api.read(move |view| view.has_departed(&owner)).await? {
            let message = format!("volume {name} has left the cluster with {}, which was removed", at.machine);
            return Err(
                Problem::unreachable(&at.machine, message).hint("to delete the data, erase that machine's disk")
            );
        }
        if !at.reachable {
            let message = format!("volume {name} is on {}, which is down", at.machine);
            let next_step = match at.counts {
                true => format!("release it with `rialto volume release {name}`"),
                false => "remove it when the machine is back".into(),
            };
            return Err(Problem::unreachable(&at.machine, message).hint(next_step));
        }
        let force = if which.force { "&force=true" } else { "" };
        let path = format!("/v1/volumes/{}?machine={}{force}", at.volume.id.hex(), at.owner.hex());
        return ask(&api, &at, Method::DELETE, path).await;
    }
    let row = row_of(&api, &id).await?;
    super::volume_removal::remove(&api, id, which.force).await?;
    Ok(row)
}

/// Removes the volume with this ID on the caller's behalf, even if an app names it.
pub(super) async fn remove_by_force(api: &Shared, id: &str) -> Result<(), Problem> {
    let options = VolumeOptions { machine: None, force: true };
    let response = remove_anywhere(api.clone(), Identity::Token, id.into(), options).await?;
    if response.status().is_success() { Ok(()) } else { Err(crate::http::forward::error_response(response).await) }
}

/// Releases a volume whose machine is down or whose data is missing, or one that awaits its data after a restore.
pub async fn release(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    require_free_volume(&api, &name).await?;
    if let Some(row) = awaited(&api, &name).await? {
        return end_wait(&api, identity, row).await;
    }
    let at = find(&api, &name, None).await?;
    if !at.counts {
        // The request to the brain names the volume, and the name stands for another copy now.
        let message = format!("volume {name} on {} was already released", at.machine);
        return Err(Problem::new(ErrorCode::NotFound, message)
            .at("volume")
            .hint("list volumes with `rialto volume ls`"));
    }
    api.request(event::Request::VolumeRelease { name: unqualify(&at.volume.name).1.into() }).await?;
    row_of(&api, &at.volume.id).await
}

/// Finds a volume that awaits its data after the cluster was restored.
async fn awaited(api: &Shared, name: &str) -> Result<Option<VolumeRow>, Problem> {
    let name = name.to_string();
    api.read(move |view| view.awaited_volume(&name)).await
}

/// Lets the tasks of an awaited volume start.
async fn end_wait(api: &Shared, identity: Identity, row: VolumeRow) -> Result<Response, Problem> {
    identity.require_client()?;
    api.request(event::Request::VolumeRelease { name: row.name.clone() }).await?;
    Ok(api.answer_with(row).await?.into_response())
}

/// Upgrades the connection to a session that copies an archive to or from the volume.
pub async fn copy(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(which): Options<VolumeOptions>,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let at = find(&api, &name, which.machine.as_deref()).await?;
    if at.counts {
        require_free_volume(&api, &name).await?;
    }
    let remote = match at.owner == api.me {
        true => here(&api, &at).await?,
        false => {
            reject_if_forwarded(&api, identity, &name)?;
            open_remote(&api, &at).await?
        }
    };
    Ok(bridge(&api, identity, permit, request, remote))
}

/// Opens a copy session on a volume of any machine.
pub(super) async fn open_copy(api: &Shared, name: &str) -> Result<Box<dyn Duplex>, Problem> {
    let at = find(api, name, None).await?;
    if at.owner == api.me { here(api, &at).await } else { open_remote(api, &at).await }
}

/// Opens a copy session on a local volume. The serving process decides whether writing is allowed.
async fn here(api: &Shared, at: &VolumeAt) -> Result<Box<dyn Duplex>, Problem> {
    let room = api.read(|view| view.disk_room()).await?;
    open_copy_within(api, at, room).await
}

/// Like [`here`]. A restore may grow the volume by `room` bytes.
pub(super) async fn open_copy_within(
    api: &Shared,
    at: &VolumeAt,
    room: Option<u64>,
) -> Result<Box<dyn Duplex>, Problem> {
    let volume = at.volume.clone();
    let (user, role, transit) = api
        .read(move |view| (view.volume_user(&volume.id), view.volume_role(&volume), view.transit_reason(&volume.name)))
        .await?;
    if let Some(reason) = transit.filter(|_| at.counts) {
        return Err(Problem::new(ErrorCode::Conflict, reason));
    }
    require_role(api, &format!("a service that mounts volume {}", unqualify(&at.volume.name).1), role)?;
    let opened = api.containers.copy_volume_within(&at.volume, user, room).await;
    opened.map_err(|error| Problem::new(ErrorCode::Internal, format!("cannot open the volume: {error}")))
}

async fn open_remote(api: &Shared, at: &VolumeAt) -> Result<Box<dyn Duplex>, Problem> {
    let path = format!("/v1/volumes/{}/copy?machine={}", at.volume.id.hex(), at.owner.hex());
    session_with(&*api.peers, at.owner, path, |why| unreachable(&at.machine, why)).await
}

/// Finds a volume by name or id.
pub(super) async fn find(api: &Shared, name: &str, machine: Option<&str>) -> Result<VolumeAt, Problem> {
    let (asked, machine) = (name.to_string(), machine.map(str::to_string));
    let found = api.read(move |view| select(view, &asked, machine.as_deref()));
    found.await?
}

/// Selects a volume by name or id, on one machine if that is given.
fn select(view: View<'_>, name: &str, machine: Option<&str>) -> Result<VolumeAt, Problem> {
    let machine = machine.map(|machine| view.find_machine(machine, Eligible::Any)).transpose()?;
    view.volume(name, machine.as_ref().map(|(peer, _)| peer)).map_err(|none| match (none, view.awaited_reason(name)) {
        (NoVolume::Missing(_), Some(reason)) => Problem::new(ErrorCode::NotFound, reason),
        (none, _) => none.into(),
    })
}

/// Selects the volume to remove. A name with a machine never selects the active volume, which a repeated removal of a
/// released one would otherwise delete.
pub(super) fn removal_target(view: View<'_>, name: &str, machine: Option<&str>) -> Result<VolumeAt, Problem> {
    let at = select(view, name, machine)?;
    if machine.is_none() || !at.counts || VolumeId::from_hex(name) == Some(at.volume.id) {
        return Ok(at);
    }
    let message = format!("{} has no released volume {name}, only the active one; nothing was deleted", at.machine);
    let problem = Problem::new(ErrorCode::NotFound, message).at("machine");
    Err(problem.hint("--machine selects a volume that is `given up`; `rialto volume ls` shows the states"))
}

/// Rejects a peer's request for a remote volume. A peer's request is never forwarded again.
pub(super) fn reject_if_forwarded(api: &Shared, identity: Identity, name: &str) -> Result<(), Problem> {
    match identity {
        Identity::Peer(_) => Err(Problem::not_found(format!("local volume {name}")).at(&api.machine)),
        _ => Ok(()),
    }
}

async fn ask(api: &Shared, at: &VolumeAt, method: Method, path: String) -> Result<Response, Problem> {
    send_bare(api, at.owner, &at.machine, method, path).await
}

/// Sends a request without a body to the peer of `machine`.
pub(super) async fn send_bare(
    api: &Shared,
    peer: PeerId,
    machine: &str,
    method: Method,
    path: String,
) -> Result<Response, Problem> {
    let request = Request::builder().method(method).uri(path).body(Body::empty());
    send(api, peer, machine, request.map_err(|error| Problem::invalid(error.to_string()))?).await
}

/// Posts a JSON body to the peer of `machine`.
pub(super) async fn send_json(
    api: &Shared,
    peer: PeerId,
    machine: &str,
    path: String,
    body: &impl Serialize,
) -> Result<Response, Problem> {
    let bytes = serde_json::to_vec(body).map_err(|error| Problem::invalid(error.to_string()))?;
    let request = Request::post(path).body(Body::from(bytes));
    send(api, peer, machine, request.map_err(|error| Problem::invalid(error.to_string()))?).await
}

async fn send(api: &Shared, peer: PeerId, machine: &str, request: Request) -> Result<Response, Problem> {
    api.peers.call(peer, request).await.map_err(|error| unreachable(machine, error))
}

pub(super) fn unreachable(machine: &str, why: impl std::fmt::Display) -> Problem {
    Problem::unreachable(machine, format!("{machine} cannot be reached: {why}"))
}
