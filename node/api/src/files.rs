//! Endpoints for the local paths that an app mounts. The content itself is uploaded as an image.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::Request as HttpRequest;
use rialto_protocol::api::{BlobList, Envelope, ErrorCode, FileCopies, VolumePlacement, VolumePlacementBody};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::shipped::{FEATURE, digest_in};
use rialto_protocol::wire::PROTOCOL_SAFETY;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::sync::watch;

use super::Shared;
use super::apps::validate::{check_app_name, check_spec};
use super::http::ask_peers::{Machine, ask_peers};
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment};
use super::http::forward::{CallError, encode, succeeded};
use super::http::principal::Identity;
use super::images::announce_image;

/// The maximum number of blobs in one query.
const BLOBS_MAX: usize = 512;
/// How long another machine may take to fetch a copy.
const COPY_TIMEOUT: Duration = Duration::from_secs(240);

/// `POST /v1/files/missing`.
pub async fn missing(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(wanted): extract::Json<BlobList>,
) -> Result<Json<Envelope<BlobList>>, Problem> {
    if wanted.blobs.len() > BLOBS_MAX {
        return Err(Problem::invalid(format!("at most {BLOBS_MAX} blobs are allowed")).at("blobs"));
    }
    // Refuse a cluster with older peers before the upload.
    api.request(Request::RequireProtocol { protocol: PROTOCOL_SAFETY, feature: FEATURE.into() }).await?;
    let mut missing = BlobList::default();
    for digest in wanted.blobs {
        if api.images.blob(digest.clone()).await.is_err() {
            missing.blobs.push(digest);
        }
    }
    api.answer_with(missing).await
}

/// The query of `POST /v1/files/{name}/copies`.
#[derive(Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CopyOptions {
    /// For peers: stores a copy on this machine only, and fetches it from the peer with this ID.
    from: Option<String>,
}

/// `POST /v1/files/{name}/copies`.
pub async fn copies(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Options(CopyOptions { from }): Options<CopyOptions>,
) -> Result<Json<Envelope<FileCopies>>, Problem> {
    digest_in(&name).ok_or_else(|| Problem::invalid("this is not the name of shipped content").at("name"))?;
    let _slot = api.follower()?;
    let mut result = FileCopies::default();
    if let Some(from) = from {
        let from = PeerId::from_hex(&from).ok_or_else(|| Problem::invalid("invalid peer ID").at("from"))?;
        copy_here(&api, name, from).await?;
        result.copies = 1;
        return api.answer_with(result).await;
    }
    identity.require_client()?;
    let asked = name.clone();
    let found = api.read(move |view| {
        let (holders, wanted_on) = view.shipped_copies(&asked);
        (holders, wanted_on.into_iter().map(|peer| Machine::of(&view, peer)).collect::<Vec<_>>())
    });
    let (holders, wanted_on) = found.await?;
    let source = holders.iter().find(|peer| **peer == api.me).or(holders.first());
    let source = *source.ok_or_else(|| Problem::not_found(format!("content {name}")).at("name"))?;
    let within = api.handle.exchange_time(COPY_TIMEOUT);
    let copied = ask_peers(wanted_on, within, |peer| copy_to(&api, &name, source, peer)).await;
    result.failures.extend(copied.missing.iter().map(|(machine, why)| format!("{}: {why}", machine.name)));
    result.copies = (holders.len() + copied.answers.len()) as u32;
    api.answer_with(result).await
}

async fn copy_to(api: &Shared, name: &str, source: PeerId, peer: PeerId) -> Result<(), String> {
    if peer == api.me {
        return copy_here(api, name.into(), source).await.map_err(|problem| problem.into_body().message);
    }
    let path = format!("/v1/files/{}/copies?from={}", encode(name), source.hex());
    let request = HttpRequest::post(path).body(Body::empty()).map_err(|error| error.to_string())?;
    let describe = |error: CallError| error.to_string();
    let response = api.peers.call_within(COPY_TIMEOUT, peer, request).await.map_err(describe)?;
    succeeded(response).await.map(drop).map_err(describe)
}

async fn copy_here(api: &Shared, name: String, from: PeerId) -> Result<(), Problem> {
    let image = api.images.pull(name, vec![from], watch::Sender::default()).await?;
    announce_image(api, image).await.map(drop)
}

/// `POST /v1/apps/{app}/volumes`.
pub async fn place_volumes(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<VolumePlacementBody>,
) -> Result<Json<Envelope<VolumePlacement>>, Problem> {
    check_app_name(&app)?;
    check_spec(&body.spec)?;
    api.check_policy(&body.spec).await?;
    let answer = api.answer(move |view| {
        let mut placement = VolumePlacement::default();
        placement.machines = view.place_volumes(&app, &body.spec, &body.seeded).map_err(|message| {
            let hint = "check the services' constraints, reservations and permissions, and `rialto volume ls`";
            Problem::new(ErrorCode::Unplaceable, message).at("spec").hint(hint)
        })?;
        Ok(placement)
    });
    answer.await
}
