//! An HTTP client for one repository of one registry. It implements the pull part of the OCI distribution specification
//! and Docker's token authentication. No other module uses reqwest.
//!
//! `oci-client` implements the same protocol, but it reads manifests, tokens and errors into memory without a limit. It
//! also sends credentials to any address that a registry names, even unencrypted. Users can name any registry, so a
//! registry must not be able to exhaust a peer's memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::StreamExt;
use http_auth::ChallengeParser;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_RANGE, HeaderMap, HeaderValue, LOCATION, RANGE, WWW_AUTHENTICATE,
};
use reqwest::{Certificate, Client, Method, RequestBuilder, Response, StatusCode, Url, redirect};
use serde::Deserialize;

use super::blob::Digest;
use super::fetch::Bytes;
use super::registry_config::{Credentials, Endpoint};
use super::{DOCUMENT_BYTES_MAX, ImageError};

const CONNECT_WITHIN: Duration = Duration::from_secs(10);
/// The idle timeout while reading a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const REDIRECTS_MAX: usize = 10;
/// The size limit of a token response or an error response.
const SMALL_BYTES_MAX: u64 = 256 << 10;
/// The most characters of a registry's error message to pass on.
const MESSAGE_CHARS_MAX: usize = 300;
const MANIFESTS: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, \
                         application/vnd.docker.distribution.manifest.v2+json, \
                         application/vnd.docker.distribution.manifest.list.v2+json";

/// The reason why a registry request failed.
#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("not found in the registry")]
    Missing,
    #[error("{0}")]
    Denied(String),
    /// The registry sent an unexpected response.
    #[error("{0}")]
    Refused(String),
    /// The registry was unreachable or busy, or the connection broke. A retry may succeed.
    #[error("{0}")]
    Unreachable(String),
}

impl From<RegistryError> for ImageError {
    fn from(error: RegistryError) -> Self {
        ImageError::Missing(error.to_string())
    }
}

/// This machine's registry connections, with one pool for each set of trusted certificates.
#[derive(Default)]
pub struct Connections(Mutex<BTreeMap<Trust, Client>>);

/// The CA certificates that a client trusts.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Trust {
    Nobody,
    Machine,
    /// Only those in a file, for one registry. This client follows no redirect to another host.
    File(PathBuf),
    FileAndMachine(PathBuf),
}

impl Connections {
    /// Returns a client for the registry. If the registry has its own CA file, also returns a client for other hosts.
    fn to(&self, endpoint: &Endpoint) -> Result<(Client, Option<Client>), RegistryError> {
        let open =
            |trust| self.trusting(trust).map_err(|error| RegistryError::Refused(format!("{}: {error}", endpoint.host)));
        match &endpoint.ca {
            // It may redirect to HTTPS. A machine without CA certificates can still use plain HTTP.
            _ if endpoint.base.starts_with("http:") => {
                Ok((open(Trust::Machine).or_else(|_| open(Trust::Nobody))?, None))
            }
            Some(file) => Ok((open(Trust::File(file.clone()))?, Some(open(Trust::FileAndMachine(file.clone()))?))),
            None => Ok((open(Trust::Machine)?, None)),
        }
    }

    fn trusting(&self, trust: Trust) -> Result<Client, String> {
        let mut clients = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(client) = clients.get(&trust) {
            return Ok(client.clone());
        }
        let client = client(&trust)?;
        clients.insert(trust, client.clone());
        Ok(client)
    }
}

fn client(trust: &Trust) -> Result<Client, String> {
    // The process has one crypto provider. A second call changes nothing.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let stays = matches!(trust, Trust::File(_));
    let follow = redirect::Policy::custom(move |attempt| {
        let was_safe = attempt.previous().last().is_some_and(|url| url.scheme() == "https");
        let leaves = attempt.previous().last().is_some_and(|url| url.host_str() != attempt.url().host_str());
        if attempt.previous().len() > REDIRECTS_MAX {
            attempt.error("too many redirects")
        } else if was_safe && attempt.url().scheme() != "https" {
            attempt.error("the registry redirects from HTTPS to plain HTTP")
        } else if stays && leaves {
            attempt.stop()
        } else {
            attempt.follow()
        }
    });
    let builder = Client::builder()
        .user_agent(concat!("rialto/", env!("CARGO_PKG_VERSION")))
        .connect_timeout(CONNECT_WITHIN)
        .read_timeout(IDLE_TIMEOUT)
        .redirect(follow);
    let builder = match trust {
        Trust::Nobody => builder.tls_certs_only([]),
        Trust::Machine => builder,
        Trust::File(file) => builder.tls_certs_only(certificates(file)?),
        Trust::FileAndMachine(file) => builder.tls_certs_merge(certificates(file)?),
    };
    builder.build().map_err(|error| root_cause(&error))
}

