//! The etcd v3 API, served as gRPC over cleartext HTTP/2 and as JSON on the same port.
//!
//! [`serve`] handles one connection, and `route` maps gRPC methods to their handlers.
//!
//! - [`messages`]: the protobuf messages.
//! - `kv`, `lease`, `watch`, `elect`, `status`: the handlers, by service.
//! - `validate`: the checks of a transaction that do not depend on the store.
//! - `gateway`, `json`: the JSON gateway and its encoding.
//! - `probes`: the health and metrics endpoints.
//! - `authority`: tolerance for clients that send an invalid `:authority`.

mod authority;
mod elect;
mod fuzz_entry;
mod gateway;
mod json;
mod kv;
mod lease;
pub mod messages;
mod probes;
mod status;
mod validate;
mod watch;

#[doc(hidden)]
pub use fuzz_entry::reencode_json;

use std::convert::Infallible;
use std::future::ready;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt};
use hyper::{Request, Response, header};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use prost::Message;
use rialto_linger::RequestBody;
use rialto_locks::RequestError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tonic::server::{Grpc, UnaryService};
use tonic::{Code, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::Group;
use crate::reserved::Rejection;
use messages::ResponseHeader;

/// The maximum size of a request, in bytes.
const REQUEST_BYTES_MAX: usize = 3 << 20;
/// The maximum number of streams per connection. A client may open one for each watcher.
const STREAMS_MAX: u32 = 1024;
/// The timeout for the headers of an HTTP/1.1 request. It also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// How long responses in progress may take to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

type Body = tonic::body::Body;

/// Serves one connection until the client disconnects, `closing` is cancelled or the key space is removed. The client
/// sees only the key space of `group`.
pub async fn serve<S>(group: Group, stream: S, closing: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let client = group.clone().for_client();
    let service = hyper::service::service_fn(move |request: Request<RequestBody>| {
        let group = client.clone();
        let answered: BoxFuture<'static, Result<Response<Body>, Infallible>> = Box::pin(async move {
            let is_grpc = request.headers().get(header::CONTENT_TYPE);
            let is_grpc = is_grpc.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
            // Browsers set `Origin` for web pages and send simple requests without a preflight. Without this check, any
            // page could write to the store.
            let is_of_page = request.headers().contains_key(header::ORIGIN);
            Ok(if is_of_page {
                gateway::reject_web_page()
            } else if is_grpc {
                route(group, request).await
            } else {
                gateway::route(group, request).await
            })
        });
        answered
    });
    let (stream, service) = rialto_linger::wrap(stream, service);
    let mut http = auto::Builder::new(TokioExecutor::new());
    http.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    http.http2().timer(TokioTimer::new()).max_concurrent_streams(STREAMS_MAX);
    http.http2().keep_alive_interval(Some(Duration::from_secs(20)));
    let mut connection = pin!(http.serve_connection(TokioIo::new(authority::tolerant(stream)), service));
    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        _ = closing.run_until_cancelled(group.removed()) => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(SHUTDOWN_TIMEOUT, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = ended {
        tracing::debug!(error, "lock client connection failed");
    }
}

async fn route(group: Group, request: Request<RequestBody>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    match path.as_str() {
        "/etcdserverpb.KV/Range" => unary(request, |range| kv::range(group, range)).await,
        "/etcdserverpb.KV/Put" => unary(request, |put| kv::put(group, put)).await,
        "/etcdserverpb.KV/DeleteRange" => unary(request, |delete| kv::delete(group, delete)).await,
        "/etcdserverpb.KV/Txn" => unary(request, |txn| kv::txn(group, txn)).await,
        "/etcdserverpb.KV/Compact" => unary(request, |compaction| kv::compact(group, compaction)).await,
        "/etcdserverpb.Watch/Watch" => {
            let wants_leader = request.headers().get("hasleader").is_some_and(|value| value == "true");
            let answer = move |params: Streaming<messages::WatchRequest>| {
                // A watch stays open after the client closes its request stream.
                let answers = watch::watch(group.clone(), params.chain(stream::pending()), false);
                if wants_leader { watch::while_led(&group, answers) } else { answers }
            };
            streaming(request, answer).await
        }
        "/etcdserverpb.Lease/LeaseGrant" => unary(request, |grant| lease::grant(group, grant)).await,
        "/etcdserverpb.Lease/LeaseRevoke" | "/etcdserverpb.KV/LeaseRevoke" => {
            unary(request, |lease| lease::revoke(group, lease)).await
        }
        "/etcdserverpb.Lease/LeaseKeepAlive" => {
            streaming(request, move |params| lease::keep_alive(group.clone(), params)).await
        }
        "/etcdserverpb.Lease/LeaseTimeToLive" => unary(request, |lease| lease::time_to_live(group, lease)).await,
        "/etcdserverpb.Lease/LeaseLeases" => unary(request, |_: messages::Empty| lease::leases(group)).await,
        "/etcdserverpb.Cluster/MemberList" => {
            let endpoint = client_url(&request);
            unary(request, |_: messages::Empty| status::members(group, endpoint)).await
        }
        "/etcdserverpb.Maintenance/Status" => unary(request, |_: messages::Empty| status::status(group)).await,
        "/etcdserverpb.Maintenance/Alarm" => unary(request, |alarm| status::alarms(group, alarm)).await,
        "/v3lockpb.Lock/Lock" => unary(request, |lock| elect::lock(group, lock)).await,
        "/v3lockpb.Lock/Unlock" => unary(request, |unlock| elect::unlock(group, unlock)).await,
        "/v3electionpb.Election/Campaign" => unary(request, |campaign| elect::campaign(group, campaign)).await,
        "/v3electionpb.Election/Proclaim" => unary(request, |proclaim| elect::proclaim(group, proclaim)).await,
        "/v3electionpb.Election/Leader" => unary(request, |params| elect::leader(group, params)).await,
        "/v3electionpb.Election/Resign" => unary(request, |resign| elect::resign(group, resign)).await,
        "/v3electionpb.Election/Observe" => {
            observing(request, move |params| elect::observe(group.clone(), params)).await
        }
        other => unsupported(other).into_http(),
    }
}

