//! Sends a request to a task, waits for the response, and decides whether a failed attempt is repeated.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::response::Parts;
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use tokio::time::{Instant, timeout};

use super::backend::Fault;
use super::connect::Search;
use super::download::{Download, Endless, Progress};
use super::headers;
use super::hints::Hints;
use super::pool::{Connection, Failure, Reuse};
use super::private::{self, Owner, signs_in_connection};
use super::response::{Content, Record, Refusal};
use super::routes::Route;
use super::stats::Open;
use super::tunnel::Tunnel;
use super::upload::{Reader, Upload};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The attempts of one request.
const MAX_ATTEMPTS: usize = 10;
/// Those in which a task has taken it and given no response. Such a request may be what crashes the tasks.
const MAX_CRASHES: usize = 3;
const SILENT: &str = "its machine acknowledges no packets";

/// A request in the form that the backends get.
pub(super) struct Outbound {
    pub route: Arc<Route>,
    /// The client, behind any trusted proxies.
    pub origin: IpAddr,
    pub is_https: bool,
    pub method: Method,
    pub target: PathAndQuery,
    pub headers: HeaderMap,
    pub is_h2: bool,
    pub is_grpc: bool,
    pub is_upgrade: bool,
    /// The task that the client's cookie names.
    pub ticket: Option<u64>,
    pub hints: Option<Hints>,
}

/// The response's head, and the first frame of its body if that was awaited.
type Answer = (Response<Incoming>, Option<Frame<Bytes>>);

enum Setback {
    Failed(Failure),
    /// The task's machine is dead, and the request can go elsewhere.
    Dead,
    Final(Refusal),
}

pub(super) async fn forward(
    record: &mut Record,
    outbound: Outbound,
    upload: &Upload,
) -> Result<Response<Content>, Refusal> {
    let worker = record.client.worker.clone();
    let open = Open::new(&worker.proxy, &outbound.route.service, outbound.origin).ok_or(Refusal::BUSY)?;
    let is_idempotent = outbound.method.is_idempotent();
    let reuse = if is_idempotent && upload.is_small() { Reuse::Any } else { Reuse::Recent };
    let Outbound { is_h2, ticket, .. } = outbound;
    let signs_in = signs_in_connection(&outbound.headers, header::AUTHORIZATION);
    let route = outbound.route.clone();
    let mut search = Search { worker: &worker, route, is_h2, reuse, signs_in, ticket, tried: Vec::new() };

    // A client's own connection comes first, however long it has rested: on any other, the task would not know the user.
    let mut own = worker.pools.private.take(&record.client, &outbound);
    let mut crashes = 0;
    loop {
        let mut connection = match own.take() {
            Some(connection) => connection,
            None => search.connect().await.inspect_err(|_| record.cause = Some(search.cause()))?,
        };
        if signs_in {
            connection.owner = Some(Owner::new(&record.client, outbound.origin));
        }

        let backend = connection.backend.clone();
        record.set_task(backend.task.address);
        let setback = match attempt(&mut search, &mut connection, &outbound, upload).await {
            Ok(answer) => return deliver(record, &outbound, upload, connection, answer, open),
            Err(setback) => upload.failure().map_or(setback, Setback::Final),
        };
        search.tried.push(backend.task.id);
        search.reuse = Reuse::Never;
        let mut is_blamed = false;
        let (refusal, may_repeat, cause) = match setback {
            Setback::Final(Refusal::TIMEOUT) => (Refusal::TIMEOUT, false, "no response within the timeout".into()),
            Setback::Final(Refusal::NO_RESPONSE) => (Refusal::NO_RESPONSE, false, SILENT.into()),
            Setback::Final(refusal) => (refusal, false, String::new()),
            Setback::Dead => (Refusal::NO_RESPONSE, true, SILENT.into()),
            Setback::Failed(Failure { is_missed, cause }) => {
                worker.pools.failed(&connection);
                is_blamed = !is_missed && connection.rested.is_none();
                crashes += usize::from(!is_missed);
                (Refusal::NO_RESPONSE, is_missed || (is_idempotent && crashes < MAX_CRASHES), cause)
            }
        };
        let is_last = !may_repeat || !upload.is_repeatable() || search.tried.len() >= MAX_ATTEMPTS;
        // A revision that drops requests is faulty even if another one then answers them.
        let is_faulty = is_blamed || (is_last && refusal.status.is_server_error());
        // Any client can ask for gRPC, and must not fail the rollout of tasks that speak only HTTP/1.
        if is_faulty && (!outbound.is_h2 || outbound.route.rules.h2c) {
            backend.revision.count(refusal.status);
        }
        if is_last {
            record.cause = Some(format!("task at {}: {cause}", backend.task.address));
            return Err(refusal);
        }
    }
}