fn certificates(file: &Path) -> Result<Vec<Certificate>, String> {
    let text = std::fs::read(file).map_err(|error| format!("{}: {error}", file.display()))?;
    Certificate::from_pem_bundle(&text).map_err(|error| format!("{}: {}", file.display(), root_cause(&error)))
}

/// One repository of one registry.
pub struct Registry {
    http: Client,
    /// The client for other hosts, if the registry has its own CA file.
    beyond: Option<Client>,
    endpoint: Endpoint,
    /// The `Authorization` header from the last authentication.
    granted: Mutex<Option<HeaderValue>>,
}

impl Registry {
    pub fn new(connections: &Connections, endpoint: Endpoint) -> Result<Self, RegistryError> {
        let (http, beyond) = connections.to(&endpoint)?;
        Ok(Self { http, beyond, endpoint, granted: Mutex::default() })
    }

    /// Returns the registry's name for messages.
    pub fn host(&self) -> &str {
        &self.endpoint.host
    }

    /// Fetches the exact bytes of a manifest or index: `digest` if given, otherwise the endpoint's tag or digest.
    pub async fn manifest(&self, digest: Option<&Digest>) -> Result<Vec<u8>, RegistryError> {
        let version = digest.map_or_else(|| self.endpoint.version.clone(), Digest::to_string);
        let mut headers = HeaderMap::new();
        headers.insert(ACCEPT, HeaderValue::from_static(MANIFESTS));
        let response = self.get(&format!("manifests/{version}"), headers).await?;
        let bytes = self.bounded(response, DOCUMENT_BYTES_MAX).await?;
        let promised = digest.cloned().or_else(|| Digest::parse(&version));
        match promised {
            Some(promised) if Digest::of(&bytes) != promised => Err(self
                .refused(format!("manifest {promised} is corrupt: its content has the digest {}", Digest::of(&bytes)))),
            _ => Ok(bytes),
        }
    }

    /// Opens a blob at offset `from` or earlier. Returns the actual offset and the stream. The caller verifies the
    /// digest.
    pub async fn blob(&self, digest: &Digest, from: u64) -> Result<(u64, Bytes), RegistryError> {
        let mut headers = HeaderMap::new();
        if from > 0 {
            let range = HeaderValue::from_str(&format!("bytes={from}-"));
            headers.insert(RANGE, range.map_err(|error| self.refused(error.to_string()))?);
        }
        let response = self.get(&format!("blobs/{digest}"), headers).await?;
        let from = match response.status() {
            StatusCode::PARTIAL_CONTENT => {
                let begins = response.headers().get(CONTENT_RANGE).and_then(|range| first_of(range.to_str().ok()?));
                match begins {
                    Some(begins) if begins == from => begins,
                    _ => return Err(self.refused("the registry returned a different byte range than requested".into())),
                }
            }
            _ => 0,
        };
        let data =
            response.bytes_stream().map(|chunk| chunk.map_err(|error| std::io::Error::other(root_cause(&error))));
        Ok((from, data.boxed()))
    }

    /// Checks that the registry accepts the credentials.
    pub async fn enter(&self) -> Result<(), RegistryError> {
        self.request_url(&format!("{}/v2/", self.endpoint.base), HeaderMap::new()).await.map(drop)
    }

    async fn get(&self, path: &str, headers: HeaderMap) -> Result<Response, RegistryError> {
        let Endpoint { base, repository, .. } = &self.endpoint;
        self.request_url(&format!("{base}/v2/{repository}/{path}"), headers).await
    }

