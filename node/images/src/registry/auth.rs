//! Answers authentication challenges: HTTP Basic (RFC 9110) and Docker's token protocol.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_auth::ChallengeParser;
use reqwest::header::{HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Response, Url};
use serde::Deserialize;

use super::error::{Kind, RegistryError, transport};
use super::{Redirects, Registry, SMALL_BYTES_MAX, bounded, success};
use crate::registry_config::Credentials;

/// The most scopes of a challenge to request.
const SCOPES_MAX: usize = 8;

impl Registry {
    /// Builds the `Authorization` header for a 401 response. Returns `None` if the challenge needs credentials and
    /// there are none.
    pub(super) async fn authenticate(
        &self,
        response: &Response,
        credentials: Option<&Credentials>,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let given = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        for challenge in given.flat_map(|text| ChallengeParser::new(text).flatten()) {
            let parameter = |name: &str| {
                let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.to_unescaped())
            };
            if challenge.scheme.eq_ignore_ascii_case("bearer") {
                if let Some(Credentials::Token(token)) = credentials {
                    return header("Bearer", token).map(Some);
                }
                let realm = token_server(response.url(), parameter("realm"))?;
                let own = Some(&self.endpoint.repository).filter(|repository| !repository.is_empty());
                let scopes = parameter("scope").or_else(|| own.map(|own| format!("repository:{own}:pull")));
                let (service, scopes) = (parameter("service").unwrap_or_default(), scopes.unwrap_or_default());
                return header("Bearer", &self.token(realm, &service, &scopes, credentials).await?).map(Some);
            }
            if challenge.scheme.eq_ignore_ascii_case("basic") {
                let Some(Credentials::Password { user, password }) = credentials else { return Ok(None) };
                return header("Basic", &BASE64_STANDARD.encode(format!("{user}:{password}"))).map(Some);
            }
        }
        Err(Kind::Denied.because("the registry requires an unsupported authentication scheme"))
    }

    /// Requests a token. Only the origin of `realm` receives the credentials, even if it redirects.
    async fn token(
        &self,
        realm: Url,
        service: &str,
        scopes: &str,
        credentials: Option<&Credentials>,
    ) -> Result<String, RegistryError> {
        let mut query = vec![("service", service)];
        query.extend(scopes.split_whitespace().take(SCOPES_MAX).map(|scope| ("scope", scope)));
        let mut url = realm.clone();
        if !matches!(credentials, Some(Credentials::Identity(_))) {
            url.query_pairs_mut().extend_pairs(&query);
        }
        let mut redirects = Redirects::default();
        let response = loop {
            let http = self.client(&url)?;
            let request = match credentials.filter(|_| url.origin() == realm.origin()) {
                Some(Credentials::Identity(token)) => {
                    let mut form = vec![("grant_type", "refresh_token"), ("client_id", "rialto"), ("service", service)];
                    form.push(("refresh_token", token));
                    form.extend((!scopes.is_empty()).then_some(("scope", scopes)));
                    http.post(url).form(&form)
                }
                Some(Credentials::Password { user, password }) => http.get(url).basic_auth(user, Some(password)),
                Some(Credentials::Token(_)) | None => http.get(url),
            };
            let response = request.send().await.map_err(|error| transport(&error))?;
            match redirects.follow(&response)? {
                Some(next) => url = next,
                None => break response,
            }
        };
        let response = success(response, "the registry's token server").await.map_err(|error| match error.kind {
            // This says nothing about the image.
            Kind::Missing => Kind::Refused.because("the registry's token server returned 404 Not Found"),
            _ => error,
        })?;
        #[derive(Deserialize)]
        struct Granted {
            token: Option<String>,
            access_token: Option<String>,
        }
        let granted: Option<Granted> = serde_json::from_slice(&bounded(response, SMALL_BYTES_MAX).await?).ok();
        let token = granted.and_then(|granted| granted.token.or(granted.access_token));
        token.ok_or_else(|| Kind::Refused.because("the registry's token server returned no token"))
    }
}

/// Validates the token server that `challenger` names.
fn token_server(challenger: &Url, realm: Option<String>) -> Result<Url, RegistryError> {
    let refused = |reason: &str| Kind::Refused.because(reason);
    let realm = realm.ok_or_else(|| refused("the registry's authentication challenge names no token server"))?;
    let url = Url::parse(&realm).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    let url = url.ok_or_else(|| refused("the registry's token server has an invalid URL"))?;
    if challenger.scheme() == "https" && url.scheme() != "https" {
        return Err(refused("the registry's token server uses plain HTTP, which would expose the credentials"));
    }
    Ok(url)
}

fn header(scheme: &str, value: &str) -> Result<HeaderValue, RegistryError> {
    let invalid = |_| Kind::Refused.because("the registry token is not a valid HTTP header value");
    let mut header = HeaderValue::from_str(&format!("{scheme} {value}")).map_err(invalid)?;
    header.set_sensitive(true);
    Ok(header)
}
