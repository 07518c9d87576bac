//! What a client gets: the proxy's own answers, the kinds of bodies, and the record of the exchange for counters and the log.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::SystemTime;

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode};
use serde::Serialize;
use tokio::time::Instant;

use super::client::Client;
use super::compress::{Gzip, Wish};
use super::download::Download;
use super::headers;
use super::hints::Hints;
use super::routes::Route;

/// The status that nginx logs for a request whose client has left.
const ABANDONED: u16 = 499;
/// The bytes of a client's text that a log line keeps.
const MAX_LOGGED: usize = 1_024;

/// An error that the proxy itself answers. Its text reveals nothing about the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub(super) struct Refusal {
    pub status: StatusCode,
    text: &'static str,
}

impl Refusal {
    pub const AMBIGUOUS: Self = Self::new(400, "The length of the request's body is ambiguous.\n");
    pub const BAD_BODY: Self = Self::new(400, "The request's body is malformed or incomplete.\n");
    pub const BAD_HOST: Self = Self::new(400, "The request must name one valid host.\n");
    pub const BAD_TARGET: Self = Self::new(400, "The request's path is malformed or ambiguous.\n");
    pub const UNAUTHORIZED: Self = Self::new(401, "This site needs a user name and a password.\n");
    pub const FORBIDDEN: Self = Self::new(403, "This site does not allow your address.\n");
    pub const NO_ROUTE: Self = Self::new(404, "No route matches this host and path.\n");
    pub const CONNECT: Self = Self::new(405, "The method CONNECT is not allowed.\n");
    pub const SLOW: Self = Self::new(408, "The request arrived too slowly.\n");
    pub const LARGE_BODY: Self = Self::new(413, "The request's body is too large.\n");
    pub const LONG_TARGET: Self = Self::new(414, "The request's URL is too long.\n");
    pub const EXPECTATION: Self = Self::new(417, "Only the expectation 100-continue is supported.\n");
    pub const MISDIRECTED: Self = Self::new(421, "This host needs a connection of its own.\n");
    pub const MANY_HEADERS: Self = Self::new(431, "The request has too many headers.\n");
    pub const NO_RESPONSE: Self = Self::new(502, "The service gave no valid response.\n");
    pub const REFUSED: Self = Self::new(502, "The service accepts no connections.\n");
    pub const BUSY: Self = Self::new(503, "The service has too many open requests.\n");
    pub const NO_TASK: Self = Self::new(503, "The service is not running.\n");
    pub const NO_USERS: Self = Self::new(503, "This site's list of users is unavailable.\n");
    pub const NO_GATE: Self = Self::new(503, "This site's sign-in service is unavailable.\n");
    pub const TIMEOUT: Self = Self::new(504, "The service did not respond in time.\n");

    const fn new(status: u16, text: &'static str) -> Self {
        let Ok(status) = StatusCode::from_u16(status) else { panic!("not a status") };
        Self { status, text }
    }

    pub fn to_response(self) -> Response<Content> {
        let mut response = Response::new(Content::Fixed(Bytes::from_static(self.text.as_bytes())));
        *response.status_mut() = self.status;
        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static(r#"Basic realm="restricted", charset="UTF-8""#),
            );
        }
        response
    }

    /// The response to a head that hyper has not finished reading.
    pub fn to_http1(self) -> String {
        let Self { status, text } = self;
        format!(
            "HTTP/1.1 {status}\r\nConnection: close\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{text}",
            text.len()
        )
    }
}

pub(super) fn redirect(status: u16, location: String) -> Response<Content> {
    let mut response = Response::new(Content::Fixed(Bytes::new()));
    let status = StatusCode::from_u16(status).ok().filter(StatusCode::is_redirection);
    *response.status_mut() = status.unwrap_or(StatusCode::PERMANENT_REDIRECT);
    response.headers_mut().insert(header::LOCATION, headers::value(location));
    response
}

pub(super) enum Content {
    Fixed(Bytes),
    Task(Box<Download>),
    Compressed(Box<Gzip>),
}

/// A request from its head to the end of its response.
pub(super) struct Record {
    pub client: Rc<Client>,
    pub is_ambiguous: bool,
    pub route: Option<Arc<Route>>,
    /// Why the tasks gave no response.
    pub cause: Option<String>,
    /// Present if the client can take Early Hints.
    pub hints: Option<Hints>,
    /// Present if the route compresses.
    pub wish: Option<Box<Wish>>,
    start: Instant,
    status: Option<u16>,
    /// Present if the access log is on.
    line: Option<Box<Line>>,
}

/// A line of the access log. It has no query and no header that can hold a credential.
#[derive(Default, Serialize)]
struct Line {
    /// In seconds since 1970.
    time: f64,
    client: Option<IpAddr>,
    method: String,
    host: String,
    path: String,
    protocol: String,
    status: u16,
    bytes: u64,
    duration_ms: f64,
    service: Option<String>,
    task: Option<SocketAddr>,
    user_agent: String,
    /// The cause of a 502 or 504 from the proxy.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Record {
    pub fn new(client: Rc<Client>) -> Self {
        Self {
            is_ambiguous: client.begin_request(),
            client,
            route: None,
            cause: None,
            hints: None,
            wish: None,
            start: Instant::now(),
            status: None,
            line: None,
        }
    }

