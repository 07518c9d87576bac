//! Ends requests and streams when their caller's token expires or is revoked, or when the calling task ends.

use std::future::pending;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use rialto_node_base::background;
use rialto_protocol::api::{ErrorCode, LogLine};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::caller::Caller;
use super::error::Problem;
use super::validity::Validity;

/// The interval between checks of an open request's token.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The error for a task that calls the API after its end.
pub fn task_ended() -> Problem {
    Problem::new(ErrorCode::Unauthorized, "the task has ended, and its workload identity with it")
}

/// Completes with the reason when the caller's credential ends. It never completes for an operator.
pub async fn ended(caller: &Caller, validity: &Validity) -> Problem {
    if let Some(ended) = &caller.ended {
        ended.cancelled().await;
        return task_ended();
    }
    while caller.authority.grant().is_some() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        match validity.check(&caller.authority, Some(&caller.scope.namespace)).await {
            Err(problem) if problem.body().code == ErrorCode::Unauthorized => return problem,
            // A peer that shuts down ends its streams itself.
            _ => {}
        }
    }
    pending().await
}

/// Waits for a response and passes on its body, both only while the caller's credential is valid.
pub async fn limit(caller: Arc<Caller>, validity: Arc<Validity>, response: impl Future<Output = Response>) -> Response {
    if caller.ended.is_none() && caller.authority.grant().is_none() {
        return response.await;
    }
    let mut ended = Box::pin(async move { ended(&caller, &validity).await });
    let response = tokio::select! {
        response = response => response,
        problem = &mut ended => return problem.into_response(),
    };
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    // A plain line cannot be added to a compressed stream.
    let is_ndjson = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == super::ndjson::MEDIA_TYPE)
        && !response.headers().contains_key(header::CONTENT_ENCODING);
    response.map(|body| {
        // A separate task releases the handler's resources even if the client has stopped reading.
        let (sender, receiver) = mpsc::channel(1);
        background::spawn(relay(body, sender, ended, is_ndjson));
        Body::from_stream(ReceiverStream::new(receiver))
    })
}

/// Passes on a body until `ended` completes. An NDJSON stream then gets a last line with the reason, and any other
/// stream is aborted.
async fn relay(
    body: Body,
    sender: mpsc::Sender<Result<Bytes, axum::Error>>,
    ended: impl Future<Output = Problem>,
    is_ndjson: bool,
) {
    let mut is_between_lines = true;
    let copy = async {
        let mut chunks = pin!(body.into_data_stream());
        while let Some(chunk) = chunks.next().await {
            let last = chunk.as_ref().ok().and_then(|chunk| chunk.last().copied());
            if sender.send(chunk).await.is_err() {
                return;
            }
            is_between_lines = last.map_or(is_between_lines, |last| last == b'\n');
        }
    };
    let problem = tokio::select! {
        () = copy => return,
        () = sender.closed() => return,
        problem = ended => problem,
    };
    let last = match serde_json::to_string(&LogLine::Failed(problem.into_body())) {
        Ok(line) if is_ndjson && is_between_lines => Ok(Bytes::from(line + "\n")),
        _ => Err(axum::Error::new(io::Error::from(io::ErrorKind::PermissionDenied))),
    };
    let _ = sender.send(last).await;
}
