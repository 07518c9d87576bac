//! Streaming responses with one JSON value per line (NDJSON).

use std::convert::Infallible;
use std::io::Write;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures::StreamExt;
use rialto_protocol::api::LogLine;
use serde::Serialize;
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
    pub async fn send(&self, line: &(impl Serialize + Sync)) -> bool {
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

/// Whether the client accepts a response that is compressed with gzip.
pub fn accepts_gzip(request: &HeaderMap) -> bool {
    request
        .get(header::ACCEPT_ENCODING)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.contains("gzip"))
}

/// Like [`stream_of`], compressed with gzip. The client can decode each line as soon as it arrives.
pub fn compressed_stream_of(lines: mpsc::Receiver<Bytes>) -> Response {
    let encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let chunks = futures::stream::unfold(Some((lines, encoder)), |open| async move {
        let (mut lines, mut encoder) = open?;
        let Some(line) = lines.recv().await else { return Some((encoder.finish(), None)) };
        let flushed = encoder.write_all(&line).and_then(|()| encoder.flush());
        Some((flushed.map(|()| std::mem::take(encoder.get_mut())), Some((lines, encoder))))
    });
    let mut response = ndjson(Body::from_stream(chunks));
    response.headers_mut().insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    response
}

/// Builds a response with one JSON value per line.
fn ndjson(body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(MEDIA_TYPE));
    response
}
