//! Middleware that adds freshness fields to error responses, as successful responses have them.

use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{Response, StatusCode, header};
use axum::middleware::Next;
use http_body_util::{BodyExt, Limited};
use serde_json::Value;

use crate::Shared;

/// Maximum size of an error body.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// How long a response with the status 503 waits for the brain, whose silence may be what it reports.
const UNAVAILABLE_WAIT: Duration = Duration::from_secs(1);

/// Adds `as_of` and `members_seen` to a JSON error response, if the brain is still running.
pub async fn stamp(State(api): State<Shared>, request: Request, next: Next) -> Response<Body> {
    let response = next.run(request).await;
    let kind = response.headers().get(header::CONTENT_TYPE);
    let is_json = kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/json"));
    if response.status().is_success() || !is_json {
        return response;
    }
    let (mut head, body) = response.into_parts();
    let Ok(body) = Limited::new(body, ERROR_BYTES_MAX).collect().await else {
        return Response::from_parts(head, Body::empty());
    };
    let bytes = body.to_bytes();
    let seen = api.handle.read(|brain, now| (now.wall, brain.view(now).members_seen()));
    let seen = match head.status {
        StatusCode::SERVICE_UNAVAILABLE => tokio::time::timeout(UNAVAILABLE_WAIT, seen).await.ok().flatten(),
        _ => seen.await,
    };
    let (Ok(Value::Object(mut error)), Some((as_of, members_seen))) = (serde_json::from_slice(&bytes), seen) else {
        return Response::from_parts(head, bytes.into());
    };
    error.insert("as_of".into(), as_of.into());
    error.insert("members_seen".into(), members_seen.into());
    head.headers.remove(header::CONTENT_LENGTH);
    Response::from_parts(head, Value::Object(error).to_string().into())
}
