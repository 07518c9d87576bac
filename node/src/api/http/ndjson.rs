//! Streaming responses with one JSON value per line (NDJSON).

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::StreamExt;
use rialto_protocol::api::LogLine;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::error::Problem;

/// The content type of a streaming response.
pub const MEDIA_TYPE: &str = "application/x-ndjson";
/// Maximum number of lines queued for a slow client.
pub const LINES_MAX: usize = 64;

/// The sending half of a streaming response.
#[derive(Clone)]
pub struct Lines(mpsc::Sender<Bytes>);

impl Lines {
    /// Returns the sender and the receiver that feeds the response body.
    pub fn open() -> (Self, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(LINES_MAX);
        (Self(sender), receiver)
    }

    /// Sends one line. Returns `false` if the client has disconnected.
    pub async fn send(&self, line: &LogLine) -> bool {
        let Ok(mut bytes) = serde_json::to_vec(line) else { return true };
        bytes.push(b'\n');
        self.send_raw(bytes.into()).await
    }

    /// Sends an encoded line, which includes its newline.
    pub async fn send_raw(&self, line: Bytes) -> bool {
        self.0.send(line).await.is_ok()
    }

    pub async fn fail(&self, problem: Problem) -> bool {
        self.send(&LogLine::Failed(problem.into_body())).await
    }

    /// Waits until the queue has room, or the client has disconnected.
    pub async fn writable(&self) {
        let _ = self.0.reserve().await;
    }

    pub async fn closed(&self) {
        self.0.closed().await
    }
}

/// Builds a streaming response from a channel of lines.
pub fn stream_of(lines: mpsc::Receiver<Bytes>) -> Response {
    ndjson(Body::from_stream(ReceiverStream::new(lines).map(Ok::<_, Infallible>)))
}

/// Builds a response with one JSON value per line.
fn ndjson(body: Body) -> Response {
    let mut response = Response::new(body);
    let kind = axum::http::HeaderValue::from_static(MEDIA_TYPE);
    response.headers_mut().insert(axum::http::header::CONTENT_TYPE, kind);
    response
}
