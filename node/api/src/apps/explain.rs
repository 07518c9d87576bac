//! Explains why tasks are pending, and serves a ledger snapshot for offline planning.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderValue, Request, header};
use axum::response::{IntoResponse, Response};
use rialto_node_base::background::spawn_blocking;
use rialto_protocol::api::{Envelope, ErrorCode, Explanation};
use rialto_protocol::view::explain::{ExplainError, Subject};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::Segment;
use crate::http::forward::{encode, error_response};
use crate::http::principal::Identity;

/// Content type of a ledger snapshot: CBOR (RFC 8949).
const CBOR: HeaderValue = HeaderValue::from_static("application/cbor");

pub async fn explain(api: Shared, identity: Identity, Segment(name): Segment) -> Result<Response, Problem> {
    let subject = Subject::of(&name);
    let asked = subject.clone();
    let steward = api.read(move |view| view.steward(&asked.app).map(|peer| (peer, view.name_of(&peer))));
    let steward = steward.await?;
    // Never forward a peer's request: two peers that disagree about the steward would loop.
    let other = steward.filter(|(peer, ..)| *peer != api.me && !matches!(identity, Identity::Peer(_)));
    let Some((peer, steward)) = other else {
        return Ok(explain_locally(&api, subject, None).await?.into_response());
    };
    let request = Request::get(format!("/v1/explain/{}", encode(&name))).body(Body::empty());
    let request = request.map_err(|error| Problem::invalid(error.to_string()))?;
    let why = match api.peers.call(peer, request).await {
        Ok(response) if response.status().is_success() => return Ok(response),
        Ok(response) => error_response(response).await.body().message.clone(),
        Err(error) => error.to_string(),
    };
    let remark = format!(
        "cannot query {steward}, the steward of {} ({why}); this explanation is based on the ledger of {}",
        subject.app, api.machine
    );
    Ok(explain_locally(&api, subject, Some(remark)).await?.into_response())
}

async fn explain_locally(
    api: &Shared,
    subject: Subject,
    remark: Option<String>,
) -> Result<Json<Envelope<Explanation>>, Problem> {
    api.answer(move |view| {
        let mut explanation = view.explain(&subject).map_err(|error| {
            let place = match &error {
                ExplainError::NoApp(_) => "app",
                ExplainError::NoService { .. } => "service",
                ExplainError::NoTask { .. } => "task",
            };
            Problem::new(ErrorCode::NotFound, error.to_string()).at(place)
        })?;
        explanation.remarks.extend(remark);
        Ok(explanation)
    })
    .await
}

/// Takes a snapshot of the ledger, as CBOR.
pub async fn encoded_ledger(api: &Shared) -> Result<Vec<u8>, Problem> {
    let snapshot = api.read(|view| view.snapshot()).await?;
    // The snapshot shares its records with the brain. Encode it here, off the brain's thread.
    let bytes = spawn_blocking(move || snapshot.to_bytes()).await;
    bytes.map_err(|error| Problem::new(ErrorCode::Internal, error.to_string()))
}

pub async fn ledger(api: Shared) -> Result<Response, Problem> {
    let mut response = Response::new(Body::from(encoded_ledger(&api).await?));
    response.headers_mut().insert(header::CONTENT_TYPE, CBOR);
    Ok(response)
}
