//! The authorization code flow with PKCE.
//!
//! The user's client keeps the verifier, and the nonce is a hash of it. Only that client can therefore redeem the code,
//! even at a provider that ignores PKCE.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use openidconnect::core::{CoreAuthenticationFlow, CoreClient, CoreJsonWebKeySet};
use openidconnect::url::form_urlencoded;
use openidconnect::{ClientId, CsrfToken, IssuerUrl, Nonce, PkceCodeChallenge, RedirectUrl, Scope};
use rialto_node_outbound::Request;
use rialto_operations::sign_in::{Claims, SignInCode, SignInStart};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::discovery::{Metadata, TIMEOUT};
use crate::{Error, Issuer};

/// The most that an error repeats of a provider's explanation, in characters.
const EXPLANATION_CHARS_MAX: usize = 400;

fn nonce_of(verifier: &str) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(format!("rialto sign-in nonce {verifier}")))
}

fn redirect_of(uri: &str) -> Result<RedirectUrl, Error> {
    RedirectUrl::new(uri.into()).map_err(|error| Error::Invalid(format!("the redirect URI is not valid: {error}")))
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
        let nonce = Nonce::new(nonce_of(verifier.secret()));
        let issuer = IssuerUrl::new(self.spec.issuer.clone()).map_err(|error| Error::Invalid(error.to_string()))?;
        // This client only builds the URL, so it needs no keys.
        let client = CoreClient::new(ClientId::new(self.spec.audience.clone()), issuer, CoreJsonWebKeySet::new(vec![]));
        let (url, state, _) = client
            .set_auth_uri(known.metadata.code_endpoints()?.0)
            .set_redirect_uri(redirect_of(redirect_uri)?)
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
        let tokens = self.redeem(&known.metadata, code, secret).await?;
        let token = tokens["id_token"].as_str();
        let token = token.ok_or_else(|| Error::Unavailable("the provider returned no identity token".into()))?;
        let mut claims = self.verify_with(token, Some(&nonce_of(&code.verifier)), now).await?;
        // Many providers list the groups only there. Missing claims can only reduce the user's access.
        match self.user_info(&known.metadata, tokens["access_token"].as_str()).await {
            Ok(mut more) if more.get("sub") == claims.get("sub") => {
                more.append(&mut claims);
                return Ok(more);
            }
            Ok(_) => {}
            Err(error) => tracing::warn!(%error, "a sign-in uses only the claims of its identity token"),
        }
        Ok(claims)
    }

    /// Returns the response of the token endpoint. The library's request would parse all claims by their standard types.
    async fn redeem(&self, metadata: &Metadata, code: &SignInCode, secret: Option<String>) -> Result<Value, Error> {
        let (_, endpoint) = metadata.code_endpoints()?;
        let redirect = redirect_of(&code.redirect_uri)?;
        let mut form = vec![
            ("grant_type", "authorization_code"),
            ("code", code.code.as_str()),
            ("code_verifier", code.verifier.as_str()),
            ("redirect_uri", redirect.as_str()),
        ];
        let methods = metadata.token_endpoint_auth_methods_supported.as_deref();
        let is_posted = offers(methods, "client_secret_post") && !offers(methods, "client_secret_basic");
        let login = secret.as_deref().filter(|_| !is_posted).map(|secret| basic_login(&self.spec.audience, secret));
        if login.is_none() {
            form.push(("client_id", self.spec.audience.as_str()));
            form.extend(secret.as_deref().map(|secret| ("client_secret", secret)));
        }
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(form).finish();
        // A redirect would disclose the code and the secret.
        let mut request = Request::post(endpoint.as_str(), body)
            .header("content-type", "application/x-www-form-urlencoded")
            .header("accept", "application/json")
            .timeout(TIMEOUT)
            .without_redirects();
        if let Some(login) = login {
            request = request.header("authorization", login);
        }
        let response = self.http.send(request).await?;
        // The parser's error could quote a token.
        let parsed: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        if parsed["error"].is_string() {
            let parts: Vec<&str> =
                ["error", "error_description"].iter().filter_map(|key| parsed[*key].as_str()).collect();
            let why: String = parts.join(": ").chars().take(EXPLANATION_CHARS_MAX).collect();
            return Err(Error::Refused(format!("the provider refused the code: {why}")));
        }
        if !response.is_success() || !parsed.is_object() {
            let status = response.status;
            let message = format!("cannot parse the response of the provider's token endpoint, with status {status}");
            return Err(Error::Unavailable(message));
        }
        Ok(parsed)
    }

    async fn user_info(&self, metadata: &Metadata, access_token: Option<&str>) -> Result<Claims, Error> {
        let (Some(url), Some(token)) = (&metadata.userinfo_endpoint, access_token) else { return Ok(Claims::new()) };
        let request = Request::get(metadata.endpoint(url)?).header("authorization", format!("Bearer {token}"));
        self.json("user information", request.without_redirects()).await.map(|claims| self.usable(claims))
    }
}

/// The header for a client's secret. RFC 6749 encodes both parts like the values of a form.
fn basic_login(client: &str, secret: &str) -> String {
    let encode = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    format!("Basic {}", STANDARD.encode(format!("{}:{}", encode(client), encode(secret))))
}
