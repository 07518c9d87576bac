//! etcd's JSON gateway, for clients without gRPC: `POST /v3/kv/range` and similar, over HTTP/1.1 on the same port. A
//! streamed response has one JSON object per line. Names, encodings and errors match etcd's gateway.

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, Full, Limited, StreamBody};
use hyper::body::{Body as _, Frame};
use hyper::{Method, Request, Response, StatusCode, header};
use rialto_linger::RequestBody;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::json::Json;
use super::messages::*;
use super::{
    Body, REQUEST_BYTES_MAX, ResponseStream, client_url, elect, kv, lease, probes, status, unsupported, watch,
};
use crate::Group;

/// The path prefixes that the different versions of etcd clients use.
const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];
/// The maximum number of requests in one streaming call. All are read before the first response is sent.
const REQUESTS_MAX: usize = 1024;

pub async fn route(group: Group, request: Request<RequestBody>) -> Response<Body> {
    let path = request.uri().path().to_owned();
    match path.as_str() {
        "/version" => {
            return json_response(
                StatusCode::OK,
                &json!({"etcdserver": status::VERSION, "etcdcluster": status::VERSION}),
            );
        }
        "/health" => return health(group).await,
        _ => {}
    }
    if let Some(response) = probes::route(&group, &path).await {
        return response;
    }
    let Some(method) = PREFIXES.iter().find_map(|prefix| path.strip_prefix(prefix)) else {
        return error_response(&Status::not_found("Not Found"));
    };
    if request.method() != Method::POST {
        let words =
            json!({"error": "Method Not Allowed", "message": "Method Not Allowed", "code": Code::Unimplemented as i32});
        return json_response(StatusCode::METHOD_NOT_ALLOWED, &words);
    }
    let endpoint = client_url(&request);
    let params = match body_of(request.into_body()).await {
        Ok(params) => params,
        Err(status) => return error_response(&status),
    };
    // `kv/lease/…` is the older form of the lease paths.
    match method.strip_prefix("kv/").filter(|rest| rest.starts_with("lease/")).unwrap_or(method) {
        "kv/range" => once(&params, |range| kv::range(group, range)).await,
        "kv/put" => once(&params, |put| kv::put(group, put)).await,
        "kv/deleterange" => once(&params, |delete| kv::delete(group, delete)).await,
        "kv/txn" => once(&params, |txn| kv::txn(group, txn)).await,
        "kv/compaction" => once(&params, |compaction| kv::compact(group, compaction)).await,
        "watch" => streamed(&params, |params| watch::watch(group, params.chain(stream::pending()), true)),
        "lease/grant" => once(&params, |grant| lease::grant(group, grant)).await,
        "lease/revoke" => once(&params, |lease| lease::revoke(group, lease)).await,
        "lease/keepalive" => streamed(&params, |params| lease::keep_alive(group, params)),
        "lease/timetolive" => once(&params, |lease| lease::time_to_live(group, lease)).await,
        "lease/leases" => once(&params, |_: Empty| lease::leases(group)).await,
        "cluster/member/list" => once(&params, |_: Empty| status::members(group, endpoint)).await,
        "maintenance/status" => once(&params, |_: Empty| status::status(group)).await,
        "maintenance/alarm" => once(&params, |alarm| status::alarms(group, alarm)).await,
        "lock/lock" => once(&params, |lock| elect::lock(group, lock)).await,
        "lock/unlock" => once(&params, |unlock| elect::unlock(group, unlock)).await,
        "election/campaign" => once(&params, |campaign| elect::campaign(group, campaign)).await,
        "election/proclaim" => once(&params, |proclaim| elect::proclaim(group, proclaim)).await,
        "election/leader" => once(&params, |leader| elect::leader(group, leader)).await,
        "election/resign" => once(&params, |resign| elect::resign(group, resign)).await,
        "election/observe" => match read::<LeaderRequest>(&params) {
            Ok(leader) => lines(elect::observe(group, leader)),
            Err(status) => error_response(&status),
        },
        other => match other.split('/').next() {
            Some("auth") => error_response(&unsupported("/etcdserverpb.Auth/")),
            Some("cluster") => error_response(&unsupported("/etcdserverpb.Cluster/")),
            Some("maintenance") => error_response(&unsupported("/etcdserverpb.Maintenance/")),
            _ => error_response(&Status::not_found("Not Found")),
        },
    }
}

/// The response to a request that a browser sent for a web page.
pub fn reject_web_page() -> Response<Body> {
    error_response(&Status::permission_denied(
        "requests from web pages are not allowed; send the request without an Origin header",
    ))
}

/// Reports whether this node can serve a linearizable read.
async fn health(group: Group) -> Response<Body> {
    match group.fresh().await {
        Ok(()) => json_response(StatusCode::OK, &json!({"health": "true"})),
        Err(_) => json_response(StatusCode::SERVICE_UNAVAILABLE, &json!({"health": "false"})),
    }
}

