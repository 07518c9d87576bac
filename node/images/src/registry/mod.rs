//! An HTTP client for one repository of one registry. It implements the pull part of the OCI distribution
//! specification. No other module uses reqwest.
//!
//! The client follows redirects itself. A token goes only to the origin that asked for it, and credentials answer only
//! the registry's own challenge.
//!
//! A passing error repeats the request from its start, with its token and redirects. The caller repeats the request for
//! a blob, because it knows where to resume.
//!
//! `oci-client` implements the same protocol, but it reads manifests, tokens and errors into memory without a limit.
//! Users can name any registry, so a registry must not be able to exhaust a peer's memory.

mod auth;
mod connections;
mod error;
mod quote;
mod reply;
mod retries;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_RANGE, HeaderMap, HeaderValue, LOCATION, RANGE};
use reqwest::{Client, Method, Response, StatusCode, Url};
use tokio::time::Instant;

use super::blob::Digest;
use super::credential_helper::Helper;
use super::fetch::Bytes;
use super::registry_config::{Credentials, Endpoint};
use super::{DOCUMENT_BYTES_MAX, Images};
pub use connections::Connections;
use connections::{Trust, proxy_for};
use error::retry_after_ms;
pub use error::{Kind, RegistryError};
use reply::Reply;
use retries::retrying;
pub use retries::{Limits, Retries};

const REDIRECTS_MAX: usize = 10;
/// The time limit for checking a login.
const LOGIN_WITHIN: Duration = Duration::from_secs(24);
/// Many registries answer alike for a private repository and for one that does not exist.
const NO_CREDENTIALS: &str = "the repository does not exist, or it requires credentials and this machine has none for \
                              it; check the name, or run `rialto registry login`";
const MANIFESTS: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
                         application/vnd.docker.distribution.manifest.v2+json, \
                         application/vnd.docker.distribution.manifest.list.v2+json";

/// One repository of one registry.
pub struct Registry {
    images: Images,
    pub(super) endpoint: Endpoint,
    /// The identities to try, in order. There is at least one.
    identities: Vec<Identity>,
    /// The index of the identity that the registry last accepted.
    accepted: AtomicUsize,
    /// The `Authorization` header for each identity and origin.
    granted: Mutex<BTreeMap<(usize, String), HeaderValue>>,
    /// The passwords and tokens that have been sent. A server may repeat them in an error.
    secrets: Mutex<BTreeSet<String>>,
}

/// A source of credentials.
enum Identity {
    Helper(Helper),
    Stored(Credentials),
    Anonymous,
}

impl Registry {
    pub fn new(images: &Images, endpoint: Endpoint) -> Self {
        let stored = [&endpoint.credentials, &endpoint.login].into_iter().flatten().cloned().map(Identity::Stored);
        let mut identities: Vec<_> = endpoint.helper.iter().cloned().map(Identity::Helper).chain(stored).collect();
        if identities.is_empty() {
            identities.push(Identity::Anonymous);
        }
        Self {
            images: images.clone(),
            endpoint,
            identities,
            accepted: AtomicUsize::new(0),
            granted: Mutex::default(),
            secrets: Mutex::default(),
        }
    }

    /// Returns the registry's name for messages.
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Returns the digest of the endpoint's tag, or confirms the endpoint's digest.
    ///
    /// It sends a HEAD request, which Docker Hub does not count as a pull. If that gives no digest, it fetches the
    /// manifest and returns that too.
    pub async fn resolve(&self, limits: Limits) -> Result<(Digest, Option<Vec<u8>>), RegistryError> {
        retrying(limits, |limits| self.resolve_once(limits)).await
    }

    async fn resolve_once(&self, limits: Limits) -> Result<(Digest, Option<Vec<u8>>), RegistryError> {
        let version = &self.endpoint.version;
        let reply = self.request(Method::HEAD, self.url(&format!("manifests/{version}"))?, accept(), limits).await?;
        if !rejects_head(reply.response.status()) {
            let reply = self.success(reply).await?;
            let header = reply.response.headers().get("docker-content-digest");
            if let Some(digest) = Digest::parse(version).or_else(|| Digest::parse(header?.to_str().ok()?)) {
                return Ok((digest, None));
            }
        }

        let bytes = self.manifest_once(version, limits).await?;
        Ok((Digest::of(&bytes), Some(bytes)))
    }

