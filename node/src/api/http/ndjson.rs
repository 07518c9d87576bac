//! Streaming responses.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::response::Response;
use futures::StreamExt;
use rialto_protocol::api::LogLine;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::error::Problem;

/// The most lines that wait for a slow reader.
pub const LINES_MAX: usize = 64;

/// The lines of an answer, on their way to whoever follows.
#[derive(Clone)]
pub struct Lines(mpsc::Sender<Bytes>);

impl Lines {
    /// A way in, and the answer's body.
    pub fn open() -> (Self, mpsc::Receiver<Bytes>) {
        let (sender, receiver) = mpsc::channel(LINES_MAX);
        (Self(sender), receiver)
    }

    /// `false`: nobody reads any more.
    pub async fn send(&self, line: &LogLine) -> bool {
        let Ok(mut bytes) = serde_json::to_vec(line) else { return true };
        bytes.push(b'\n');
        self.send_raw(bytes.into()).await
    }

    /// Sends what is a line already, its end included.
    pub async fn send_raw(&self, line: Bytes) -> bool {
        self.0.send(line).await.is_ok()
    }

    pub async fn fail(&self, problem: Problem) -> bool {
        self.send(&LogLine::Failed(problem.into_body())).await
    }

    pub async fn closed(&self) {
        self.0.closed().await
    }
}

/// An answer of lines.
pub fn stream_of(lines: mpsc::Receiver<Bytes>) -> Response {
    ndjson(Body::from_stream(ReceiverStream::new(lines).map(Ok::<_, Infallible>)))
}

/// A stream of one JSON value a line.
fn ndjson(body: Body) -> Response {
    let mut response = Response::new(body);
    let kind = axum::http::HeaderValue::from_static("application/x-ndjson");
    response.headers_mut().insert(axum::http::header::CONTENT_TYPE, kind);
    response
}
