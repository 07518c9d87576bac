//! Carries the requests of `instant-acme` over reqwest, and turns every failure into an [`Error`].

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Limited};
use hyper::header::{DATE, HeaderMap, HeaderName, RETRY_AFTER, USER_AGENT};
use hyper::http::response::Parts;
use hyper::{Method, Request, Response, StatusCode, Uri};
use instant_acme::{BodyWrapper, BytesResponse, HttpClient, Problem};
use reqwest::{Client, RequestBuilder, redirect};
use serde_json::Value;
use yasna::models::GeneralizedTime;

use crate::{Directory, Error, ErrorKind};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const BODY_MAX: usize = 256 * 1024;
const RETRY_AFTER_MAX: Duration = Duration::from_secs(7 * 86_400);

#[derive(Clone)]
pub struct Transport {
    client: Client,
    /// The `Retry-After` of the latest response that the library got.
    retry_after: Arc<Mutex<Option<Duration>>>,
}

impl Transport {
    /// The client trusts the machine's roots and the directory's, and uses the proxy that the environment names.
    pub fn new(directory: &Directory) -> Result<Self, Error> {
        if !directory.url.parse::<Uri>().is_ok_and(|uri| uri.scheme_str() == Some("https")) {
            return Err(Error::invalid(format!("the ACME directory {:?} is not an https:// URL", directory.url)));
        }
        // The process has one crypto provider. A second call changes nothing.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut builder = Client::builder()
            .user_agent(concat!("rialto/", env!("CARGO_PKG_VERSION")))
            .https_only(true)
            .redirect(redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT);
        if let Some(root) = &directory.root {
            let roots = reqwest::Certificate::from_pem_bundle(root.as_bytes()).ok().filter(|roots| !roots.is_empty());
            let roots =
                roots.ok_or_else(|| Error::invalid("the directory's root is not a certificate in PEM format"))?;
            builder = builder.tls_certs_merge(roots);
        }
        let unusable = |error| Error::invalid(format!("cannot load the trusted roots: {}", root_cause(&error)));
        Ok(Self { client: builder.build().map_err(unusable)?, retry_after: Arc::default() })
    }

    pub fn latest_retry_after(&self) -> Option<Duration> {
        *self.retry_after.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gets a public document, with its `Retry-After`. A body that is not JSON gives `null`.
    pub async fn get(&self, url: &str) -> Result<(Value, Option<Duration>), Error> {
        let (parts, body) = exchange(url, self.client.get(url)).await?;
        Ok((serde_json::from_slice(&body).unwrap_or_default(), retry_after(&parts.headers)))
    }

    async fn send(self, request: Request<BodyWrapper<Bytes>>) -> Result<BytesResponse, Error> {
        let (mut head, body) = request.into_parts();
        let Ok(body) = body.collect().await;
        head.headers.remove(USER_AGENT);
        let (url, is_directory) = (head.uri.to_string(), head.method == Method::GET);
        let is_nonce = head.method == Method::HEAD;
        let request = self.client.request(head.method, &url).headers(head.headers).body(body.to_bytes());
        let response = exchange(&url, request).await;
        // An authority has no lasting reason to refuse a nonce.
        let (mut parts, body) = response.map_err(|error| if is_nonce { error.passing() } else { error })?;
        *self.retry_after.lock().unwrap_or_else(PoisonError::into_inner) = retry_after(&parts.headers);
        // The library panics on a huge `Retry-After`, and on a `newNonce` that is not a URI.
        parts.headers.remove(RETRY_AFTER);
        if is_directory {
            let listed = serde_json::from_slice::<Value>(&body).unwrap_or_default();
            if listed["newNonce"].as_str().is_none_or(|url| url.parse::<Uri>().is_err()) {
                return Err(Error::refused(format!("{url} is not an ACME directory")).passing());
            }
        }
        Ok(BytesResponse { parts, body: Box::new(body) })
    }
}

impl HttpClient for Transport {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let sent = self.clone().send(request);
        Box::pin(async move { sent.await.map_err(|error| instant_acme::Error::Other(error.into())) })
    }
}

