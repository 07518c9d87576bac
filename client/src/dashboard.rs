//! Serves a peer's dashboard on the loopback interface, and adds the client's credentials to the browser's requests.
//!
//! Every local user can connect to the port, so a request to the API needs the key of this process. The browser gets
//! the key in exchange for the single-use code in the link. The client's own token never reaches the browser.

use std::convert::Infallible;
use std::io::{self, Read};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use rialto_linger::RequestBody;
use rialto_protocol::api::{ErrorBody, ErrorCode};
use serde::Deserialize;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use crate::transport::{Body, Call};
use crate::{Client, Error};

/// The time within which the link must be opened.
const CODE_LIFETIME: Duration = Duration::from_secs(15 * 60);
const CONNECTIONS_MAX: usize = 256;
/// The size limit and the timeout for the body that holds the code.
const CODE_BODY_BYTES_MAX: usize = 1024;
const CODE_BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed `accept`, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A local port through which a browser uses the dashboard as the user of a [`Client`].
pub struct Dashboard {
    listener: TcpListener,
    link: String,
    proxy: Arc<Proxy>,
}

struct Proxy {
    client: Client,
    key: String,
    /// The code and its expiry, until it is used.
    code: Mutex<Option<(String, Instant)>>,
}

impl Client {
    /// Checks that the peer accepts this client's credentials and has a dashboard.
    ///
    /// # Errors
    ///
    /// The code is `not_found` for a peer without a dashboard.
    pub async fn check_dashboard(&self) -> Result<(), Error> {
        self.fetch(Call::get("/ui/")).await?;
        self.fetch(Call::get("/v1/whoami")).await.map(drop)
    }
}

impl Dashboard {
    /// Listens on a port of 127.0.0.1. With 0, the system chooses the port.
    ///
    /// # Errors
    ///
    /// The port is in use.
    pub async fn bind(client: Client, port: u16) -> io::Result<Self> {
        let listener = TcpListener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, port))).await?;
        let code = secret()?;
        let query = client.selected_namespace().map(|name| format!("?namespace={name}")).unwrap_or_default();
        let link = format!("http://{}/ui/{query}#code={code}", listener.local_addr()?);
        let code = Mutex::new(Some((code, Instant::now() + CODE_LIFETIME)));
        Ok(Self { listener, link, proxy: Arc::new(Proxy { client, key: secret()?, code }) })
    }

    /// The URL that signs in one browser, within 15 minutes.
    pub fn link(&self) -> &str {
        &self.link
    }

    /// Serves browsers until the future is dropped.
    pub async fn serve(&self) -> Infallible {
        let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        loop {
            let slot = slots.clone().acquire_owned().await;
            let Ok((stream, _)) = self.listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            // Without this option, a line of a stream is only delayed.
            let _ = stream.set_nodelay(true);
            let proxy = self.proxy.clone();
            let service = service_fn(move |request: Request<RequestBody>| {
                let proxy = proxy.clone();
                async move { Ok::<_, Infallible>(proxy.respond(request).await.unwrap_or_else(error_response)) }
            });
            let (stream, service) = rialto_linger::wrap(stream, service);
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new());
            tokio::spawn(async move {
                // The browser reports a connection that fails.
                let _ = http.serve_connection(TokioIo::new(stream), service).await;
                drop(slot);
            });
        }
    }
}

impl Proxy {
    async fn respond(&self, request: Request<RequestBody>) -> Result<Response<Body>, ErrorBody> {
        if !is_local(request.headers()) {
            return Err(error(ErrorCode::Denied, "the request names another host or comes from another site"));
        }
        let path = request.uri().path();
        if request.method() == Method::POST && path == "/ui/session" {
            return self.redeem(request.into_body()).await;
        }
        let is_file = request.method() == Method::GET && is_dashboard_path(path);
        let key = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let has_key = key.and_then(|key| key.strip_prefix("Bearer ")).is_some_and(|key| is_same(key, &self.key));
        if !is_file && !has_key {
            return Err(signed_out("this address accepts only the link that `rialto ui` prints"));
        }
        self.forward(request).await.map_err(|cause| error(ErrorCode::Unreachable, cause.to_string()))
    }

