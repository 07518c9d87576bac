//! The middleware that records requests. It runs before authentication, so it sees every refusal.
//!
//! # Invariants
//!
//! - The peer that accepts a request records it, unless it is a plain read. Only listed fields of a body or a query
//!   reach an entry, and no request waits for the log.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{MatchedPath, RawPathParams, Request, State};
use axum::http::{Extensions, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use rialto_operations::audit::{AuditResult, Recording, action};
use rialto_protocol::api::session::UPGRADE;

use super::{Audit, Trail, Unfinished, facts, streams};
use crate::http::auth::Transport;
use crate::http::caller::Credential;
use crate::http::error::Problem;
use crate::http::ndjson;
use crate::http::tcp_socket::TcpSocket;

/// A request that takes longer is recorded before its result is known.
const SLOW: Duration = Duration::from_millis(500);

pub async fn record(
    State(audit): State<Arc<Audit>>,
    parameters: Result<RawPathParams, RawPathParamsRejection>,
    mut request: Request,
    next: Next,
) -> Response {
    if matches!(request.extensions().get::<Transport>(), Some(Transport::Mesh(_))) {
        // The peer that forwards a request has recorded it, and knows the client's address.
        return next.run(request).await;
    }
    let (trail, recording) = begin(audit, &request, parameters.ok());
    request.extensions_mut().insert(trail.clone());
    let (unfinished, mut response) = (Unfinished(trail), pin!(next.run(request)));
    if recording == Recording::Each {
        match tokio::time::timeout(SLOW, &mut response).await {
            Ok(response) => return respond(unfinished, response),
            Err(_) => unfinished.0.save(),
        }
    }
    respond(unfinished, response.await)
}

fn begin(audit: Arc<Audit>, request: &Request, parameters: Option<RawPathParams>) -> (Trail, Recording) {
    let (method, address) = (request.method().as_str(), address(request.extensions()));
    let is_session = request.headers().get(header::UPGRADE).is_some_and(|protocol| protocol == UPGRADE);
    // An unknown path could be anything, also a secret.
    let (action, recording) = match request.extensions().get::<MatchedPath>().map(MatchedPath::as_str) {
        Some(route) => (action(method, route), Recording::of(method, route, is_session)),
        None => ("unknown".into(), Recording::Never),
    };
    let trail = Trail::new(audit, action, address, recording);
    // The ID of a framework's task or a lock session, or a value's key, would make each request a summary of its own.
    let is_shown =
        |(name, _): &(&str, &str)| recording != Recording::Summary || !matches!(*name, "id" | "session" | "key");
    let parts = parameters.iter().flat_map(|all| all.iter()).filter(is_shown);
    trail.target(&parts.map(|(name, value)| facts::segment(name, value)).collect::<Vec<_>>().join(" "));
    trail.query(request.uri().query().unwrap_or_default());
    (trail, recording)
}

fn address(extensions: &Extensions) -> String {
    match (extensions.get::<TcpSocket>().and_then(|socket| socket.address), extensions.get::<Transport>()) {
        (Some(address), _) => address.to_string(),
        _ if extensions.get::<Credential>().is_some() => "task".into(),
        (None, Some(Transport::Socket(_))) => "socket".into(),
        (None, _) => "unknown".into(),
    }
}

/// Records the result, or leaves that to the session or the stream that follows.
fn respond(mut unfinished: Unfinished, response: Response) -> Response {
    let (trail, status) = (unfinished.0.clone(), response.status());
    let result = AuditResult::of_status(status.as_u16());
    // The message of any other error can quote the request's body.
    if let Some(problem) = response.extensions().get::<Problem>().filter(|_| result == AuditResult::Refused) {
        trail.detail(&problem.body().message);
    }
    let is_lines = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == ndjson::MEDIA_TYPE);
    let found = trail.with(|draft| {
        draft.entry.status = Some(status.as_u16());
        if status == StatusCode::SWITCHING_PROTOCOLS {
            draft.recording = Recording::Each;
        }
        // A run exists once its response begins, and the lines are only its log.
        let is_stream = is_lines && draft.recording == Recording::Each && draft.entry.action != "runs.create";
        (draft.is_watched, is_stream)
    });
    match found.filter(|_| result == AuditResult::Ok) {
        Some((true, _)) => {
            trail.save();
            // The session has a guard of its own.
            unfinished.0 = Trail::default();
            response
        }
        Some((false, true)) => {
            trail.save();
            response.map(|body| streams::watch_lines(unfinished, body))
        }
        _ => {
            trail.end(result);
            response
        }
    }
}
