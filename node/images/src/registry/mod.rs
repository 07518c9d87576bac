//! An HTTP client for one repository of one registry. It implements the pull part of the OCI distribution
//! specification. No other module uses reqwest.
//!
//! The client follows redirects itself. A token goes only to the origin that asked for it, and credentials answer only
//! the registry's own challenge.
//!
//! `oci-client` implements the same protocol, but it reads manifests, tokens and errors into memory without a limit.
//! Users can name any registry, so a registry must not be able to exhaust a peer's memory.

mod auth;
mod connections;
mod error;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use futures::StreamExt;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_RANGE, HeaderMap, HeaderValue, LOCATION, RANGE};
use reqwest::{Client, Method, Response, StatusCode, Url};

use super::blob::Digest;
use super::credential_helper::Helper;
use super::fetch::Bytes;
use super::registry_config::{Credentials, Endpoint};
use super::{DOCUMENT_BYTES_MAX, Images};
pub use connections::Connections;
use connections::Trust;
pub use error::{Kind, RegistryError};
use error::{detail, retry_after_ms, root_cause, transport};

const REDIRECTS_MAX: usize = 10;
/// The size limit of a token response or an error response.
const SMALL_BYTES_MAX: u64 = 256 << 10;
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
        Self { images: images.clone(), endpoint, identities, accepted: AtomicUsize::new(0), granted: Mutex::default() }
    }

    /// Returns the registry's name for messages.
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Returns the digest of the endpoint's tag, or confirms the endpoint's digest.
    ///
    /// It sends a HEAD request, which Docker Hub does not count as a pull. If that gives no digest, it fetches the
    /// manifest and returns that too.
    pub async fn resolve(&self) -> Result<(Digest, Option<Vec<u8>>), RegistryError> {
        let version = &self.endpoint.version;
        let response = self.request(Method::HEAD, self.url(&format!("manifests/{version}"))?, accept()).await?;
        let rejects_head = matches!(response.status().as_u16(), 400 | 405 | 406 | 501);
        if !rejects_head {
            let response = success(response, "the registry").await?;
            let header = response.headers().get("docker-content-digest");
            if let Some(digest) = Digest::parse(version).or_else(|| Digest::parse(header?.to_str().ok()?)) {
                return Ok((digest, None));
            }
        }
        let bytes = self.manifest(version).await?;
        Ok((Digest::of(&bytes), Some(bytes)))
    }

    /// Fetches the exact bytes of a manifest or index by its tag or digest.
    pub async fn manifest(&self, version: &str) -> Result<Vec<u8>, RegistryError> {
        let response = self.request(Method::GET, self.url(&format!("manifests/{version}"))?, accept()).await?;
        let bytes = bounded(success(response, "the registry").await?, DOCUMENT_BYTES_MAX).await?;
        let found = Digest::of(&bytes);
        if Digest::parse(version).is_some_and(|expected| expected != found) {
            let reason = format!("manifest {version} is corrupt: its content has the digest {found}");
            return Err(Kind::Refused.because(reason));
        }
        if serde_json::from_slice::<serde::de::IgnoredAny>(&bytes).is_err() {
            return Err(Kind::Refused.because("the registry returned a manifest that is not JSON"));
        }
        Ok(bytes)
    }

    /// Opens a blob at offset `from` or earlier. Returns the actual offset and the stream. The caller verifies the
    /// digest.
    pub async fn blob(&self, digest: &Digest, from: u64) -> Result<(u64, Bytes), RegistryError> {
        let mut headers = HeaderMap::new();
        if from > 0 {
            let range = HeaderValue::from_str(&format!("bytes={from}-"));
            headers.insert(RANGE, range.map_err(|error| Kind::Local.because(error.to_string()))?);
        }
        let response = self.request(Method::GET, self.url(&format!("blobs/{digest}"))?, headers).await?;
        let response = success(response, "the registry").await?;
        let from = match response.status() {
            StatusCode::PARTIAL_CONTENT => {
                let begins = response.headers().get(CONTENT_RANGE).and_then(|range| first_of(range.to_str().ok()?));
                let wrong = || Kind::Refused.because("the registry returned a different byte range than requested");
                begins.filter(|begins| *begins == from).ok_or_else(wrong)?
            }
            _ => 0,
        };
        let data =
            response.bytes_stream().map(|chunk| chunk.map_err(|error| std::io::Error::other(root_cause(&error))));
        Ok((from, data.boxed()))
    }

    /// Checks that the registry accepts the credentials.
    pub async fn enter(&self) -> Result<(), RegistryError> {
        let response = self.request(Method::GET, self.below_base("v2/")?, HeaderMap::new()).await?;
        success(response, "the registry").await.map(drop)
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
    async fn request(&self, method: Method, url: Url, headers: HeaderMap) -> Result<Response, RegistryError> {
        let mut identity = self.accepted.load(Ordering::Relaxed);
        let mut helper_error = None;
        loop {
            match self.request_as(identity, &method, url.clone(), &headers, &mut helper_error).await {
                Err(error) if error.kind == Kind::Denied && identity + 1 < self.identities.len() => identity += 1,
                Err(error) => {
                    return Err(match helper_error {
                        Some(cause) if error.kind == Kind::Denied => Kind::Local.because(format!("{error}; {cause}")),
                        _ => error,
                    });
                }
                Ok(response) => {
                    self.accepted.store(identity, Ordering::Relaxed);
                    return Ok(response);
                }
            }
        }
    }

    /// Sends a request, follows its redirects and answers one challenge per origin. A denial is returned as an error.
    async fn request_as(
        &self,
        identity: usize,
        method: &Method,
        mut url: Url,
        headers: &HeaderMap,
        helper_error: &mut Option<String>,
    ) -> Result<Response, RegistryError> {
        let (mut redirects, mut challengers) = (Redirects::default(), BTreeSet::new());
        let mut is_anonymous = matches!(self.identities[identity], Identity::Anonymous);
        loop {
            let key = (identity, url.origin().ascii_serialization());
            let mut request = self.client(&url)?.request(method.clone(), url.clone()).headers(headers.clone());
            if let Some(granted) = self.granted().get(&key) {
                request = request.header(AUTHORIZATION, granted.clone());
            }
            let response = request.send().await.map_err(|error| transport(&error))?;
            if let Some(next) = redirects.follow(&response)? {
                url = next;
                continue;
            }
            let (status, is_own) = (response.status(), self.is_own(&url));
            if !matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                return Ok(response);
            }
            if status == StatusCode::UNAUTHORIZED && challengers.insert(key.1.clone()) {
                let mut credentials = None;
                if is_own {
                    credentials = self.credentials(identity, helper_error).await;
                    is_anonymous = credentials.is_none();
                    if is_anonymous && identity + 1 < self.identities.len() {
                        return Err(no_credentials());
                    }
                }
                match self.authenticate(&response, credentials.as_ref()).await {
                    Ok(Some(granted)) => {
                        self.granted().insert(key, granted);
                        continue;
                    }
                    Err(error) if error.kind != Kind::Denied || credentials.is_some() => return Err(error),
                    Ok(None) | Err(_) => {}
                }
            }
            return match is_own {
                true if is_anonymous && status == StatusCode::UNAUTHORIZED => Err(no_credentials()),
                true => success(response, "the registry").await,
                false => success(response, &format!("the registry redirects to {}, which", key.1)).await,
            };
        }
    }

    async fn credentials(&self, identity: usize, helper_error: &mut Option<String>) -> Option<Credentials> {
        match &self.identities[identity] {
            Identity::Helper(helper) => helper.get().await.unwrap_or_else(|cause| {
                tracing::warn!(registry = self.host(), "{cause}");
                *helper_error = Some(cause);
                None
            }),
            Identity::Stored(credentials) => Some(credentials.clone()),
            Identity::Anonymous => None,
        }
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
        let host = url.host_str().unwrap_or_default();
        let name = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        let other = self.images.0.registries.host.get(&name).filter(|_| !self.is_own(url));
        let other = other.and_then(|other| configured_trust(other.skip_verify, &other.ca));
        let is_same_host = Url::parse(&self.endpoint.base).is_ok_and(|own| own.host() == url.host());
        let own = configured_trust(self.endpoint.skip_verify, &self.endpoint.ca).filter(|_| is_same_host);
        let trust = match url.scheme() {
            "https" => other.or(own).or(self.endpoint.ca.clone().map(Trust::FileAndMachine)).unwrap_or(Trust::Machine),
            _ => Trust::Nothing,
        };
        self.images.0.connections.trusting(trust).map_err(|cause| Kind::Local.because(cause))
    }
}