    /// Exchanges the code for the key.
    async fn redeem(&self, body: RequestBody) -> Result<Response<Body>, ErrorBody> {
        #[derive(Deserialize)]
        struct Offer {
            code: String,
        }
        let body = tokio::time::timeout(CODE_BODY_TIMEOUT, Limited::new(body, CODE_BODY_BYTES_MAX).collect()).await;
        let body = body.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
        let offer: Offer = serde_json::from_slice(&body).map_err(|_| error(ErrorCode::Invalid, "expected a code"))?;
        let mut code = self.code.lock().unwrap_or_else(PoisonError::into_inner);
        match code.take_if(|(code, expiry)| is_same(&offer.code, code) && Instant::now() < *expiry) {
            Some(_) => Ok(json_response(StatusCode::OK, &serde_json::json!({ "key": self.key }))),
            None => Err(signed_out("this link was already used or has expired")),
        }
    }

    /// Passes a request to the first reachable peer, and streams its response.
    async fn forward(&self, request: Request<RequestBody>) -> Result<Response<Body>, Error> {
        let (head, body) = request.into_parts();
        let path = head.uri.path_and_query().map_or("/", |path| path.as_str());
        let mut headers = HeaderMap::new();
        for name in [header::ACCEPT, header::ACCEPT_ENCODING, header::CONTENT_TYPE, header::IF_NONE_MATCH] {
            if let Some(value) = head.headers.get(&name) {
                headers.insert(name, value.clone());
            }
        }
        let body = body.map_err(io::Error::other).boxed_unsync();
        let mut response = self.client.relay(&head.method, path, headers, body).await?;
        response.headers_mut().remove(header::CONNECTION);
        response.headers_mut().remove(header::TRANSFER_ENCODING);
        Ok(response.map(|body| body.map_err(io::Error::other).boxed_unsync()))
    }
}

/// Whether a path leads to `/ui/` or stays within it, even if a reverse proxy resolves its dot segments.
fn is_dashboard_path(path: &str) -> bool {
    let has_dots = path.to_ascii_lowercase().replace("%2e", ".").contains("..");
    path == "/" || path == "/ui" || (path.starts_with("/ui/") && !has_dots)
}

/// Whether `Host` is the loopback interface, and `Origin` is absent or the same. This blocks DNS rebinding and other
/// sites. The port may be any, because SSH may forward it.
fn is_local(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST).and_then(|host| host.to_str().ok()) else { return false };
    let name = host.rsplit_once(':').map_or(host, |(name, _)| name);
    let own = format!("http://{host}");
    matches!(name, "127.0.0.1" | "localhost" | "[::1]")
        && headers.get(header::ORIGIN).is_none_or(|origin| origin.as_bytes() == own.as_bytes())
}

fn secret() -> io::Result<String> {
    let mut bytes = [0; 24];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(URL_SAFE_NO_PAD.encode(bytes))
}

/// Compares in a time that does not depend on the position of a difference.
fn is_same(one: &str, other: &str) -> bool {
    one.len() == other.len() && one.bytes().zip(other.bytes()).fold(0, |bits, (a, b)| bits | (a ^ b)) == 0
}

fn error(code: ErrorCode, message: impl Into<String>) -> ErrorBody {
    ErrorBody { code, message: message.into(), hint: None, place: None }
}

fn signed_out(message: &str) -> ErrorBody {
    ErrorBody { hint: Some("run `rialto ui` again for a new link".into()), ..error(ErrorCode::Unauthorized, message) }
}

fn error_response(error: ErrorBody) -> Response<Body> {
    json_response(StatusCode::from_u16(error.code.status()).unwrap_or(StatusCode::BAD_GATEWAY), &error)
}

fn json_response(status: StatusCode, value: &impl serde::Serialize) -> Response<Body> {
    let bytes = Bytes::from(serde_json::to_vec(value).unwrap_or_default());
    let mut response = Response::new(Full::new(bytes).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_within_the_dashboard_need_no_key() {
        for path in ["/", "/ui", "/ui/", "/ui/assets/main.js", "/ui/tasks/shop.web.1"] {
            assert!(is_dashboard_path(path), "{path}");
        }
        for path in ["/v1/ledger", "/uix", "/ui/../v1/ledger", "/ui/%2E%2e/v1/ledger", "/ui/.%2e%2fv1/ledger"] {
            assert!(!is_dashboard_path(path), "{path}");
        }
    }
}
