//! An HTTP client whose connections pass a guard. It bounds the time of a request and the size of its response.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{HeaderMap, HeaderName, HeaderValue, LOCATION};
use reqwest::{Certificate, Method, Url, redirect};

use crate::Error;
use crate::guard::{CONNECT_TIMEOUT, Guard, literal, resolve};

/// The default time for a request, including its redirects and the response's body.
const TIMEOUT: Duration = Duration::from_secs(15);
const BODY_MAX: usize = 1 << 20;
const REDIRECTS_MAX: usize = 5;

/// A request. It has no `Debug`, because its URL and headers may be secret.
#[derive(Clone)]
pub struct Request {
    method: Method,
    url: String,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
    timeout: Duration,
    follows_redirects: bool,
}

impl Request {
    /// A GET request. A user and password in the URL become basic authentication.
    pub fn get(url: impl Into<String>) -> Self {
        let (headers, body) = (Vec::new(), Vec::new());
        Self { method: Method::GET, url: url.into(), headers, body, timeout: TIMEOUT, follows_redirects: true }
    }

    /// A POST request. It follows only the redirects that keep its body, 307 and 308.
    pub fn post(url: impl Into<String>, body: impl Into<Vec<u8>>) -> Self {
        Self { method: Method::POST, body: body.into(), ..Self::get(url) }
    }

    /// Adds a header. Only `Content-*` headers follow a redirect to another origin.
    pub fn header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes a redirect the response.
    pub fn without_redirects(self) -> Self {
        Self { follows_redirects: false, ..self }
    }

    /// Fails if the URL or a header is malformed.
    pub fn validate(&self) -> Result<(), Error> {
        parse(&self.url).and(self.header_map()).map(drop)
    }

    fn header_map(&self) -> Result<HeaderMap, Error> {
        let mut map = HeaderMap::new();
        for (name, value) in &self.headers {
            let invalid = || Error::Invalid("a header's name or value has a character that HTTP forbids".into());
            let name = HeaderName::try_from(name.as_str()).map_err(|_| invalid())?;
            let value = HeaderValue::try_from(value.as_str()).map_err(|_| invalid())?;
            map.try_append(name, value).map_err(|_| Error::Invalid("the request has too many headers".into()))?;
        }
        Ok(map)
    }
}

/// A response with any status.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Response {
    pub status: u16,
    /// The names are in lower case.
    pub headers: Vec<(String, String)>,
    /// The first MiB of the body.
    pub body: Vec<u8>,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(own, _)| own.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// The header `Retry-After`, if it is a number of seconds.
    pub fn retry_after(&self) -> Option<Duration> {
        self.header("retry-after")?.trim().parse().ok().map(Duration::from_secs)
    }
}

/// An HTTP client. It keeps no connection open, so the guard sees the address of every request.
#[derive(Clone)]
pub struct Client {
    guard: Arc<dyn Guard>,
    roots: Vec<Certificate>,
    /// Built on first use, by TLS and by proxy. Plain HTTP must work on a machine without root certificates.
    built: Arc<Mutex<BTreeMap<(bool, bool), reqwest::Client>>>,
}

impl Client {
    /// A client that trusts the machine's root certificates.
    pub fn new(guard: Arc<dyn Guard>) -> Self {
        Self { guard, roots: Vec::new(), built: Arc::default() }
    }

    /// Also trusts the certificate authorities in a PEM text.
    pub fn trusting(self, pem: &str) -> Result<Self, Error> {
        let roots = Certificate::from_pem_bundle(pem.as_bytes()).ok().filter(|roots| !roots.is_empty());
        let roots = roots.ok_or_else(|| Error::Invalid("the CA is not a certificate in PEM format".into()))?;
        Ok(Self { guard: self.guard, roots: [self.roots, roots].concat(), built: Arc::default() })
    }

    pub fn guard(&self) -> &dyn Guard {
        &*self.guard
    }

