//! Forwards lock requests from a non-voting peer to a voter of the lock group.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rialto_protocol::api::ErrorCode;

use super::values;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::BODY_BYTES_MAX;
use crate::http::forward::{self, CallError, error_response};
use crate::http::principal::Identity;

/// Middleware that serves a request locally on a voter, and otherwise forwards it to one.
pub async fn proxy_to_voter(api: Shared, request: Request, next: Next) -> Response {
    if api.locks.as_ref().is_some_and(|locks| locks.told().votes()) {
        return next.run(request).await;
    }
    over(&api, request).await.unwrap_or_else(IntoResponse::into_response)
}

async fn over(api: &Shared, request: Request) -> Result<Response, Problem> {
    if let Some(Identity::Peer(_)) = request.extensions().get::<Identity>() {
        // Never forward a peer's request again. The caller tries its other voters.
        return Err(Problem::new(ErrorCode::Busy, "this peer is not a voter of the lock group").at(&api.machine));
    }
    let (head, body) = request.into_parts();
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(|error| Problem::invalid(error.to_string()).at("body"))?;

    // A second voter would apply a change of a value again, or report a conflict with the first attempt.
    let is_about_values = head.uri.path().starts_with(values::PATH);
    let is_sent_once = is_about_values && !head.method.is_safe();

    let mut why = "no voter is known".to_owned();
    for voter in api.voters.find().await.into_iter().filter(|voter| *voter != api.me) {
        // Without this probe, a voter that is down would leave the outcome of every change unknown.
        if is_sent_once
            && let Err(error) = forward::get(&*api.peers, voter, "/v1/healthz".into()).await
            && !matches!(error, CallError::Refused(_))
        {
            why = error.to_string();
            continue;
        }

        let again = Request::builder().method(head.method.clone()).uri(head.uri.clone()).body(Body::from(body.clone()));
        let again = again.map_err(|error| Problem::invalid(error.to_string()))?;
        match api.peers.call(voter, again).await {
            // It is no longer a voter, or it is shutting down.
            Ok(response) if response.status() == StatusCode::TOO_MANY_REQUESTS => {
                let problem = error_response(response).await;
                if problem.body().place.as_deref() == Some(super::sessions::FULL) {
                    return Err(problem);
                }
                why = format!("the last voter tried is busy: {}", problem.body().message);
            }
            // A voter of protocol 5 lacks these routes. Any newer voter can serve them, whatever the leader's version.
            Ok(response) if is_about_values && response.status() == StatusCode::NOT_FOUND => {
                let problem = error_response(response).await;
                if problem.body().place.as_deref() != Some("path") {
                    return Err(problem);
                }
                why = "the last voter tried is too old to serve values, and needs an upgrade".into();
            }
            Ok(response) => return Ok(response),
            Err(error) if is_sent_once && !matches!(error, CallError::Open(_)) => {
                return Err(values::unknown_outcome("a voter did not answer"));
            }
            Err(error) => why = error.to_string(),
        }
    }
    let message = format!("no voter of the lock group can be reached: {why}");
    Err(Problem::new(ErrorCode::Unreachable, message).hint("list the voters with `rialto locks voters`"))
}
