//! Sends a request to a task, waits for the response, and decides whether a failed attempt is repeated.

use std::future::poll_fn;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::PathAndQuery;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri, Version};
use tokio::time::{Instant, timeout};

use super::backend::Fault;
use super::connect::Search;
use super::headers;
use super::pool::{Connection, Failure, Reuse};
use super::response::{Content, Download, Record, Refusal};
use super::routes::Route;
use super::stats::Open;
use super::tunnel::Tunnel;
use super::upload::{Reader, Upload};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The attempts of one request.
const MAX_ATTEMPTS: usize = 10;
/// Those in which a task has taken it and given no response. Such a request may be what crashes the tasks.
const MAX_CRASHES: usize = 3;

/// A request in the form that the backends get.
pub(super) struct Outbound {
    pub route: Arc<Route>,
    /// The client, behind any trusted proxies.
    pub origin: IpAddr,
    pub method: Method,
    pub target: PathAndQuery,
    pub headers: HeaderMap,
    pub is_h2: bool,
    pub is_grpc: bool,
    pub is_upgrade: bool,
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
    let mut search =
        Search { worker: &worker, route: outbound.route.clone(), is_h2: outbound.is_h2, reuse, tried: Vec::new() };
    let mut crashes = 0;
    loop {
        let mut connection = search.connect().await?;
        let backend = connection.backend.clone();
        record.set_task(backend.task.address);
        let setback = match attempt(&mut search, &mut connection, &outbound, upload).await {
            Ok(answer) => return deliver(record, &outbound, upload, connection, answer, open),
            Err(setback) => upload.failure().map_or(setback, Setback::Final),
        };
        search.tried.push(backend.task.id);
        search.reuse = Reuse::Never;
        let mut is_blamed = false;
        let (refusal, may_repeat) = match setback {
            Setback::Final(refusal) => (refusal, false),
            Setback::Dead => (Refusal::NO_RESPONSE, true),
            Setback::Failed(Failure { is_missed }) => {
                worker.pools.failed(&connection);
                is_blamed = !is_missed && connection.rested.is_none();
                crashes += usize::from(!is_missed);
                (Refusal::NO_RESPONSE, is_missed || (is_idempotent && crashes < MAX_CRASHES))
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
                let uri = Uri::builder().scheme("http").authority(host.as_bytes()).path_and_query(self.target.clone());
                uri.build().map_err(|_| Refusal::BAD_HOST)?
            }
            None => self.target.clone().into(),
        };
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
            return Err(Failure { is_missed });
        }
    }
    // Many servers write the head and the body separately. Until the client has the head, a death between them is harmless.
    let body = response.body_mut();
    let mut first = None;
    if is_idempotent && upload.is_repeatable() && !body.is_end_stream() && body.size_hint().exact().is_some() {
        let frame = poll_fn(|cx| connection.poll_frame(body, cx)).await;
        first = frame.transpose().map_err(|_| Failure { is_missed: false })?;
    }
    Ok((response, first))
}

/// Turns a task's response into the client's.
fn deliver(
    record: &Record,
    outbound: &Outbound,
    upload: &Upload,
    mut connection: Connection,
    (response, first): Answer,
    open: Open,
) -> Result<Response<Content>, Refusal> {
    let (mut head, body) = response.into_parts();
    let backend = &connection.backend;
    backend.task.answered();
    if head.status.is_informational() && !outbound.is_upgrade {
        backend.revision.count(Refusal::NO_RESPONSE.status);
        return Err(Refusal::NO_RESPONSE);
    }
    backend.revision.count(head.status);
    upload.commit();
    let protocol = head.status.is_informational().then(|| head.headers.remove(header::UPGRADE));
    let is_chunked = head.headers.contains_key(header::TRANSFER_ENCODING);
    headers::remove_hop_by_hop(&mut head.headers, |name| is_chunked && name == "content-length");
    head.version = Version::HTTP_11;
    let idle_timeout = outbound.route.idle_timeout(None);
    let Some(protocol) = protocol else {
        let download = Download::new(connection, body, first, upload.clone(), idle_timeout, open);
        return Ok(Response::from_parts(head, Content::Task(Box::new(download))));
    };
    head.headers.extend(protocol.map(|protocol| (header::UPGRADE, protocol)));
    head.headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    let unused = connection.take_unused();
    let Connection { link, backend, .. } = connection;
    record.client.tunnel.set(Some(Box::new(Tunnel { link, backend, unused, idle_timeout, _open: open })));
    Ok(Response::from_parts(head, Content::Fixed(Bytes::new())))
}