    /// Fetches the exact bytes of a manifest or index by its tag or digest.
    pub async fn manifest(&self, version: &str, limits: Limits) -> Result<Vec<u8>, RegistryError> {
        retrying(limits, |limits| self.manifest_once(version, limits)).await
    }

    async fn manifest_once(&self, version: &str, limits: Limits) -> Result<Vec<u8>, RegistryError> {
        let reply = self.request(Method::GET, self.url(&format!("manifests/{version}"))?, accept(), limits).await?;
        let mut reply = self.success(reply).await?;
        let bytes = reply.bytes(DOCUMENT_BYTES_MAX).await?;

        let found = Digest::of(&bytes);
        if Digest::parse(version).is_some_and(|expected| expected != found) {
            let reason = format!("manifest {version} is corrupt: its content has the digest {found}");
            return Err(Kind::Refused.because(reason));
        }
        if serde_json::from_slice::<serde::de::IgnoredAny>(&bytes).is_err() {
            return Err(Kind::Refused.because(format!("{} returned a manifest that is not JSON", reply.server())));
        }
        Ok(bytes)
    }

    /// Opens a blob at offset `from` or earlier. Returns the actual offset and the stream. The caller verifies the
    /// digest.
    pub async fn blob(&self, digest: &Digest, from: u64, limits: Limits) -> Result<(u64, Bytes), RegistryError> {
        let mut headers = HeaderMap::new();
        if from > 0 {
            let range = HeaderValue::from_str(&format!("bytes={from}-"));
            headers.insert(RANGE, range.map_err(|error| Kind::Local.because(error.to_string()))?);
        }
        let url = self.url(&format!("blobs/{digest}"))?;
        let mut reply = self.request(Method::GET, url.clone(), headers, limits).await?;
        if from > 0 && reply.response.status() == StatusCode::RANGE_NOT_SATISFIABLE {
            reply = self.request(Method::GET, url, HeaderMap::new(), limits).await?;
        }
        let reply = self.success(reply).await?;
        if reply.response.status() != StatusCode::PARTIAL_CONTENT {
            return Ok((0, reply.stream()));
        }

        let begins = reply.response.headers().get(CONTENT_RANGE).and_then(|range| first_of(range.to_str().ok()?));
        if begins != Some(from) {
            let reason = format!("{} returned a different byte range than requested", reply.server());
            return Err(Kind::Refused.because(reason));
        }
        Ok((from, reply.stream()))
    }

    /// Checks that the registry accepts the credentials.
    pub async fn enter(&self) -> Result<(), RegistryError> {
        let limits = Limits::new(false, Some(Instant::now() + LOGIN_WITHIN));
        let Err(error) = retrying(limits, |limits| self.enter_once(limits)).await else { return Ok(()) };

        // A login does not pass through the gate, which makes the other requests wait for a rate limit.
        let pause = Duration::from_millis(error.retry_after_ms.unwrap_or(1_000));
        if error.kind != Kind::Limited || pause > LOGIN_WITHIN || !limits.allows(pause) {
            return Err(error);
        }
        tokio::time::sleep(pause).await;
        retrying(limits, |limits| self.enter_once(limits)).await
    }

    async fn enter_once(&self, limits: Limits) -> Result<(), RegistryError> {
        let reply = self.request(Method::GET, self.below_base("v2/")?, HeaderMap::new(), limits).await?;
        self.success(reply).await.map(drop)
    }

    /// Returns the URL of a manifest or blob of the repository.
    fn url(&self, path: &str) -> Result<Url, RegistryError> {
        let mut url = self.below_base(&format!("v2/{}/{path}", self.endpoint.repository))?;
        if let Some(upstream) = &self.endpoint.upstream {
            url.query_pairs_mut().append_pair("ns", upstream);
        }
        Ok(url)
    }

    fn below_base(&self, path: &str) -> Result<Url, RegistryError> {
        let invalid = |error| Kind::Local.because(format!("the registry's address is invalid: {error}"));
        Url::parse(&format!("{}/{path}", self.endpoint.base)).map_err(invalid)
    }