/// Returns the URL at which the client reached this server.
fn client_url<B>(request: &Request<B>) -> Option<String> {
    let host = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    let authority = request.uri().authority().cloned().or_else(|| host?.parse().ok())?;
    authority.port().is_some().then(|| format!("http://{authority}"))
}

/// Returns the error for an etcd method that Rialto does not implement, with the reason.
fn unsupported(path: &str) -> Status {
    let why = match path.split('/').nth(1).unwrap_or_default() {
        "etcdserverpb.Auth" => "etcd users and roles are not supported; Rialto controls access",
        "etcdserverpb.Cluster" => "voters are chosen by the group itself; list them with 'rialto locks voters'",
        "etcdserverpb.Maintenance" => {
            "the lock group maintains its storage automatically; inspect it with 'rialto locks status'"
        }
        _ => "unknown method",
    };
    Status::unimplemented(format!("{path}: {why}"))
}

async fn unary<Q, A, F, T>(request: Request<RequestBody>, answer: F) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: FnOnce(Q) -> T + Send,
    T: Future<Output = Result<A, Status>> + Send + 'static,
{
    struct Once<F>(Option<F>);
    impl<Q, A, F, T> UnaryService<Q> for Once<F>
    where
        F: FnOnce(Q) -> T,
        T: Future<Output = Result<A, Status>> + Send + 'static,
    {
        type Response = A;
        type Future = BoxFuture<'static, Result<tonic::Response<A>, Status>>;

        fn call(&mut self, request: tonic::Request<Q>) -> Self::Future {
            match self.0.take() {
                Some(answer) => {
                    let answered = answer(request.into_inner());
                    Box::pin(async move { answered.await.map(tonic::Response::new) })
                }
                None => Box::pin(async { Err(Status::internal("unary handler called twice")) }),
            }
        }
    }
    let mut grpc = Grpc::new(ProstCodec::<A, Q>::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
    grpc.unary(Once(Some(answer)), request).await
}

/// A stream of responses.
pub(crate) struct ResponseStream<A>(BoxStream<'static, Result<A, Status>>);

impl<A> ResponseStream<A> {
    fn of(answers: impl Stream<Item = Result<A, Status>> + Send + 'static) -> Self {
        Self(Box::pin(answers))
    }
}

impl<A> Stream for ResponseStream<A> {
    type Item = Result<A, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(cx)
    }
}

async fn streaming<Q, A, F>(request: Request<RequestBody>, answer: F) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: Fn(Streaming<Q>) -> ResponseStream<A> + Send,
{
    let service = service_fn(move |request: tonic::Request<Streaming<Q>>| {
        ready(Ok::<_, Status>(tonic::Response::new(answer(request.into_inner()))))
    });
    let mut grpc = Grpc::new(ProstCodec::<A, Q>::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
    grpc.streaming(service, request).await
}

async fn observing<Q, A, F>(request: Request<RequestBody>, answer: F) -> Response<Body>
where
    Q: Message + Default + 'static,
    A: Message + Default + 'static,
    F: Fn(Q) -> ResponseStream<A> + Send,
{
    let service = service_fn(move |request: tonic::Request<Q>| {
        ready(Ok::<_, Status>(tonic::Response::new(answer(request.into_inner()))))
    });
    let mut grpc = Grpc::new(ProstCodec::<A, Q>::default()).max_decoding_message_size(REQUEST_BYTES_MAX);
    grpc.server_streaming(service, request).await
}

/// The error for a peer that is shutting down. Clients react by switching to another endpoint.
fn stopped() -> Status {
    Status::unavailable("etcdserver: server stopped")
}

/// Maps an error to the gRPC status that etcd uses for it.
fn to_status(error: RequestError) -> Status {
    let code = match error {
        RequestError::EmptyKey
        | RequestError::KeyNotFound
        | RequestError::ValueProvided
        | RequestError::LeaseProvided => Code::InvalidArgument,
        RequestError::TooManyOps | RequestError::DuplicateKey | RequestError::TooLarge => Code::InvalidArgument,
        RequestError::Compacted | RequestError::FutureRevision | RequestError::TtlTooLarge => Code::OutOfRange,
        RequestError::NoSpace | RequestError::Busy => Code::ResourceExhausted,
        RequestError::LeaseNotFound => Code::NotFound,
        RequestError::LeaseExists => Code::FailedPrecondition,
        RequestError::NoLeader | RequestError::Unknown | RequestError::NotLeader => Code::Unavailable,
    };
    Status::new(code, error.to_string())
}

/// Maps the rejection of a reserved key or lease to the code that etcd uses for a missing permission.
fn rejected(rejection: Rejection) -> Status {
    match rejection {
        Rejection::Failed(error) => to_status(error),
        denied => Status::permission_denied(denied.to_string()),
    }
}

fn header(group: &Group, revision: i64) -> Option<ResponseHeader> {
    let told = group.told();
    Some(ResponseHeader { cluster_id: told.cluster, member_id: told.node, revision, raft_term: told.term })
}