    pub fn describe(&mut self, head: &Parts) {
        if !self.client.worker.routes().access_log {
            return;
        }
        let escape = |text: &[u8]| text[..text.len().min(MAX_LOGGED)].escape_ascii().to_string();
        let header = |name| head.headers.get(name).map_or(&[][..], HeaderValue::as_bytes);
        let host = head.uri.host().map_or(header(header::HOST), str::as_bytes);
        self.line = Some(Box::new(Line {
            time: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as f64 / 1e3,
            client: Some(self.client.address),
            method: escape(head.method.as_str().as_bytes()),
            host: escape(host.rsplit(|&byte| byte == b'@').next().unwrap_or_default()),
            path: escape(head.uri.path().as_bytes()),
            protocol: format!("{:?}", head.version),
            user_agent: escape(header(header::USER_AGENT)),
            ..Line::default()
        }));
    }

    pub fn set_origin(&mut self, address: IpAddr) {
        self.line.iter_mut().for_each(|line| line.client = Some(address));
    }

    pub fn set_task(&mut self, address: SocketAddr) {
        self.line.iter_mut().for_each(|line| line.task = Some(address));
    }

    /// Logs the cause if the refusal means that the tasks have failed.
    pub fn explain(&mut self, refusal: Refusal) {
        let (502 | 504, Some(route), Some(cause)) = (refusal.status.as_u16(), &self.route, &self.cause) else { return };
        // A task can put its own text into an error of HTTP/2.
        let cause: String = cause.chars().filter(|c| !c.is_control()).take(MAX_LOGGED).collect();
        if let Some(omitted) = route.service.complain(Instant::now()) {
            let (host, path, status) = (&route.rules.host, &route.rules.path, refusal.status.as_u16());
            let omitted =
                if omitted > 0 { format!(" ({omitted} earlier failures were not logged)") } else { String::new() };
            tracing::warn!("route {host}{path} answered {status}: {cause}{omitted}");
        }
        if let Some(line) = &mut self.line {
            line.error = Some(cause);
        }
    }

    /// Applies the route's rules for responses, counts the response, and keeps the record until its body ends.
    pub fn finish(mut self, mut response: Response<Content>) -> Response<Outgoing> {
        if let Some(route) = &self.route {
            route.response_edits.apply(response.headers_mut());
        }
        if let Some(wish) = self.wish.take() {
            response = wish.apply(response, &self.client.worker.proxy.encoders);
        }
        if self.status.is_none() {
            self.count(response.status().as_u16());
        }
        let response = response.map(|content| Outgoing { content, record: self, failure: None });

        // Only the end of the connection marks the end of such a body.
        let body = response.body();
        if body.client().lacks_chunks.get() && body.size_hint().exact().is_none() {
            body.client().reset_at_end(true);
        }
        response
    }

    /// Keeps the request out of the counters and the log.
    pub fn omit(&mut self) {
        self.status = Some(StatusCode::OK.as_u16());
        self.line = None;
    }

    fn count(&mut self, status: u16) {
        self.status = Some(status);
        match &self.route {
            Some(route) => route.stats.count(status, self.start.elapsed()),
            None => _ = self.client.worker.proxy.totals.unrouted.fetch_add(1, Relaxed),
        }
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if self.status.is_none() {
            self.count(ABANDONED);
        }
        self.client.end_request();
        if let Some(mut line) = self.line.take() {
            line.status = self.status.unwrap_or(ABANDONED);
            line.duration_ms = self.start.elapsed().as_micros() as f64 / 1e3;
            line.service = self.route.as_ref().map(|route| route.rules.service.clone());
            if let Ok(line) = serde_json::to_string(&line) {
                self.client.worker.proxy.hooks.log(line);
            }
        }
    }
}

/// The body that the client gets.
pub(super) struct Outgoing {
    content: Content,
    record: Record,
    /// The error that ends the body at the next call.
    failure: Option<Refusal>,
}

impl Outgoing {
    pub fn client(&self) -> &Client {
        &self.record.client
    }
}

impl Body for Outgoing {
    type Data = Bytes;
    type Error = Refusal;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Refusal>>> {
        if let Some(failure) = self.failure {
            return Poll::Ready(Some(Err(failure)));
        }
        let frame = match &mut self.content {
            Content::Fixed(text) => Poll::Ready((!text.is_empty()).then(|| Ok(Frame::data(std::mem::take(text))))),
            Content::Task(download) => download.poll_frame(cx),
            Content::Compressed(gzip) => gzip.poll_frame(cx),
        };
        // An error discards the unsent part of the response, so the server gets one turn to send it.
        if let Poll::Ready(Some(Err(failure))) = frame {
            self.failure = Some(failure);
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let (Some(line), Poll::Ready(Some(Ok(frame)))) = (&mut self.record.line, &frame) {
            line.bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Fixed(text) => text.is_empty(),
            Content::Task(download) => download.is_end_stream(),
            Content::Compressed(gzip) => gzip.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        let length = match &self.content {
            Content::Fixed(text) => Some(text.len() as u64),
            Content::Task(download) => download.length(),
            Content::Compressed(_) => None,
        };
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}