    /// Fails if the URL is malformed, or if the guard forbids its host now. A host that does not resolve passes.
    pub async fn check(&self, url: &str) -> Result<(), Error> {
        match resolve(self.guard(), parse(url)?.host_str().unwrap_or_default(), 0).await {
            Ok(_) | Err(Error::Unreachable(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub async fn send(&self, request: Request) -> Result<Response, Error> {
        let url = parse(&request.url)?;
        let timed_out = format!("{} did not respond within {} s", authority(&url), request.timeout.as_secs());
        let sent = tokio::time::timeout(request.timeout, self.follow(url, &request)).await;
        sent.unwrap_or(Err(Error::Unreachable(timed_out)))
    }

    async fn follow(&self, mut url: Url, request: &Request) -> Result<Response, Error> {
        let mut headers = request.header_map()?;
        for _ in 0..=REDIRECTS_MAX {
            let builder = self.client_for(&url).await?.request(request.method.clone(), url.clone());
            let sent = builder.headers(headers.clone()).body(request.body.clone()).send().await;
            let response = sent.map_err(|error| failure(&url, error))?;
            let Some(next) = redirect_of(request, &url, &response) else {
                return read(response).await.map_err(|error| failure(&url, error));
            };
            if next.scheme() != "https" && next.scheme() != url.scheme() {
                return Err(Error::Refused(format!("{} redirects to a URL without https://", authority(&url))));
            }
            if next.origin() != url.origin() {
                let kept = headers.iter().filter(|(name, _)| name.as_str().starts_with("content-"));
                headers = kept.map(|(name, value)| (name.clone(), value.clone())).collect();
            }
            url = next;
        }
        Err(Error::Unreachable(format!("{} redirects more than {REDIRECTS_MAX} times", authority(&url))))
    }

    async fn client_for(&self, url: &Url) -> Result<reqwest::Client, Error> {
        let host = url.host_str().unwrap_or_default();
        // The library calls its resolver only for names.
        if literal(host).is_some() {
            resolve(self.guard(), host, 0).await?;
        }
        let is_loopback = host == "localhost" || literal(host).is_some_and(|address| address.is_loopback());
        let uses_proxy =
            self.guard.allows_proxy() && !is_loopback && self.guard.cluster_name(host.to_owned()).await.is_none();
        let key = (url.scheme() == "https", uses_proxy);
        let mut built = self.built.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = built.get(&key) {
            return Ok(client.clone());
        }
        let client = self.build(key.0, key.1)?;
        built.insert(key, client.clone());
        Ok(client)
    }

    fn build(&self, uses_tls: bool, uses_proxy: bool) -> Result<reqwest::Client, Error> {
        // The process has one crypto provider. A second call changes nothing.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let builder = reqwest::Client::builder()
            .user_agent(concat!("rialto/", env!("CARGO_PKG_VERSION")))
            .dns_resolver(Resolver(self.guard.clone()))
            .redirect(redirect::Policy::none())
            .pool_max_idle_per_host(0)
            .connect_timeout(2 * CONNECT_TIMEOUT);
        let builder = if uses_proxy { builder } else { builder.no_proxy() };
        let builder = if uses_tls { builder.tls_certs_merge(self.roots.clone()) } else { builder.tls_certs_only([]) };
        let unusable = |error| Error::Invalid(format!("cannot load the root certificates: {}", root_cause(&error)));
        builder.build().map_err(unusable)
    }
}

struct Resolver(Arc<dyn Guard>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let guard = self.0.clone();
        Box::pin(async move { Ok(Box::new(resolve(&*guard, name.as_str(), 0).await?.into_iter()) as Addrs) })
    }
}

/// The host of an HTTP or HTTPS URL, with its port unless that is the default. It is the part that is never secret.
pub fn host_of(url: &str) -> Result<String, Error> {
    parse(url).map(|url| authority(&url))
}

fn parse(url: &str) -> Result<Url, Error> {
    let url = Url::parse(url).map_err(|error| Error::Invalid(format!("the URL is not valid: {error}")))?;
    match url.scheme() {
        "http" | "https" => Ok(url),
        _ => Err(Error::Invalid("the URL must start with http:// or https://".into())),
    }
}

fn authority(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// The target of a redirect that the request follows.
fn redirect_of(request: &Request, url: &Url, response: &reqwest::Response) -> Option<Url> {
    let is_followed = match response.status().as_u16() {
        307 | 308 => true,
        301..=303 => request.method == Method::GET,
        _ => false,
    };
    let location = response.headers().get(LOCATION).filter(|_| is_followed && request.follows_redirects)?;
    url.join(location.to_str().ok()?).ok()
}

async fn read(mut response: reqwest::Response) -> Result<Response, reqwest::Error> {
    let headers = response.headers().iter();
    let headers = headers.filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
    let mut read = Response { status: response.status().as_u16(), headers: headers.collect(), body: Vec::new() };
    while read.body.len() < BODY_MAX
        && let Some(chunk) = response.chunk().await?
    {
        read.body.extend_from_slice(&chunk);
    }
    read.body.truncate(BODY_MAX);
    Ok(read)
}

/// Recovers the resolver's error, or describes the library's.
fn failure(url: &Url, error: reqwest::Error) -> Error {
    let error = error.without_url();
    let cause = root_cause(&error);
    let described = || Error::Unreachable(format!("cannot reach {}: {cause}", authority(url)));
    cause.downcast_ref::<Error>().cloned().unwrap_or_else(described)
}

fn root_cause<'a>(mut error: &'a (dyn std::error::Error + 'static)) -> &'a (dyn std::error::Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}
