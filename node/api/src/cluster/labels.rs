//! Changes the labels of a running machine.

use axum::body::Body;
use axum::http::Request;
use axum::response::{IntoResponse, Response};
use rialto_node_base::labels::check_label;
use rialto_protocol::api::MachineLabels;
use rialto_protocol::event;
use rialto_protocol::view::Eligible;

use super::machines::check_forwarding;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Json, Segment};
use crate::http::principal::Identity;

/// Only a machine writes its own record, so the request is forwarded to it.
pub async fn change(
    api: Shared,
    identity: Identity,
    Segment(name): Segment,
    Json(body): Json<MachineLabels>,
) -> Result<Response, Problem> {
    for (key, value) in &body.labels {
        check_label(key, value.as_deref().unwrap_or_default()).map_err(|why| Problem::invalid(why).at("labels"))?;
    }
    let asked = name.clone();
    let (peer, row) = api.read(move |view| view.find_machine(&asked, Eligible::Up)).await??;
    if peer == api.me {
        api.request(event::Request::LabelMachine(body.labels)).await?;
        let row = api.answer(move |view| view.machine(&row.id).map(|(_, row)| row).ok_or_else(Problem::going_down));
        return Ok(row.await?.into_response());
    }
    check_forwarding(&identity, &name, &row, "only the machine itself can change its labels")?;
    let body = Body::from(serde_json::json!(body).to_string());
    let request = Request::patch(format!("/v1/machines/{}/labels", peer.hex())).body(body);
    let answer = api.peers.call(peer, request.map_err(|error| Problem::invalid(error.to_string()))?).await;
    answer.map_err(|error| Problem::unreachable(&row.name, format!("{} cannot be reached: {error}", row.name)))
}