impl Outbound {
    fn to_request(&self, body: Reader) -> Result<Request<Reader>, Refusal> {
        let mut request = Request::new(body);
        *request.method_mut() = self.method.clone();
        *request.headers_mut() = self.headers.clone();
        *request.uri_mut() = match self.is_h2.then(|| request.headers_mut().remove(header::HOST)).flatten() {
            Some(host) => {
                let scheme = headers::scheme(self.route.rules.backend_tls);
                let uri = Uri::builder().scheme(scheme).authority(host.as_bytes()).path_and_query(self.target.clone());
                uri.build().map_err(|_| Refusal::BAD_HOST)?
            }
            None => self.target.clone().into(),
        };
        self.hints.iter().for_each(|hints| hints.listen(&mut request));
        Ok(request)
    }
}

/// Runs one exchange under the route's timeouts, and watches the task's machine meanwhile.
async fn attempt(
    search: &mut Search<'_>,
    connection: &mut Connection,
    outbound: &Outbound,
    upload: &Upload,
) -> Result<Answer, Setback> {
    let (link, backend) = (connection.link.clone(), connection.backend.clone());
    let is_new = connection.rested.is_none();
    let may_repeat = outbound.method.is_idempotent() && search.tried.len() + 1 < MAX_ATTEMPTS;
    // A gRPC stream may be silent in either direction for any time.
    let default = |limit| (!outbound.is_grpc).then_some(limit);
    let response_limit = outbound.route.response_timeout(default(RESPONSE_TIMEOUT)).unwrap_or(Duration::MAX);
    let upload_limit = outbound.route.idle_timeout(default(search.worker.proxy.limits.upload)).unwrap_or(Duration::MAX);
    let request = outbound.to_request(upload.reader()).map_err(Setback::Final)?;
    let start = Instant::now();
    let setback = {
        let mut exchange = pin!(exchange(connection, request, upload));
        let mut pause = backend.timeout.min(response_limit).min(upload_limit);
        loop {
            if let Ok(result) = timeout(pause, &mut exchange).await {
                return result.map_err(Setback::Failed);
            }
            let (moved, waits_for_client) = upload.progress(start);
            let (limit, refusal) =
                if waits_for_client { (upload_limit, Refusal::SLOW) } else { (response_limit, Refusal::TIMEOUT) };
            let Some(left) = limit.checked_sub(moved.elapsed()) else { return Err(Setback::Final(refusal)) };
            let waited = start.elapsed();
            let silence = link.silence(backend.timeout).filter(|_| waited >= backend.timeout);
            if silence.is_some() {
                // A full listen queue also ignores the first data of a connection.
                backend.task.failed(if is_new && link.is_unacknowledged() { Fault::Slow } else { Fault::Silent });
            }
            // Another request's link may have found the machine dead, long before a probe on this one does.
            let is_dead = silence.is_some() || backend.task.fault() == Some(Fault::Silent);
            if is_dead && may_repeat && upload.is_repeatable() && search.has_alternative(&backend) {
                break Setback::Dead;
            }
            if silence.is_some_and(|silence| silence.min(waited) >= backend.patience()) {
                break Setback::Final(Refusal::NO_RESPONSE);
            }
            pause = left.min(if waited < backend.timeout * 4 { backend.timeout / 4 } else { backend.timeout });
        }
    };
    connection.retire();
    Err(setback)
}