    /// Sends a request with each identity in turn, until the registry does not deny it.
    async fn request(
        &self,
        method: Method,
        url: Url,
        headers: HeaderMap,
        limits: Limits,
    ) -> Result<Reply, RegistryError> {
        let mut identity = self.accepted.load(Ordering::Relaxed);
        let mut helper_error = None;
        loop {
            // The box keeps the futures of all callers small and shallow.
            let attempt = self.request_as(identity, method.clone(), url.clone(), &headers, limits, &mut helper_error);
            let result = attempt.boxed().await;
            match result {
                Err(error) if error.kind == Kind::Denied && identity + 1 < self.identities.len() => identity += 1,
                Err(error) => {
                    return Err(match helper_error {
                        Some(cause) if error.kind == Kind::Denied => Kind::Local.because(format!("{error}; {cause}")),
                        _ => error,
                    });
                }
                Ok(reply) => {
                    self.accepted.store(identity, Ordering::Relaxed);
                    return Ok(reply);
                }
            }
        }
    }

    /// Sends a request, follows its redirects and answers one challenge per origin. A denial is returned as an error.
    async fn request_as(
        &self,
        identity: usize,
        mut method: Method,
        mut url: Url,
        headers: &HeaderMap,
        limits: Limits,
        helper_error: &mut Option<String>,
    ) -> Result<Reply, RegistryError> {
        let (mut redirects, mut challengers) = (Redirects::default(), BTreeSet::new());
        let mut is_anonymous = matches!(self.identities[identity], Identity::Anonymous);
        loop {
            let key = (identity, url.origin().ascii_serialization());
            let mut request = self.client(&url)?.request(method.clone(), url.clone()).headers(headers.clone());
            if let Some(granted) = self.granted().get(&key) {
                request = request.header(AUTHORIZATION, granted.clone());
            }
            let reply = Reply::to(request, self.server(&url), limits).await?;
            if let Some(next) = redirects.follow(&reply)? {
                url = next;
                continue;
            }

            let status = reply.response.status();
            let is_own = self.is_own(&url);
            if status == StatusCode::UNAUTHORIZED && challengers.insert(key.1.clone()) {
                let mut credentials = None;
                if is_own {
                    credentials = self.credentials(identity, limits, helper_error).await;
                    is_anonymous = credentials.is_none();
                    if is_anonymous && identity + 1 < self.identities.len() {
                        return Err(Kind::Denied.because("the credential helper has no credentials"));
                    }
                }
                match self.authenticate(&reply.response, credentials.as_ref(), limits).await {
                    Ok(Some(granted)) => {
                        self.granted().insert(key, granted);
                        continue;
                    }
                    Ok(None) => {}
                    Err(error) if is_own => return Err(self.with_identity(error, identity, is_anonymous)),
                    Err(error) => return Err(error),
                }
            }

            // The response to HEAD has no body, so only GET reveals the reason for an error.
            if method == Method::HEAD && lacks_reason(&reply.response) {
                method = Method::GET;
                continue;
            }
            if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                return Ok(reply);
            }

            // Credentials are no cure for what another host refuses, or for an anonymous request that is forbidden.
            let denied = self.success(reply).await;
            if !is_own || (is_anonymous && status == StatusCode::FORBIDDEN) {
                return denied;
            }
            return denied.map_err(|error| self.with_identity(error, identity, is_anonymous));
        }
    }

    /// Adds to a denial which credentials the request had.
    fn with_identity(&self, error: RegistryError, identity: usize, is_anonymous: bool) -> RegistryError {
        if error.kind != Kind::Denied {
            return error;
        }

        let note = match &self.identities[identity] {
            Identity::Helper(helper) if !is_anonymous => {
                format!("the credentials are from {}", helper.program.display())
            }
            Identity::Stored(stored) if self.endpoint.login.as_ref() == Some(stored) => {
                "the credentials are from `rialto registry login`".to_owned()
            }
            // Without a repository, the request checks a login that the user has just typed.
            Identity::Stored(_) if self.endpoint.repository.is_empty() => return error,
            Identity::Stored(_) => "the credentials are from the machine's credentials file".to_owned(),
            Identity::Helper(_) | Identity::Anonymous => NO_CREDENTIALS.to_owned(),
        };
        Kind::Denied.because(format!("{error}; {note}"))
    }

    async fn credentials(
        &self,
        identity: usize,
        limits: Limits,
        helper_error: &mut Option<String>,
    ) -> Option<Credentials> {
        let credentials = match &self.identities[identity] {
            Identity::Helper(helper) => {
                // A slow helper must leave time for the request, which may work without it.
                let share = limits.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()) / 2);
                helper.get_in(share).await.unwrap_or_else(|cause| {
                    tracing::warn!(registry = self.host(), "{cause}");
                    *helper_error = Some(cause);
                    None
                })?
            }
            Identity::Stored(credentials) => credentials.clone(),
            Identity::Anonymous => return None,
        };

        self.conceal(&credentials);
        Some(credentials)
    }

    /// Converts an unsuccessful response to an error.
    async fn success(&self, reply: Reply) -> Result<Reply, RegistryError> {
        let secrets = self.secrets().clone();
        reply.success(secrets).await
    }

    /// Names the server of a URL. Callers put the registry's own host before each message.
    fn server(&self, url: &Url) -> String {
        if self.is_own(url) {
            return with_proxy("the registry".to_owned(), url);
        }
        with_proxy(format!("the registry's redirect target {}", address(url)), url)
    }

    fn secrets(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.secrets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn granted(&self) -> MutexGuard<'_, BTreeMap<(usize, String), HeaderValue>> {
        self.granted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns whether a URL has the registry's origin, or is its upgrade from HTTP to HTTPS on the default ports.
    fn is_own(&self, url: &Url) -> bool {
        let Ok(own) = Url::parse(&self.endpoint.base) else { return false };
        let is_upgrade = url.scheme() == "https" && url.host() == own.host() && url.port().or(own.port()).is_none();
        url.origin() == own.origin() || is_upgrade
    }

    /// Returns the client for a URL. Another host has its own TLS settings, or else also trusts the registry's CA.
    fn client(&self, url: &Url) -> Result<Client, RegistryError> {
        let other = self.images.0.registries.host.get(&address(url)).filter(|_| !self.is_own(url));
        let other = other.and_then(|other| configured_trust(other.skip_verify, &other.ca));
        let is_same_host = Url::parse(&self.endpoint.base).is_ok_and(|own| own.host() == url.host());
        let own = configured_trust(self.endpoint.skip_verify, &self.endpoint.ca).filter(|_| is_same_host);
        let trust = match url.scheme() {
            "https" => other.or(own).or(self.endpoint.ca.clone().map(Trust::FileAndMachine)).unwrap_or(Trust::Machine),
            _ => Trust::Nothing,
        };
        self.images.0.connections.trusting(trust, url).map_err(|cause| Kind::Local.because(cause))
    }
}

