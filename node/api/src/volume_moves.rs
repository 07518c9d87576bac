//! Endpoints for volume moves. Any peer lists them. The source starts and cancels them, and knows their progress.

use std::time::Duration;

use axum::Json;
use axum::extract::Request;
use axum::http::Method;
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use rialto_node_base::background;
use rialto_node_task::transfer;
use rialto_node_task::volumes::VolumeStore;
use rialto_protocol::api::{Envelope, ErrorCode, VolumeMoveBody, VolumeMoveRow, VolumeMoves};
use rialto_protocol::base::ids::{MoveId, PeerId, VolumeId};
use rialto_protocol::event;
use rialto_protocol::view::Eligible;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::timeout;

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment};
use super::http::forward::{Duplex, Peers};
use super::http::principal::Identity;
use super::tasks::sessions::{require_upgrade, session_with, switching_protocols};
use super::volumes::{find, reject_if_forwarded, send_json, unreachable};

/// How long a peer waits for the source's view of a move before it responds with its own.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The query that selects a volume of a move.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DataOptions {
    /// The volume's ID on the source.
    volume: String,
}

pub async fn list(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<VolumeMoves>>, Problem> {
    api.answer(|view| Ok(VolumeMoves::new(view.volume_moves()))).await
}

/// Starts a move on the volume's machine.
pub async fn start(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<VolumeMoveBody>,
) -> Result<Response, Problem> {
    crate::restore_holds::require_free_volume(&api, &name).await?;
    let at = find(&api, &name, None).await?;
    let to = api.read(move |view| body.to.map(|to| view.find_machine(&to, Eligible::Up)).transpose()).await??;
    let to = to.map(|(peer, _)| peer);
    if at.owner != api.me {
        reject_if_forwarded(&api, identity, &name)?;
        if !at.reachable {
            return Err(Problem::unreachable(
                &at.machine,
                format!("volume {name} is on {}, which is down", at.machine),
            ));
        }
        let (path, body) = (format!("/v1/volumes/{}/move", at.volume.id), VolumeMoveBody::new(to.map(|to| to.hex())));
        return send_json(&api, at.owner, &at.machine, path, &body).await;
    }
    let id = MoveId(*uuid::Uuid::now_v7().as_bytes());
    api.request(event::Request::VolumeMove { id, volume: at.volume.id, to }).await?;
    respond(&api, id).await
}

/// Shows one move, as its source sees it if that machine responds.
pub async fn one(
    api: Shared,
    identity: Identity,
    Segment(id): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let (id, row, source) = find_move(&api, &id).await?;
    if let Some(source) = source.filter(|source| *source != api.me && !matches!(identity, Identity::Peer(_)))
        && let Ok(Ok(response)) =
            timeout(api.handle.exchange_time(PROGRESS_TIMEOUT), ask_source(&api, source, Method::GET, &row)).await
        && response.status().is_success()
    {
        return Ok(response);
    }
    respond(&api, id).await
}

/// Abandons a move before its hand-over.
pub async fn cancel(
    api: Shared,
    identity: Identity,
    Segment(id): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let (id, row, source) = find_move(&api, &id).await?;
    let source = source.ok_or_else(|| unreachable(&row.from, "it is down"))?;
    if source != api.me && !matches!(identity, Identity::Peer(_)) {
        return ask_source(&api, source, Method::DELETE, &row).await;
    }
    api.request(event::Request::CancelMove(id)).await?;
    respond(&api, id).await
}

async fn find_move(api: &Shared, text: &str) -> Result<(MoveId, VolumeMoveRow, Option<PeerId>), Problem> {
    let missing = || Problem::not_found(format!("move {text}")).hint("list the moves with `rialto volume ls --moves`");
    let id = MoveId::from_hex(text).ok_or_else(missing)?;
    let (row, source) = api.read(move |view| view.volume_move(&id)).await?.ok_or_else(missing)?;
    Ok((id, row, source))
}

async fn respond(api: &Shared, id: MoveId) -> Result<Response, Problem> {
    let missing = move || Problem::not_found(format!("move {id}"));
    Ok(api.answer(move |view| Ok(view.volume_move(&id).ok_or_else(missing)?.0)).await?.into_response())
}

async fn ask_source(api: &Shared, source: PeerId, method: Method, row: &VolumeMoveRow) -> Result<Response, Problem> {
    super::volumes::send_bare(api, source, &row.from, method, format!("/v1/volume-moves/{}", row.id)).await
}

/// Receives one pass of a volume from the source of a move that this machine has accepted.
pub async fn data(
    api: Shared,
    identity: Identity,
    Segment(id): Segment,
    Options(which): Options<DataOptions>,
    request: Request,
) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let expected = match (identity, MoveId::from_hex(&id), VolumeId::from_hex(&which.volume)) {
        (Identity::Peer(from), Some(id), Some(volume)) => {
            api.read(move |view| view.expected_copy(&from, &id, &volume)).await?
        }
        _ => None,
    };
    let unexpected = || Problem::new(ErrorCode::Conflict, format!("{} does not expect this volume", api.machine));
    let (copy, name) = expected.ok_or_else(unexpected)?;
    let store =
        VolumeStore::open(&api.here.data).map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))?;
    background::spawn(async move {
        let Ok(upgraded) = hyper::upgrade::on(request).await else { return };
        tokio::select! {
            () = transfer::receive(store, copy, name, TokioIo::new(upgraded)) => {}
            () = identity.departure(&api.handle) => {}
            () = api.closing.cancelled() => {}
        }
    });
    Ok(switching_protocols())
}

/// Opens the stream for one pass of a volume to the target of its move.
pub async fn open_transfer(
    peers: &dyn Peers,
    to: PeerId,
    id: &MoveId,
    volume: &VolumeId,
) -> Result<Box<dyn Duplex>, Problem> {
    let path = format!("/v1/volume-moves/{id}/data?volume={volume}");
    session_with(peers, to, path, |why| unreachable("the target", why)).await
}