fn configured_trust(skip_verify: bool, ca: &Option<std::path::PathBuf>) -> Option<Trust> {
    if skip_verify { Some(Trust::Unverified) } else { ca.clone().map(Trust::File) }
}

/// Counts the redirects of one request.
#[derive(Default)]
struct Redirects(usize);

impl Redirects {
    /// Returns the target of a redirect, or `None` if the response is not one.
    fn follow(&mut self, response: &Response) -> Result<Option<Url>, RegistryError> {
        if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
            return Ok(None);
        }
        self.0 += 1;
        let from = response.url();
        let to = response.headers().get(LOCATION).and_then(|to| from.join(to.to_str().ok()?).ok());
        let reason = match to.filter(|to| matches!(to.scheme(), "http" | "https")) {
            None => "the registry redirects to an invalid location",
            Some(_) if self.0 > REDIRECTS_MAX => "the registry redirects too many times",
            Some(to) if from.scheme() == "https" && to.scheme() != "https" => {
                "the registry redirects from HTTPS to plain HTTP"
            }
            to => return Ok(to),
        };
        Err(Kind::Refused.because(reason))
    }
}

/// Converts an unsuccessful response to an error whose message starts with `server`.
async fn success(response: Response, server: &str) -> Result<Response, RegistryError> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    if status == StatusCode::NOT_FOUND {
        return Err(Kind::Missing.because("not found in the registry"));
    }
    let retry_after_ms = retry_after_ms(response.headers());
    let detail = detail(&bounded(response, SMALL_BYTES_MAX).await.unwrap_or_default());
    let kind = match status {
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            return Err(Kind::Denied.because(format!("{server} denied access{detail}")));
        }
        StatusCode::TOO_MANY_REQUESTS => Kind::Limited,
        _ if status.is_server_error() && retry_after_ms.is_some() => Kind::Limited,
        _ if status.is_server_error() => Kind::Busy,
        _ => Kind::Refused,
    };
    Err(RegistryError { kind, reason: format!("{server} returned {status}{detail}"), retry_after_ms })
}

async fn bounded(response: Response, bytes_max: u64) -> Result<Vec<u8>, RegistryError> {
    let mut bytes = Vec::new();
    let mut stream = response.bytes_stream();
    while let Some(chunk) = stream.next().await {
        bytes.extend_from_slice(&chunk.map_err(|error| transport(&error))?);
        if bytes.len() as u64 > bytes_max {
            return Err(Kind::Refused.because(format!("the registry's response is larger than {bytes_max} bytes")));
        }
    }
    Ok(bytes)
}

fn accept() -> HeaderMap {
    HeaderMap::from_iter([(ACCEPT, HeaderValue::from_static(MANIFESTS))])
}

fn no_credentials() -> RegistryError {
    Kind::Denied.because("the registry requires credentials, and this machine has none for it")
}

/// Returns the first offset of a range such as `bytes 10-99/100`.
fn first_of(range: &str) -> Option<u64> {
    range.strip_prefix("bytes ")?.split_once('-')?.0.trim().parse().ok()
}
