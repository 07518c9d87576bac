//! Answers authentication challenges: HTTP Basic (RFC 9110) and Docker's token protocol.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http_auth::ChallengeParser;
use reqwest::header::{HeaderValue, WWW_AUTHENTICATE};
use reqwest::{Response, Url};
use serde::Deserialize;

use super::error::{Kind, RegistryError};
use super::reply::{Reply, SMALL_BYTES_MAX};
use super::{Limits, Redirects, Registry, address, with_proxy};
use crate::registry_config::Credentials;

/// The most scopes of a challenge to request.
const SCOPES_MAX: usize = 8;

impl Registry {
    /// Builds the `Authorization` header for a 401 response. Returns `None` if there is no challenge, or if it
    /// needs credentials and there are none.
    pub(super) async fn authenticate(
        &self,
        response: &Response,
        credentials: Option<&Credentials>,
        limits: Limits,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        if !response.headers().contains_key(WWW_AUTHENTICATE) {
            return Ok(None);
        }

        let given = response.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        for challenge in given.flat_map(|text| ChallengeParser::new(text).flatten()) {
            let parameter = |name: &str| {
                let found = challenge.params.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
                found.map(|(_, value)| value.to_unescaped())
            };
            if challenge.scheme.eq_ignore_ascii_case("bearer") {
                if let Some(Credentials::Token(token)) = credentials {
                    return self.header("Bearer", token).map(Some);
                }
                let realm = token_server(response.url(), parameter("realm"))?;
                let own = Some(&self.endpoint.repository).filter(|repository| !repository.is_empty());
                let scopes = parameter("scope").or_else(|| own.map(|own| format!("repository:{own}:pull")));
                let (service, scopes) = (parameter("service").unwrap_or_default(), scopes.unwrap_or_default());
                let token = self.token(realm, &service, &scopes, credentials, limits).await?;
                return self.header("Bearer", &token).map(Some);
            }
            if challenge.scheme.eq_ignore_ascii_case("basic") {
                let Some(Credentials::Password { user, password }) = credentials else { return Ok(None) };
                return self.header("Basic", &BASE64_STANDARD.encode(format!("{user}:{password}"))).map(Some);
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
        limits: Limits,
    ) -> Result<String, RegistryError> {
        let service = (!service.is_empty()).then_some(("service", service));
        let mut query = Vec::from_iter(service);
        query.extend(scopes.split_whitespace().take(SCOPES_MAX).map(|scope| ("scope", scope)));
        let mut url = realm.clone();
        if !matches!(credentials, Some(Credentials::Identity(_))) {
            url.query_pairs_mut().extend_pairs(&query);
        }
        let mut redirects = Redirects::default();
        let reply = loop {
            let http = self.client(&url)?;
            let server = with_proxy(format!("the token server {}", address(&url)), &url);
            let request = match credentials.filter(|_| url.origin() == realm.origin()) {
                Some(Credentials::Identity(token)) => {
                    let mut form = vec![("grant_type", "refresh_token"), ("client_id", "rialto")];
                    form.extend(service);
                    form.push(("refresh_token", token));
                    form.extend((!scopes.is_empty()).then_some(("scope", scopes)));
                    http.post(url).form(&form)
                }
                Some(Credentials::Password { user, password }) => http.get(url).basic_auth(user, Some(password)),
                Some(Credentials::Token(_)) | None => http.get(url),
            };
            let reply = Reply::to(request, server, limits).await?;
            match redirects.follow(&reply)? {
                Some(next) => url = next,
                None => break reply,
            }
        };

        let server = reply.server().to_owned();
        let mut reply = self.success(reply).await.map_err(|error| match error.kind {
            // This says nothing about the image.
            Kind::Missing => Kind::Refused.because(format!("{server} returned 404 Not Found")),
            _ => error,
        })?;

        #[derive(Default, Deserialize)]
        struct Granted {
            token: Option<String>,
            access_token: Option<String>,
        }
        let granted: Granted = serde_json::from_slice(&reply.bytes(SMALL_BYTES_MAX).await?).unwrap_or_default();
        let token = [granted.token, granted.access_token].into_iter().flatten().find(|token| !token.is_empty());
        token.ok_or_else(|| Kind::Refused.because(format!("{server} returned no token")))
    }

    fn header(&self, scheme: &str, value: &str) -> Result<HeaderValue, RegistryError> {
        self.secrets().insert(value.to_owned());

        let invalid = |_| Kind::Refused.because("the registry token is not a valid HTTP header value");
        let mut header = HeaderValue::from_str(&format!("{scheme} {value}")).map_err(invalid)?;
        header.set_sensitive(true);
        Ok(header)
    }

    /// Keeps credentials out of the quoted responses, in each form in which they are sent.
    pub(super) fn conceal(&self, credentials: &Credentials) {
        match credentials {
            Credentials::Password { user, password } => {
                self.secrets().extend([password.clone(), BASE64_STANDARD.encode(format!("{user}:{password}"))]);
            }
            Credentials::Identity(token) | Credentials::Token(token) => {
                self.secrets().insert(token.clone());
            }
        }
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
