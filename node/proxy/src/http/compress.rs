//! Compresses the responses of a route with gzip, without holding back what the task has sent.

use std::io::Write;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use hyper::body::Frame;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Response, StatusCode};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::download::Download;
use super::headers;
use super::response::{Content, Refusal};

/// The responses that are compressed at one time. Each needs about 400 KiB. Further ones are sent as they are.
pub(super) const MAX_ENCODERS: usize = 512;
/// A shorter body gains nothing.
const MIN_LENGTH: u64 = 512;
/// Higher levels cost much more time for little gain, and the thread has other requests.
const LEVEL: Compression = Compression::new(4);
/// The types that are compressed, besides `text/*`, `*+json` and `*+xml`.
const TYPES: [&str; 11] = [
    "application/javascript",
    "application/json",
    "application/vnd.ms-fontobject",
    "application/wasm",
    "application/x-javascript",
    "application/x-ndjson",
    "application/xml",
    "font/otf",
    "font/ttf",
    "image/vnd.microsoft.icon",
    "image/x-icon",
];

/// What a request says about the coding of its response.
pub(super) struct Wish {
    wants_gzip: bool,
    is_head: bool,
    /// The header `If-None-Match`.
    known_tags: Option<HeaderValue>,
}

impl Wish {
    pub fn new(request: &Parts) -> Self {
        // A range counts the bytes of the task's own body.
        let wants_gzip = accepts_gzip(&request.headers) && !request.headers.contains_key(header::RANGE);
        let known_tags = request.headers.get(header::IF_NONE_MATCH).cloned();
        Self { wants_gzip, is_head: request.method == Method::HEAD, known_tags }
    }

    /// Compresses a task's response if that suits both the response and the client.
    pub fn apply(&self, response: Response<Content>, encoders: &Arc<Semaphore>) -> Response<Content> {
        let (mut head, content) = response.into_parts();
        let content = match content {
            Content::Task(download) if self.describe(head.status, &mut head.headers) => {
                match encoders.clone().try_acquire_owned() {
                    Ok(permit) => {
                        label(&mut head.headers);
                        Content::Compressed(Box::new(Gzip::new(download, permit)))
                    }
                    Err(_) => Content::Task(download),
                }
            }
            content => content,
        };
        Response::from_parts(head, content)
    }

    /// Tells caches about the choice of a coding. Returns whether a body follows that should be compressed.
    fn describe(&self, status: StatusCode, headers: &mut HeaderMap) -> bool {
        if status == StatusCode::NOT_MODIFIED {
            vary(headers);
            let is_known = |tag: &HeaderValue| {
                let mut known = self.known_tags.iter().flat_map(|tags| tags.as_bytes().split(|&byte| byte == b','));
                known.any(|known| known.trim_ascii() == tag.as_bytes())
            };
            if let Some(tag) = weak_tag(headers).filter(is_known) {
                headers.insert(header::ETAG, tag);
            }
            return false;
        }
        if status == StatusCode::NO_CONTENT || !is_compressible(headers) {
            return false;
        }
        vary(headers);
        let length = headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
        let is_whole = status != StatusCode::PARTIAL_CONTENT && !headers.contains_key(header::CONTENT_RANGE);
        let is_chosen = self.wants_gzip && is_whole && length.is_none_or(|length| length >= MIN_LENGTH);
        if is_chosen && self.is_head {
            label(headers);
        }
        is_chosen && !self.is_head
    }
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let is_accepted = |wanted: &str| {
        headers::elements(request, header::ACCEPT_ENCODING).find_map(|element| {
            let mut parts = std::str::from_utf8(element).ok()?.split(';').map(str::trim);
            parts.next().filter(|coding| coding.eq_ignore_ascii_case(wanted))?;
            let weight = parts.find_map(|part| part.strip_prefix(['q', 'Q'])?.strip_prefix('='));
            Some(weight.is_none_or(|weight| weight.parse::<f32>().is_ok_and(|weight| weight > 0.0)))
        })
    };
    is_accepted("gzip").or_else(|| is_accepted("*")).unwrap_or(false)
}

/// An event stream would keep its encoder for hours, and some clients cannot read a compressed one.
fn is_compressible(headers: &HeaderMap) -> bool {
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let name = content_type.split(';').next().unwrap_or_default().trim().to_ascii_lowercase();
    let is_text = name.starts_with("text/") && name != headers::EVENT_STREAM;
    (is_text || name.ends_with("+json") || name.ends_with("+xml") || TYPES.contains(&name.as_str()))
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !headers::lists(headers, header::CACHE_CONTROL, "no-transform")
}

fn vary(headers: &mut HeaderMap) {
    if !["accept-encoding", "*"].iter().any(|name| headers::lists(headers, header::VARY, name)) {
        headers::join(headers, header::VARY, ", ", Some(&HeaderValue::from_static("Accept-Encoding")));
    }
}

/// The weak form of a strong tag. A task finds it equal to its own in `If-None-Match`, but not in `If-Range`.
fn weak_tag(headers: &HeaderMap) -> Option<HeaderValue> {
    let tag = headers.get(header::ETAG)?.as_bytes();
    tag.starts_with(b"\"").then(|| headers::value([b"W/", tag].concat()))
}

/// Makes the headers describe the compressed body.
fn label(headers: &mut HeaderMap) {
    for name in ["content-length", "accept-ranges", "content-md5", "content-digest", "repr-digest", "digest"] {
        headers.remove(name);
    }
    headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    if let Some(tag) = weak_tag(headers) {
        headers.insert(header::ETAG, tag);
    }
}

/// A compressed body.
pub(super) struct Gzip {
    download: Box<Download>,
    /// Absent after the end of the data.
    encoder: Option<GzEncoder<Vec<u8>>>,
    /// Whether the encoder may have input that it has not written.
    is_behind: bool,
    trailers: Option<Frame<Bytes>>,
    _permit: OwnedSemaphorePermit,
}

impl Gzip {
    fn new(download: Box<Download>, permit: OwnedSemaphorePermit) -> Self {
        let encoder = Some(GzEncoder::new(Vec::new(), LEVEL));
        Self { download, encoder, is_behind: false, trailers: None, _permit: permit }
    }

    pub fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }

    pub fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        while let Some(encoder) = &mut self.encoder {
            let mut has_ended = false;
            let written = match self.download.poll_frame(cx)? {
                Poll::Pending if !self.is_behind => return Poll::Pending,
                // The task pauses, so the client gets everything up to here.
                Poll::Pending => {
                    self.is_behind = false;
                    encoder.flush()
                }
                Poll::Ready(frame) => match frame.map(Frame::into_data) {
                    Some(Ok(data)) => {
                        self.is_behind = true;
                        encoder.write_all(&data)
                    }
                    end => {
                        has_ended = true;
                        self.trailers = end.and_then(Result::err);
                        encoder.try_finish()
                    }
                },
            };
            written.map_err(|_| Refusal::NO_RESPONSE)?;
            let output = std::mem::take(encoder.get_mut());
            if has_ended {
                self.encoder = None;
            }
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(self.trailers.take().map(Ok))
    }
}