async fn exchange(url: &str, request: RequestBuilder) -> Result<(Parts, Bytes), Error> {
    let unreachable = |error: &(dyn std::error::Error + 'static)| {
        Error::new(ErrorKind::Unreachable, format!("cannot reach the authority at {url}: {}", root_cause(error)))
    };
    let (parts, body) = Response::from(request.send().await.map_err(|error| unreachable(&error))?).into_parts();
    let body = Limited::new(body, BODY_MAX).collect().await.map_err(|error| unreachable(&*error))?.to_bytes();
    if !parts.status.is_success() {
        let problem = serde_json::from_slice::<Problem>(&body).ok();
        // The library repeats a request whose nonce was rejected.
        if parts.status != StatusCode::BAD_REQUEST || problem.as_ref().map(problem_type) != Some("badNonce") {
            let mut error = rejection(url, parts.status, problem.as_ref());
            error.retry_after = retry_after(&parts.headers);
            return Err(error);
        }
    }
    Ok((parts, body))
}

fn rejection(url: &str, status: StatusCode, problem: Option<&Problem>) -> Error {
    let cause = problem.map_or_else(|| format!("{url} responded with {status}"), describe);
    let refused = |advice: &str| Error::refused(format!("the authority refused the request{advice}: {cause}"));
    match problem.map(problem_type) {
        kind if kind == Some("rateLimited") || status == StatusCode::TOO_MANY_REQUESTS => {
            Error::new(ErrorKind::RateLimited, format!("the authority's rate limit is reached: {cause}"))
        }
        _ if status.is_server_error() => {
            Error::new(ErrorKind::Unreachable, format!("the authority is unavailable: {cause}"))
        }
        Some("accountDoesNotExist") => {
            Error::new(ErrorKind::UnknownAccount, format!("the authority does not know the account: {cause}"))
        }
        Some("externalAccountRequired") => refused(", because it needs --eab-key-id and --eab-key-stdin"),
        _ if matches!(status, StatusCode::NOT_FOUND | StatusCode::REQUEST_TIMEOUT) => refused("").passing(),
        _ => refused(""),
    }
}

/// The last part of a type such as `urn:ietf:params:acme:error:badNonce`.
fn problem_type(problem: &Problem) -> &str {
    problem.r#type.as_deref().and_then(|urn| urn.rsplit(':').next()).unwrap_or("unknown")
}

pub fn describe(problem: &Problem) -> String {
    let parts = problem.subproblems.iter().filter_map(|part| part.detail.as_deref());
    let details: Vec<&str> = problem.detail.as_deref().into_iter().chain(parts).collect();
    format!("{} ({})", details.join("; "), problem_type(problem))
}

/// Recovers the error that [`Transport`] passed through the library, or describes one of the library's own.
pub fn from_library(error: instant_acme::Error) -> Error {
    match error {
        instant_acme::Error::Other(other) => other.downcast().map_or_else(Error::refused, |error| *error),
        instant_acme::Error::Api(problem) => {
            let error = Error::refused(format!("the authority reported: {}", describe(&problem)));
            if problem_type(&problem) == "badNonce" { error.passing() } else { error }
        }
        other => Error::refused(format!("the authority's response is not valid ACME: {other}")).passing(),
    }
}

/// A date is measured from the authority's own clock if the response has one, since this machine's may be wrong.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let header = |name: HeaderName| headers.get(name)?.to_str().ok();
    let value = header(RETRY_AFTER)?.trim();
    let seconds = value.parse().ok().or_else(|| {
        let now = header(DATE).and_then(http_date).or_else(|| Some(UNIX_EPOCH.elapsed().ok()?.as_secs()))?;
        Some(http_date(value)?.saturating_sub(now))
    })?;
    Some(Duration::from_secs(seconds).min(RETRY_AFTER_MAX))
}

/// Parses `Sun, 06 Nov 1994 08:49:37 GMT`.
fn http_date(text: &str) -> Option<u64> {
    const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];
    let [_, day, month, year, time, "GMT"] = text.split(' ').collect::<Vec<_>>()[..] else { return None };
    let month = MONTHS.iter().position(|name| *name == month)? + 1;
    let compact = format!("{year}{month:02}{day}{}Z", time.replace(':', ""));
    GeneralizedTime::parse(compact.as_bytes())?.datetime().unix_timestamp().try_into().ok()
}

fn root_cause(mut error: &(dyn std::error::Error + 'static)) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
