//! Downloads a provider's endpoints and keys, and caches them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use openidconnect::core::CoreJsonWebKeySet;
use openidconnect::url::{Host, Url};
use openidconnect::{AuthUrl, TokenUrl};
use rialto_node_outbound::Request;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::{Error, Issuer};

/// The time for one request. The CLI waits 30 s for a whole sign-in.
pub const TIMEOUT: Duration = Duration::from_secs(6);
/// The pause after a download, whatever the requests of strangers ask for.
const PAUSE: Duration = Duration::from_secs(5);
/// The age at which the keys are downloaded again, and so how long a withdrawn key stays valid.
const AGE_MAX: Duration = Duration::from_secs(600);
/// How long the keys stay in use while the provider cannot be reached.
const STALE_MAX: Duration = Duration::from_secs(3_600);

/// The discovery document. The library's type requires an authorization endpoint, which GitHub Actions lacks.
#[derive(Deserialize)]
pub struct Metadata {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    pub userinfo_endpoint: Option<String>,
    pub scopes_supported: Option<Vec<String>>,
    pub token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Metadata {
    /// The endpoints of the authorization code flow.
    pub fn code_endpoints(&self) -> Result<(AuthUrl, TokenUrl), Error> {
        let (Some(authorization), Some(token)) = (&self.authorization_endpoint, &self.token_endpoint) else {
            return Err(Error::Unavailable(format!("{} offers no sign-in for people", self.issuer)));
        };
        Ok((AuthUrl::from_url(self.endpoint(authorization)?), TokenUrl::from_url(self.endpoint(token)?)))
    }

    /// Parses an endpoint. Only an issuer without TLS may have endpoints without it.
    pub fn endpoint(&self, text: &str) -> Result<Url, Error> {
        let url = secure(text).filter(|url| url.scheme() == "https" || !self.issuer.starts_with("https:"));
        url.ok_or_else(|| Error::Unavailable(format!("{} names an endpoint without https://", self.issuer)))
    }
}

/// What a provider has published.
pub struct Known {
    pub metadata: Metadata,
    pub keys: CoreJsonWebKeySet,
}

#[derive(Default)]
pub struct Cache {
    known: Option<Arc<Known>>,
    /// The failure of the last download.
    failure: Option<Error>,
    pub pause_until: Option<Instant>,
    pub fresh_until: Option<Instant>,
    pub usable_until: Option<Instant>,
}

impl Issuer {
    /// Returns the endpoints and keys. With `lacks_key`, it looks for a new key even if the copy is fresh.
    pub(crate) async fn known(&self, lacks_key: bool) -> Result<Arc<Known>, Error> {
        let is_before = |end: Option<Instant>| end.is_some_and(|end| Instant::now() < end);
        let mut cache = self.cache.lock().await;
        if (lacks_key || !is_before(cache.fresh_until)) && !is_before(cache.pause_until) {
            let downloaded = self.download().await;
            let now = Instant::now();
            cache.pause_until = Some(now + PAUSE);
            match downloaded {
                Ok(known) => {
                    (cache.known, cache.failure) = (Some(Arc::new(known)), None);
                    (cache.fresh_until, cache.usable_until) = (Some(now + AGE_MAX), Some(now + STALE_MAX));
                }
                Err(error) => {
                    tracing::warn!(issuer = self.spec.issuer, %error, "cannot download an identity provider's keys");
                    cache.failure = Some(error);
                }
            }
        }
        match (&cache.known, &cache.failure) {
            (Some(known), None) => Ok(known.clone()),
            (Some(known), Some(_)) if !lacks_key && is_before(cache.usable_until) => Ok(known.clone()),
            (_, Some(failure)) => Err(failure.clone()),
            (None, None) => Err(Error::Unavailable("the provider's keys are not known".into())),
        }
    }

    async fn download(&self) -> Result<Known, Error> {
        let issuer = &self.spec.issuer;
        let url = format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        let metadata: Metadata = self.json("discovery document", Request::get(url)).await?;
        if metadata.issuer != *issuer {
            let message = format!("the provider calls itself {}, which differs from {issuer}", metadata.issuer);
            return Err(Error::Unavailable(message));
        }
        let url = metadata.endpoint(&metadata.jwks_uri)?;
        Ok(Known { keys: self.json("keys", Request::get(url)).await?, metadata })
    }

    pub(crate) async fn json<T: DeserializeOwned>(&self, what: &str, request: Request) -> Result<T, Error> {
        let response = self.http.send(request.header("accept", "application/json").timeout(TIMEOUT)).await?;
        let unusable =
            |why: String| Error::Unavailable(format!("cannot read the {what} of {}: {why}", self.spec.issuer));
        if !response.is_success() {
            return Err(unusable(format!("the status is {}", response.status)));
        }
        serde_json::from_slice(&response.body).map_err(|error| unusable(error.to_string()))
    }
}

/// Parses a URL that has TLS, or whose traffic does not leave the machine.
fn secure(text: &str) -> Option<Url> {
    let url = Url::parse(text).ok()?;
    let is_loopback = match url.host()? {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.is_loopback(),
    };
    (url.scheme() == "https" || url.scheme() == "http" && is_loopback).then_some(url)
}

pub fn check_issuer(issuer: &str) -> Result<(), Error> {
    let is_bare = |url: &Url| {
        url.query().is_none() && url.fragment().is_none() && url.username().is_empty() && url.password().is_none()
    };
    let invalid = || Error::Invalid("the issuer must be an https:// URL without credentials or a query".into());
    secure(issuer).filter(is_bare).map(drop).ok_or_else(invalid)
}