    /// Sends a GET request, authenticates if necessary and returns the successful response.
    async fn request_url(&self, url: &str, headers: HeaderMap) -> Result<Response, RegistryError> {
        let request_url = |granted: Option<HeaderValue>| {
            let request = self.http.request(Method::GET, url).headers(headers.clone());
            match granted {
                Some(granted) => request.header(AUTHORIZATION, granted),
                None => request,
            }
        };
        let granted = self.granted.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut response = self.send(request_url(granted)).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            let granted = self.authenticate(&response).await?;
            *self.granted.lock().unwrap_or_else(PoisonError::into_inner) = Some(granted.clone());
            response = self.send(request_url(Some(granted))).await?;
        }
        self.success(self.onward(response, headers).await?).await
    }

    /// Follows a redirect to another host without sending the registry's credentials.
    async fn onward(&self, response: Response, headers: HeaderMap) -> Result<Response, RegistryError> {
        let leads = response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
        let to = leads.and_then(|to| response.url().join(to.to_str().ok()?).ok());
        match (&self.beyond, to) {
            (Some(beyond), Some(to)) => self.send(beyond.get(to).headers(headers)).await,
            _ => Ok(response),
        }
    }

    async fn send(&self, request: RequestBuilder) -> Result<Response, RegistryError> {
        request.send().await.map_err(|error| self.unreachable(&error))
    }

    /// Builds the `Authorization` header for a 401 response, using RFC 9110 challenges and Docker's token server.
    async fn authenticate(&self, response: &Response) -> Result<HeaderValue, RegistryError> {
        let credentials = self.endpoint.credentials.as_ref();
        let given = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        for challenge in given.flat_map(|text| ChallengeParser::new(text).flatten()) {
            let parameter = |name: &str| {
                let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.to_unescaped())
            };
            if challenge.scheme.eq_ignore_ascii_case("bearer") {
                if let Some(Credentials::Token(token)) = credentials {
                    return self.header("Bearer", token);
                }
                let realm = parameter("realm").ok_or_else(|| {
                    self.refused("the registry's authentication challenge names no token server".into())
                })?;
                let token = self.token(&realm, parameter("service")).await?;
                return self.header("Bearer", &token);
            }
            if challenge.scheme.eq_ignore_ascii_case("basic") {
                return match credentials {
                    Some(Credentials::Password { user, password }) => self.header("Basic", &basic(user, password)),
                    _ => Err(self.no_credentials()),
                };
            }
        }
        Err(self.refused("the registry requires an unsupported authentication scheme".into()))
    }

    /// Requests a token from the server that the registry names.
    async fn token(&self, realm: &str, service: Option<String>) -> Result<String, RegistryError> {
        let url =
            Url::parse(realm).map_err(|_| self.refused("the registry's token server has an invalid URL".into()))?;
        if self.endpoint.base.starts_with("https:") && url.scheme() != "https" {
            return Err(
                self.refused("the registry's token server uses plain HTTP, which would expose the credentials".into())
            );
        }
        let scope = format!("repository:{}:pull", self.endpoint.repository);
        let service = service.unwrap_or_default();
        let mut fields = vec![("service", service.as_str())];
        if !self.endpoint.repository.is_empty() {
            fields.push(("scope", scope.as_str()));
        }
        let is_own = Url::parse(&self.endpoint.base).is_ok_and(|own| own.host_str() == url.host_str());
        let http = self.beyond.as_ref().filter(|_| !is_own).unwrap_or(&self.http);
        let request = match &self.endpoint.credentials {
            Some(Credentials::Identity(token)) => {
                fields.extend([("grant_type", "refresh_token"), ("client_id", "rialto"), ("refresh_token", token)]);
                http.post(url).form(&fields)
            }
            Some(Credentials::Password { user, password }) => {
                http.get(url).query(&fields).basic_auth(user, Some(password))
            }
            Some(Credentials::Token(_)) | None => http.get(url).query(&fields),
        };
        let response = self.success(self.send(request).await?).await?;
        #[derive(Deserialize)]
        struct Granted {
            token: Option<String>,
            access_token: Option<String>,
        }
        let bytes = self.bounded(response, SMALL_BYTES_MAX).await?;
        let granted: Option<Granted> = serde_json::from_slice(&bytes).ok();
        let token = granted.and_then(|granted| granted.token.or(granted.access_token));
        token.ok_or_else(|| self.refused("the registry's token server returned no token".into()))
    }

    async fn success(&self, response: Response) -> Result<Response, RegistryError> {
        let status = response.status();
        match status {
            _ if status.is_success() => Ok(response),
            StatusCode::NOT_FOUND => Err(RegistryError::Missing),
            StatusCode::UNAUTHORIZED if self.endpoint.credentials.is_none() => Err(self.no_credentials()),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let detail = self.error_detail(response).await;
                Err(RegistryError::Denied(format!("the registry denied access{detail}")))
            }
            _ => {
                let detail = format!("the registry returned {status}{}", self.error_detail(response).await);
                let passes = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
                Err(if passes { RegistryError::Unreachable(detail) } else { RegistryError::Refused(detail) })
            }
        }
    }

    /// Extracts the messages from an OCI error response, prefixed with a colon. Returns an empty string if there are
    /// none.
    async fn error_detail(&self, response: Response) -> String {
        #[derive(Deserialize)]
        struct Envelope {
            errors: Vec<ErrorEntry>,
        }
        #[derive(Deserialize)]
        struct ErrorEntry {
            #[serde(default)]
            message: String,
        }
        let Ok(bytes) = self.bounded(response, SMALL_BYTES_MAX).await else { return String::new() };
        let Ok(envelope) = serde_json::from_slice::<Envelope>(&bytes) else { return String::new() };
        let all: Vec<String> = envelope.errors.into_iter().map(|detail| detail.message).collect();
        let clean =
            all.join("; ").chars().map(|c| if c.is_control() { ' ' } else { c }).take(MESSAGE_CHARS_MAX).collect();
        match clean {
            clean if String::is_empty(&clean) => clean,
            clean => format!(": {clean}"),
        }
    }

    async fn bounded(&self, response: Response, bytes_max: u64) -> Result<Vec<u8>, RegistryError> {
        let mut bytes = Vec::new();
        let mut stream = response.bytes_stream();
        while let Some(chunk) = stream.next().await {
            bytes.extend_from_slice(&chunk.map_err(|error| self.unreachable(&error))?);
            if bytes.len() as u64 > bytes_max {
                return Err(self.refused(format!("the registry's response is larger than {bytes_max} bytes")));
            }
        }
        Ok(bytes)
    }

    fn header(&self, scheme: &str, value: &str) -> Result<HeaderValue, RegistryError> {
        let header = HeaderValue::from_str(&format!("{scheme} {value}"));
        let mut header =
            header.map_err(|_| self.refused("the registry token is not a valid HTTP header value".into()))?;
        header.set_sensitive(true);
        Ok(header)
    }

    fn no_credentials(&self) -> RegistryError {
        RegistryError::Denied("the registry requires credentials, and this machine has none for it".into())
    }

    fn refused(&self, reason: String) -> RegistryError {
        RegistryError::Refused(reason)
    }

    fn unreachable(&self, error: &reqwest::Error) -> RegistryError {
        RegistryError::Unreachable(root_cause(error))
    }
}