/// Returns `HOST[:PORT]`. The other parts of a URL may hold a secret.
fn address(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

/// Adds the proxy to a server's name, because an error may come from either.
fn with_proxy(server: String, url: &Url) -> String {
    match proxy_for(url) {
        Some(proxy) => format!("{server} (through the proxy {proxy})"),
        None => server,
    }
}

/// Returns whether a status means that the registry does not support HEAD.
fn rejects_head(status: StatusCode) -> bool {
    matches!(status.as_u16(), 400 | 405 | 406 | 501)
}

/// Returns whether a response to HEAD is an error that is worth a second request for its explanation.
fn lacks_reason(response: &Response) -> bool {
    let status = response.status();
    let is_error = status.is_client_error() || status.is_server_error();
    let must_wait = retry_after_ms(response.headers()).is_some();
    is_error && status != StatusCode::NOT_FOUND && !rejects_head(status) && !must_wait
}

fn configured_trust(skip_verify: bool, ca: &Option<std::path::PathBuf>) -> Option<Trust> {
    if skip_verify { Some(Trust::Unverified) } else { ca.clone().map(Trust::File) }
}

/// Counts the redirects of one request.
#[derive(Default)]
struct Redirects(usize);

impl Redirects {
    /// Returns the target of a redirect, or `None` if the response is not one.
    fn follow(&mut self, reply: &Reply) -> Result<Option<Url>, RegistryError> {
        let response = &reply.response;
        if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
            return Ok(None);
        }
        self.0 += 1;
        let from = response.url();
        let to = response.headers().get(LOCATION).and_then(|to| from.join(to.to_str().ok()?).ok());
        let reason = match to.filter(|to| matches!(to.scheme(), "http" | "https")) {
            None => "redirects to an invalid location",
            Some(_) if self.0 > REDIRECTS_MAX => "redirects too many times",
            Some(to) if from.scheme() == "https" && to.scheme() != "https" => "redirects from HTTPS to plain HTTP",
            to => return Ok(to),
        };
        Err(Kind::Refused.because(format!("{} {reason}", reply.server())))
    }
}

fn accept() -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFESTS))])
}

/// Returns the first offset of a range such as `bytes 10-99/100`.
fn first_of(range: &str) -> Option<u64> {
    range.strip_prefix("bytes ")?.split_once('-')?.0.trim().parse().ok()
}