async fn exchange(connection: &mut Connection, request: Request<Reader>, upload: &Upload) -> Result<Answer, Failure> {
    let is_idempotent = request.method().is_idempotent();
    let mut response = connection.send(request).await?;
    // Some servers announce the end of an idle connection with 408, which may cross a request.
    if response.status() == StatusCode::REQUEST_TIMEOUT
        && connection.rested.is_some()
        && response.version() < Version::HTTP_2
    {
        let is_missed = connection.link.is_unacknowledged();
        if is_missed || is_idempotent {
            return Err(Failure { is_missed, cause: "it closed an idle connection".into() });
        }
    }
    // Many servers write the head and the body separately. Until the client has the head, a death between them is harmless.
    let body = response.body_mut();
    let mut first = None;
    if is_idempotent && upload.is_repeatable() && !body.is_end_stream() && body.size_hint().exact().is_some() {
        let frame = poll_fn(|cx| connection.poll_frame(body, cx)).await;
        first = frame.transpose().map_err(|error| Failure::new(false, &error))?;
    }
    Ok((response, first))
}

/// Turns a task's response into the client's.
fn deliver(
    record: &mut Record,
    outbound: &Outbound,
    upload: &Upload,
    mut connection: Connection,
    (response, first): Answer,
    open: Open,
) -> Result<Response<Content>, Refusal> {
    let (mut head, body) = response.into_parts();
    private::observe(&head, &mut connection, &record.client, outbound.origin);
    let backend = &connection.backend;
    backend.task.answered();
    let is_chunked = head.headers.contains_key(header::TRANSFER_ENCODING);
    if let Some(cause) = flaw(&head, outbound.is_upgrade, is_chunked) {
        record.cause = Some(format!("task at {}: {cause}", backend.task.address));
        backend.revision.count(Refusal::NO_RESPONSE.status);
        return Err(Refusal::NO_RESPONSE);
    }
    backend.revision.count(head.status);
    upload.commit();
    let protocol = head.status.is_informational().then(|| head.headers.remove(header::UPGRADE));
    let has_no_length = is_chunked || matches!(head.status.as_u16(), 204 | 304);
    headers::remove_hop_by_hop(&mut head.headers, |name| has_no_length && name == "content-length");
    headers::merge_lengths(&mut head.headers);
    head.version = Version::HTTP_11;
    let route = &outbound.route;
    if let Some(cookie) = &route.cookie
        && let Some(ticket) = backend.ticket.filter(|_| backend.ticket != outbound.ticket)
    {
        // A browser would not let plain HTTP replace a secure cookie.
        head.headers.append(header::SET_COOKIE, cookie.set(ticket, outbound.is_https && !route.rules.plain_http));
    }
    let idle_timeout = route.idle_timeout(None);
    let Some(protocol) = protocol else {
        let is_endless = body.size_hint().exact().is_none() && (outbound.is_grpc || is_event_stream(&head.headers));
        let download = Download {
            worker: record.client.worker.clone(),
            connection: Some(connection),
            body,
            first,
            upload: upload.clone(),
            idle_timeout,
            endless: is_endless.then(|| Endless::new(route.clone())),
            progress: Progress::default(),
            _open: open,
        };
        return Ok(Response::from_parts(head, Content::Task(Box::new(download))));
    };
    head.headers.extend(protocol.map(|protocol| (header::UPGRADE, protocol)));
    head.headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    let (pipe, unused) = connection.upgrade().ok_or(Refusal::NO_RESPONSE)?;
    let Connection { link, backend, .. } = connection;
    let endless = Endless::new(route.clone());
    record.client.tunnel.set(Some(Box::new(Tunnel {
        link,
        pipe,
        backend,
        unused,
        idle_timeout,
        endless,
        _open: open,
    })));
    Ok(Response::from_parts(head, Content::Fixed(Bytes::new())))
}

/// The reason why a response that hyper has accepted cannot go to the client.
fn flaw(head: &Parts, is_upgrade: bool, is_chunked: bool) -> Option<&'static str> {
    let is_known = |coding: &[u8]| coding.eq_ignore_ascii_case(b"chunked") || coding.eq_ignore_ascii_case(b"identity");
    if head.status.is_informational() && !is_upgrade {
        Some("it switched protocols without being asked")
    } else if is_chunked && !headers::elements(&head.headers, header::TRANSFER_ENCODING).all(is_known) {
        Some("its response has an unknown Transfer-Encoding")
    } else {
        None
    }
}

fn is_event_stream(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| headers::starts_with(value.as_bytes(), headers::EVENT_STREAM))
}
