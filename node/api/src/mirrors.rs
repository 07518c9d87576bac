//! The endpoints that promote and scrub the copies of a block volume.

use axum::http::Method;
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::{PromoteBody, VolumeDetails};
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::namespace::unqualify;
use rialto_protocol::view::{Eligible, PrimaryMove};

use super::Shared;
use super::http::error::Problem;
use super::http::extract::{self, NoOptions, Options, Segment};
use super::http::principal::Identity;
use super::volumes::{find, reject_if_forwarded, send_bare, send_json, unreachable};

/// Asks one copy to become the primary. That copy's machine takes the request.
pub async fn promote(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
    extract::Json(mut body): extract::Json<PromoteBody>,
) -> Result<Response, Problem> {
    let volume = find(&api, &name, None).await?.volume;
    let (name, accept_data_loss) = (unqualify(&volume.name).1.to_string(), body.accept_data_loss);
    let (asked, machine) = (name.clone(), body.machine.take());
    let chosen = api.read(move |view| {
        let machine = machine.map(|machine| view.find_machine(&machine, Eligible::Up)).transpose()?;
        let peer = view.plan_promotion(&asked, machine.map(|(peer, _)| peer), accept_data_loss)?;
        Ok::<_, Problem>(view.find_machine(&peer.hex(), Eligible::Up)?)
    });
    let (peer, machine) = chosen.await??;
    if peer != api.me {
        reject_if_forwarded(&api, identity, &name)?;
        body.machine = Some(peer.hex());
        return send_json(&api, peer, &machine.name, format!("/v1/volumes/{}/promote", volume.id.hex()), &body).await;
    }
    api.handle.submit(ClientRequest::PromoteCopy { scope: api.caller.scope.clone(), name, accept_data_loss }).await?;
    details(&api, volume.id).await
}

/// Asks for a switchover that a rebalancing has planned.
pub(crate) async fn switch_over(
    api: &Shared,
    PrimaryMove { name, id, to, row, .. }: PrimaryMove,
) -> Result<(), Problem> {
    if to == api.me {
        let scope = api.caller.scope.clone();
        api.handle.submit(ClientRequest::PromoteCopy { scope, name, accept_data_loss: false }).await?;
        return Ok(());
    }
    let mut body = PromoteBody::default();
    body.machine = Some(to.hex());
    let response = send_json(api, to, &row.to, format!("/v1/volumes/{}/promote", id.hex()), &body).await?;
    match response.status().is_success() {
        true => Ok(()),
        false => Err(unreachable(&row.to, format!("it refused to take over volume {name}; run the command again"))),
    }
}

/// Asks all copies to verify their checksums. The primary's machine takes the request.
pub async fn scrub(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    _: Options<NoOptions>,
) -> Result<Response, Problem> {
    let at = find(&api, &name, None).await?;
    if at.owner != api.me {
        reject_if_forwarded(&api, identity, &name)?;
        if !at.reachable {
            return Err(unreachable(&at.machine, "it is down"));
        }
        let path = format!("/v1/volumes/{}/scrub", at.volume.id.hex());
        return send_bare(&api, at.owner, &at.machine, Method::POST, path).await;
    }
    let name = unqualify(&at.volume.name).1.to_string();
    api.handle.submit(ClientRequest::ScrubVolume { scope: api.caller.scope.clone(), name }).await?;
    details(&api, at.volume.id).await
}

async fn details(api: &Shared, id: VolumeId) -> Result<Response, Problem> {
    let answer = api.answer(move |view| -> Result<VolumeDetails, Problem> {
        let row = view.volumes().into_iter().find(|row| row.id == id.hex());
        Ok(view.volume_details(row.ok_or_else(|| Problem::not_found("the volume"))?))
    });
    Ok(answer.await?.into_response())
}