async fn body_of(body: RequestBody) -> Result<Bytes, Status> {
    // Both the declared length and the received length are limited.
    let too_long = || Status::resource_exhausted("etcdserver: request is too large");
    if body.size_hint().lower() > REQUEST_BYTES_MAX as u64 {
        return Err(too_long());
    }
    match Limited::new(body, REQUEST_BYTES_MAX).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<http_body_util::LengthLimitError>() => Err(too_long()),
        Err(error) => Err(Status::invalid_argument(format!("cannot read the request body: {error}"))),
    }
}

/// Parses a request. An empty body counts as `{}`.
pub(super) fn read<Q: Json>(params: &[u8]) -> Result<Q, Status> {
    let invalid = |why: String| Status::invalid_argument(why);
    if params.trim_ascii().is_empty() {
        return Q::of("the request", json!({})).map_err(invalid);
    }
    let value: Value = serde_json::from_slice(params).map_err(|error| invalid(error.to_string()))?;
    Q::of("the request", value).map_err(invalid)
}

async fn once<Q, A, F, T>(params: &[u8], answer: F) -> Response<Body>
where
    Q: Json,
    A: Json,
    F: FnOnce(Q) -> T,
    T: Future<Output = Result<A, Status>>,
{
    let answered = match read(params) {
        Ok(question) => answer(question).await,
        Err(status) => Err(status),
    };
    match answered {
        Ok(answer) => json_response(StatusCode::OK, &answer.json("")),
        Err(status) => error_response(&status),
    }
}

/// Serves a streaming method. The body holds one request or several concatenated JSON objects.
fn streamed<Q, A, F>(params: &[u8], answer: F) -> Response<Body>
where
    Q: Json + Send + 'static,
    A: Json + Send + 'static,
    F: FnOnce(stream::Iter<std::vec::IntoIter<Result<Q, Status>>>) -> ResponseStream<A>,
{
    let values = serde_json::Deserializer::from_slice(params).into_iter::<Value>().take(REQUESTS_MAX);
    let questions = values.map(|value| {
        let value = value.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Q::of("the request", value).map_err(Status::invalid_argument)
    });
    match questions.collect::<Result<Vec<Q>, Status>>() {
        Ok(questions) if questions.is_empty() => error_response(&Status::invalid_argument("EOF")),
        Ok(questions) => lines(answer(stream::iter(questions.into_iter().map(Ok).collect::<Vec<_>>()))),
        Err(status) => error_response(&status),
    }
}

/// Builds a response with one JSON object per line.
fn lines<A: Json + Send + 'static>(answers: ResponseStream<A>) -> Response<Body> {
    let mut response = Response::new(Body::new(StreamBody::new(frames(answers))));
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

fn frames<A: Json + Send + 'static>(answers: ResponseStream<A>) -> impl Stream<Item = Result<Frame<Bytes>, Status>> {
    answers.map(|answer| {
        let line = match answer {
            Ok(answer) => json!({"result": answer.json("")}),
            Err(status) => {
                let http = http_of(status.code());
                let reason = http.canonical_reason().unwrap_or_default();
                json!({"error": {"grpc_code": status.code() as i32, "http_code": http.as_u16(),
                                 "message": status.message(), "http_status": reason}})
            }
        };
        Ok(Frame::data(Bytes::from(line.to_string() + "\n")))
    })
}

fn error_response(status: &Status) -> Response<Body> {
    let words = status.message();
    json_response(http_of(status.code()), &json!({"error": words, "message": words, "code": status.code() as i32}))
}

fn json_response(status: StatusCode, value: &Value) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(value.to_string()))));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    response
}

/// Maps a gRPC code to the HTTP status that etcd's gateway uses.
fn http_of(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::FailedPrecondition => StatusCode::PRECONDITION_FAILED,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::GroupStatus;

    #[tokio::test]
    async fn requests_from_web_pages_are_rejected() {
        let group = Group::stopped(watch::channel(GroupStatus::default()).1);
        for (kind, origin, status) in [
            ("text/plain", "", 503),
            ("text/plain", "Origin: null\r\n", 403),
            ("text/plain", "Origin: http://localhost\r\n", 403),
            ("application/grpc", "Origin: http://localhost\r\n", 403),
        ] {
            let (mut client, stream) = tokio::io::duplex(4096);
            tokio::spawn(crate::etcd::serve(group.clone(), stream, CancellationToken::new()));
            let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n{origin}Connection: close\r\n");
            let request = format!("{head}Content-Type: {kind}\r\nContent-Length: 14\r\n\r\n{{\"key\":\"Zm9v\"}}");
            client.write_all(request.as_bytes()).await.unwrap();
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.unwrap();
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{kind}, {origin}: {answer}");
        }
    }
}
