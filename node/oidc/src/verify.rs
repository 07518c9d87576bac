//! Verifies identity tokens and reads their claims.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::core::{CoreIdToken, CoreIdTokenVerifier, CoreJwsSigningAlgorithm as Algorithm};
use openidconnect::{ClaimsVerificationError, ClientId, IssuerUrl, Nonce, SignatureVerificationError};
use rialto_operations::sign_in::{Claims, SsoProviderSpec};
use serde_json::Value;

use crate::discovery::Known;
use crate::{Error, Issuer};

/// The algorithms with a public key. With the others, whoever can verify a token can also forge one.
const ALGORITHMS: [Algorithm; 9] = [
    Algorithm::RsaSsaPkcs1V15Sha256,
    Algorithm::RsaSsaPkcs1V15Sha384,
    Algorithm::RsaSsaPkcs1V15Sha512,
    Algorithm::RsaSsaPssSha256,
    Algorithm::RsaSsaPssSha384,
    Algorithm::RsaSsaPssSha512,
    Algorithm::EcdsaP256Sha256,
    Algorithm::EcdsaP384Sha384,
    Algorithm::EdDsa,
];
/// How far the provider's clock may be ahead, in seconds.
const SKEW_SECONDS: f64 = 60.0;

/// Whether a token claims a provider's issuer and audience. It verifies nothing.
pub fn is_addressed_to(token: &str, spec: &SsoProviderSpec) -> bool {
    let Some(claims) = payload(token) else { return false };
    let has_audience = match claims.get("aud") {
        Some(Value::Array(all)) => all.iter().any(|one| one.as_str() == Some(&spec.audience)),
        one => one.and_then(Value::as_str) == Some(&spec.audience),
    };
    has_audience && claims.get("iss").and_then(Value::as_str) == Some(&spec.issuer)
}

fn payload(token: &str) -> Option<Claims> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

/// Removes an address that the provider has not verified, because its user may have chosen any.
pub fn without_unverified_email(mut claims: Claims) -> Claims {
    if !claims.get("email_verified").is_some_and(|flag| flag.as_bool() == Some(true) || flag.as_str() == Some("true")) {
        claims.remove("email");
    }
    claims
}

fn refused(why: impl std::fmt::Display) -> Error {
    Error::Refused(format!("the identity token {why}"))
}

impl Issuer {
    /// Verifies the token of a CI job. `now` is the cluster's time, in ms since the Unix epoch.
    pub async fn verify(&self, token: &str, now: u64) -> Result<Claims, Error> {
        self.verify_with(token, None, now).await
    }

    pub(crate) async fn verify_with(&self, text: &str, nonce: Option<&Nonce>, now: u64) -> Result<Claims, Error> {
        use ClaimsVerificationError::{Expired, InvalidAudience, InvalidIssuer, InvalidNonce, SignatureVerification};
        use SignatureVerificationError::{CryptoError, DisallowedAlg, NoMatchingKey, NoSignature};

        let (Ok(token), Some(claims)) = (text.parse::<CoreIdToken>(), payload(text)) else {
            return Err(refused("is not a JWT with the claims iss, sub, iat and exp"));
        };
        let issuer = IssuerUrl::new(self.spec.issuer.clone()).map_err(|error| Error::Invalid(error.to_string()))?;
        let check = |known: &Known| {
            let audience = ClientId::new(self.spec.audience.clone());
            let verifier = CoreIdTokenVerifier::new_public_client(audience, issuer.clone(), known.keys.clone())
                .set_allowed_algs(ALGORITHMS)
                .set_other_audience_verifier_fn(|_| true)
                .set_time_fn(move || (UNIX_EPOCH + Duration::from_millis(now)).into());
            match nonce {
                Some(nonce) => token.claims(&verifier, nonce).map(drop),
                None => token.claims(&verifier, |_: Option<&Nonce>| Ok(())).map(drop),
            }
        };
        let mut checked = check(&*self.known(false).await?);
        // The provider may have a new key, with a new ID or the same.
        if matches!(checked, Err(SignatureVerification(NoMatchingKey | CryptoError(_)))) {
            checked = check(&*self.known(true).await?);
        }
        checked.map_err(|error| match error {
            Expired(_) => refused("has expired"),
            InvalidIssuer(_) => refused("is from another issuer"),
            InvalidAudience(_) => refused("is for another audience"),
            InvalidNonce(_) => refused("belongs to another sign-in"),
            SignatureVerification(NoSignature) => refused("is not signed"),
            SignatureVerification(DisallowedAlg(_)) => refused("is not signed with a supported public-key algorithm"),
            SignatureVerification(_) => refused("is not signed by a key of the provider"),
            other => refused(format!("is not supported: {other}")),
        })?;
        let start = claims.get("nbf").and_then(Value::as_f64);
        if start.is_some_and(|start| start > now as f64 / 1000.0 + SKEW_SECONDS) {
            return Err(refused("is not valid yet"));
        }
        Ok(without_unverified_email(claims))
    }
}