fn basic(user: &str, password: &str) -> String {
    use base64::Engine;
    base64::prelude::BASE64_STANDARD.encode(format!("{user}:{password}"))
}

/// Returns the first offset of a range such as `bytes 10-99/100`.
fn first_of(range: &str) -> Option<u64> {
    range.strip_prefix("bytes ")?.split_once('-')?.0.trim().parse().ok()
}

/// Returns the root cause of an error. The top-level message of reqwest omits the cause and includes a URL that may
/// hold a secret.
fn root_cause(error: &reqwest::Error) -> String {
    let mut source = std::error::Error::source(error);
    let mut text = None;
    while let Some(cause) = source {
        text = Some(cause.to_string());
        source = cause.source();
    }
    text.unwrap_or_else(|| match () {
        () if error.is_timeout() => "the request timed out".into(),
        () if error.is_connect() => "cannot connect".into(),
        () => "the connection was interrupted".into(),
    })
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;

    use super::*;

    #[tokio::test]
    async fn a_redirect_to_another_host_gets_neither_the_ca_file_nor_the_credentials() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let there = format!("http://localhost:{}/there", address.port());
        let serve = Router::new()
            .route("/v2/web/manifests/1", get(move || async move { Redirect::temporary(&there) }))
            .route("/there", get(|headers: HeaderMap| async move { format!("{:?}", headers.get(AUTHORIZATION)) }));
        let server = tokio::spawn(async move { axum::serve(listener, serve).await });
        let endpoint = Endpoint {
            host: address.to_string(),
            base: format!("http://{address}"),
            ca: None,
            repository: "web".into(),
            version: "1".into(),
            credentials: None,
        };
        let no_certificates = tempfile::NamedTempFile::new().unwrap();
        for (beyond, answer) in [(None, None), (Some(Trust::Nobody), Some(b"None".to_vec()))] {
            let registry = Registry {
                http: client(&Trust::File(no_certificates.path().into())).unwrap(),
                beyond: beyond.map(|trust| client(&trust).unwrap()),
                endpoint: endpoint.clone(),
                granted: Mutex::new(Some(HeaderValue::from_static("Basic x"))),
            };
            assert_eq!(registry.manifest(None).await.ok(), answer);
        }
        server.abort();
    }
}
