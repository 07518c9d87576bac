//! The authorization code flow with PKCE.
//!
//! The user's client keeps the verifier, and the nonce is a hash of it. Only that client can therefore redeem the code,
//! even at a provider that ignores PKCE.

use std::pin::Pin;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{CoreAuthenticationFlow, CoreClient, CoreJsonWebKeySet};
use openidconnect::{
    AsyncHttpClient, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointNotSet, EndpointSet,
    HttpRequest, HttpResponse, IssuerUrl, Nonce, OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier, RedirectUrl,
    RequestTokenError, Scope, TokenResponse, http,
};
use rialto_node_outbound::{Client, Request};
use rialto_operations::sign_in::{Claims, SignInCode, SignInStart};
use sha2::{Digest, Sha256};

use crate::discovery::{Metadata, TIMEOUT};
use crate::verify::without_unverified_email;
use crate::{Error, Issuer};

/// The library's client, with an authorization endpoint and a token endpoint.
type CodeClient = CoreClient<EndpointSet, EndpointNotSet, EndpointNotSet, EndpointNotSet, EndpointSet>;

fn nonce_of(verifier: &str) -> Nonce {
    Nonce::new(URL_SAFE_NO_PAD.encode(Sha256::digest(format!("rialto sign-in nonce {verifier}"))))
}

fn offers(list: Option<&[String]>, item: &str) -> bool {
    list.is_some_and(|list| list.iter().any(|one| one == item))
}

impl Issuer {
    /// Begins a sign-in that ends with a redirect to `redirect_uri`, which the provider checks.
    pub async fn begin(&self, redirect_uri: &str) -> Result<SignInStart, Error> {
        let known = self.known(false).await?;
        let mut scopes = self.spec.scopes.clone();
        if scopes.is_empty() {
            let groups = offers(known.metadata.scopes_supported.as_deref(), "groups").then_some("groups");
            scopes.extend(["profile", "email"].into_iter().chain(groups).map(String::from));
        }
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let nonce = nonce_of(verifier.secret());
        let (url, state, _) = self
            .client(&known.metadata, redirect_uri)?
            .authorize_url(CoreAuthenticationFlow::AuthorizationCode, CsrfToken::new_random, move || nonce)
            .add_scopes(scopes.into_iter().filter(|scope| scope != "openid").map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        let mut start = SignInStart::default();
        (start.url, start.state, start.verifier) = (url.into(), state.into_secret(), verifier.into_secret());
        Ok(start)
    }

    /// Redeems a code and returns the user's claims. `now` is the cluster's time, in ms since the Unix epoch.
    pub async fn finish(&self, code: &SignInCode, secret: Option<String>, now: u64) -> Result<Claims, Error> {
        // The code of another provider must not reach this one (RFC 9207).
        if code.iss.as_ref().is_some_and(|issuer| *issuer != self.spec.issuer) {
            return Err(Error::Refused("the code is from another provider".into()));
        }
        let known = self.known(false).await?;
        let mut client = self.client(&known.metadata, &code.redirect_uri)?;
        if let Some(secret) = secret {
            let methods = known.metadata.token_endpoint_auth_methods_supported.as_deref();
            let is_posted = offers(methods, "client_secret_post") && !offers(methods, "client_secret_basic");
            let method = if is_posted { AuthType::RequestBody } else { AuthType::BasicAuth };
            client = client.set_client_secret(ClientSecret::new(secret)).set_auth_type(method);
        }
        let endpoint = TokenEndpoint(self.http.clone());
        let request = client.exchange_code(AuthorizationCode::new(code.code.clone()));
        let request = request.set_pkce_verifier(PkceCodeVerifier::new(code.verifier.clone()));
        let tokens = request.request_async(&endpoint).await.map_err(|error| match error {
            RequestTokenError::ServerResponse(why) => Error::Refused(format!("the provider refused the code: {why}")),
            RequestTokenError::Request(error) => error,
            // The parser's error could quote a token.
            _ => Error::Unavailable("cannot parse the response of the provider's token endpoint".into()),
        })?;
        let token = tokens.id_token().map(ToString::to_string);
        let token = token.ok_or_else(|| Error::Unavailable("the provider returned no identity token".into()))?;
        let mut claims = self.verify_with(&token, Some(&nonce_of(&code.verifier)), now).await?;
        // Many providers list the groups only there. Missing claims can only reduce the user's access.
        match self.user_info(&known.metadata, tokens.access_token().secret()).await {
            Ok(mut more) if more.get("sub") == claims.get("sub") => {
                more.append(&mut claims);
                return Ok(more);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "a sign-in uses only the claims of its identity token"),
        }
        Ok(claims)
    }

    async fn user_info(&self, metadata: &Metadata, access_token: &str) -> Result<Claims, Error> {
        let Some(url) = &metadata.userinfo_endpoint else { return Ok(Claims::new()) };
        let request = Request::get(metadata.endpoint(url)?).header("authorization", format!("Bearer {access_token}"));
        self.json("user information", request.without_redirects()).await.map(without_unverified_email)
    }

    fn client(&self, metadata: &Metadata, redirect_uri: &str) -> Result<CodeClient, Error> {
        let (authorization, token) = metadata.code_endpoints()?;
        let issuer = IssuerUrl::new(self.spec.issuer.clone()).map_err(|error| Error::Invalid(error.to_string()))?;
        let redirect = RedirectUrl::new(redirect_uri.into());
        let redirect = redirect.map_err(|error| Error::Invalid(format!("the redirect URI is not valid: {error}")))?;
        // The module `verify` has the keys.
        let client = CoreClient::new(ClientId::new(self.spec.audience.clone()), issuer, CoreJsonWebKeySet::new(vec![]));
        Ok(client.set_auth_uri(authorization).set_token_uri(token).set_redirect_uri(redirect))
    }
}

/// Sends the library's POST requests. It follows no redirect, which would disclose the code and the secret.
struct TokenEndpoint(Client);

impl<'c> AsyncHttpClient<'c> for TokenEndpoint {
    type Error = Error;
    type Future = Pin<Box<dyn Future<Output = Result<HttpResponse, Error>> + Send + 'c>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        let (head, body) = request.into_parts();
        let mut request = Request::post(head.uri.to_string(), body).timeout(TIMEOUT).without_redirects();
        for (name, value) in &head.headers {
            request = request.header(name.as_str(), value.to_str().unwrap_or_default());
        }
        Box::pin(async move {
            let response = self.0.send(request).await?;
            let kind = response.header("content-type").unwrap_or("application/json");
            let head = http::Response::builder().status(response.status).header("content-type", kind);
            head.body(response.body).map_err(|error| Error::Unavailable(error.to_string()))
        })
    }
}
