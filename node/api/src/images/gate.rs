//! Both sides of `POST /v1/registries/gate`, through which peers coordinate their registry requests.

use std::io;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Body;
use axum::http::{Request, header};
use rialto_node_images::gate::{Decision, Query};
use rialto_protocol::api::Envelope;
use rialto_protocol::base::ids::PeerId;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract;
use crate::http::forward::{CallError, Peers, SMALL_BYTES_MAX, succeeded};

/// The timeout of a query. It is short because a deploy may be waiting.
const TIMEOUT: Duration = Duration::from_millis(1_500);

pub async fn decide(
    api: Shared,
    extract::Json(query): extract::Json<Query>,
) -> Result<Json<Envelope<Decision>>, Problem> {
    api.answer_with(api.turns.gate().handle(query, Instant::now())).await
}

/// Sends a query to the peer that keeps the gate. A peer of protocol 2 rejects it.
pub async fn query_gate(peers: &dyn Peers, coordinator: PeerId, query: &Query) -> Result<Decision, CallError> {
    let body = Body::from(serde_json::to_vec(query).map_err(io::Error::from)?);
    let request = Request::post("/v1/registries/gate").header(header::CONTENT_TYPE, "application/json");
    let request = request.body(body).map_err(io::Error::other)?;
    let asked = Instant::now();
    let response = peers.call_within(TIMEOUT, coordinator, request).await?;
    let exchange = async {
        let body = succeeded(response).await?.into_body();
        let bytes = axum::body::to_bytes(body, SMALL_BYTES_MAX).await.map_err(io::Error::other)?;
        Ok(serde_json::from_slice::<Envelope<Decision>>(&bytes).map_err(io::Error::from)?.data)
    };
    // The head has shown how slow the link is.
    tokio::time::timeout(TIMEOUT.max(2 * asked.elapsed()), exchange).await.unwrap_or(Err(CallError::TimedOut))
}
