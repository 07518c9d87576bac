//! Verifies identity tokens. It reads only the claims that it needs, so the types of the others do not matter.

use rialto_operations::sign_in::{Claims, GOOGLE, SsoProviderSpec};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::jwt::Jwt;
use crate::{Error, Issuer};

/// How far the provider's clock may be ahead, in seconds.
const SKEW_SECONDS: f64 = 60.0;

/// Whether a token claims a provider's issuer and audience. It verifies nothing.
pub fn is_addressed_to(token: &str, spec: &SsoProviderSpec) -> bool {
    Jwt::parse(token).is_some_and(|token| has_issuer(&token.claims, spec) && has_audience(&token.claims, spec))
}

fn has_issuer(claims: &Claims, spec: &SsoProviderSpec) -> bool {
    let Some(issuer) = claims.get("iss").and_then(Value::as_str) else { return false };
    // Google omits the scheme in some tokens.
    issuer == spec.issuer || spec.issuer == GOOGLE && GOOGLE.strip_prefix("https://") == Some(issuer)
}

fn has_audience(claims: &Claims, spec: &SsoProviderSpec) -> bool {
    match claims.get("aud") {
        Some(Value::Array(all)) => all.iter().any(|one| one.as_str() == Some(&spec.audience)),
        one => one.and_then(Value::as_str) == Some(&spec.audience),
    }
}

/// A time in seconds since the Unix epoch, from a number or from its text.
fn time(claims: &Claims, name: &str) -> Option<f64> {
    let value = claims.get(name)?;
    value.as_f64().or_else(|| value.as_str()?.parse().ok()).filter(|seconds| seconds.is_finite())
}

/// Whether the provider vouches for the claim `email`. Entra ID says so in `xms_edov`.
fn is_email_verified(claims: &Claims) -> bool {
    let mut flags = ["email_verified", "xms_edov"].into_iter().filter_map(|name| claims.get(name));
    match flags.find(|flag| !flag.is_null()) {
        Some(Value::String(text)) => text.eq_ignore_ascii_case("true") || text == "1",
        Some(flag) => flag.as_bool() == Some(true) || flag.as_u64() == Some(1),
        None => false,
    }
}

fn refused(why: impl std::fmt::Display) -> Error {
    Error::Refused(format!("the identity token {why}"))
}

impl Issuer {
    /// Verifies the token of a CI job. `now` is the cluster's time, in ms since the Unix epoch.
    pub async fn verify(&self, token: &str, now: u64) -> Result<Claims, Error> {
        self.verify_with(token, None, now).await
    }

    pub(crate) async fn verify_with(&self, text: &str, nonce: Option<&str>, now: u64) -> Result<Claims, Error> {
        let token = Jwt::parse(text).ok_or_else(|| refused("is not a JWT"))?;
        let algorithm = token.algorithm().map_err(refused)?;
        if !has_issuer(&token.claims, &self.spec) {
            return Err(refused(format!("is from another issuer: its claim iss is not {}", self.spec.issuer)));
        }
        if !has_audience(&token.claims, &self.spec) {
            return Err(refused(format!("is for another audience: its claim aud lacks {}", self.spec.audience)));
        }
        // The provider may have a new key, with a new ID or the same.
        if !token.is_signed_by(&self.known(false).await?.keys, &algorithm)
            && !token.is_signed_by(&self.known(true).await?.keys, &algorithm)
        {
            return Err(refused("is not signed by a key of the provider"));
        }
        let claims = self.usable(token.claims);
        let seconds = now as f64 / 1000.0;
        let end = time(&claims, "exp").ok_or_else(|| refused("is not a JWT with a time in the claim exp"))?;
        if end <= seconds {
            return Err(refused("has expired, according to its claim exp"));
        }
        if time(&claims, "nbf").is_some_and(|start| start > seconds + SKEW_SECONDS) {
            return Err(refused("is not valid yet, according to its claim nbf"));
        }
        if !claims.get("sub").is_some_and(Value::is_string) {
            return Err(refused("names no user in the claim sub"));
        }
        // The comparison of hashes reveals nothing through its duration.
        let given = claims.get("nonce").and_then(Value::as_str);
        if nonce.is_some_and(|nonce| given.map(Sha256::digest) != Some(Sha256::digest(nonce))) {
            return Err(refused("belongs to another sign-in, according to its claim nonce"));
        }
        Ok(claims)
    }

    /// Turns a numeric subject into text. Removes an address that nobody vouches for, because its user may have chosen
    /// any.
    pub(crate) fn usable(&self, mut claims: Claims) -> Claims {
        if let Some(subject) = claims.get_mut("sub").filter(|subject| subject.is_number()) {
            *subject = Value::String(subject.to_string());
        }
        if !self.spec.trust_email && !is_email_verified(&claims) {
            claims.remove("email");
        }
        claims
    }
}
