//! Splits a JWT and checks its signature.
//!
//! The library's token type refuses a token in which any standard claim has an unusual type, and providers send such
//! tokens. So the claims stay plain JSON, and the library only checks the signature.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use openidconnect::JsonWebKey;
use openidconnect::core::{CoreJsonWebKey, CoreJsonWebKeySet, CoreJwsSigningAlgorithm as Algorithm};
use rialto_operations::sign_in::Claims;
use serde::Deserialize;
use serde_json::Value;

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

#[derive(Deserialize)]
struct Header {
    alg: Value,
    kid: Option<String>,
    typ: Option<String>,
    cty: Option<Value>,
    crit: Option<Value>,
}

/// A token that nothing has verified yet.
pub struct Jwt<'a> {
    header: Header,
    pub claims: Claims,
    /// The text that the signature covers.
    signed: &'a str,
    signature: Vec<u8>,
}

impl<'a> Jwt<'a> {
    pub fn parse(text: &'a str) -> Option<Self> {
        let decode = |part: &str| URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok();
        let (signed, signature) = text.rsplit_once('.')?;
        let (header, claims) = signed.split_once('.')?;
        Some(Self {
            header: serde_json::from_slice(&decode(header)?).ok()?,
            claims: serde_json::from_slice(&decode(claims)?).ok()?,
            signed,
            signature: decode(signature)?,
        })
    }

    /// Checks the header, and returns its algorithm. An error completes the sentence "the identity token …".
    pub fn algorithm(&self) -> Result<Algorithm, &'static str> {
        let Header { alg, typ, cty, crit, .. } = &self.header;
        // An access token and a logout token have their own types, and must not sign anyone in.
        let kind = typ.as_deref().unwrap_or("jwt").to_ascii_lowercase();
        if !matches!(kind.strip_prefix("application/").unwrap_or(&kind), "jwt" | "jose") {
            return Err("is another kind of token: its header typ is not JWT");
        }
        if cty.is_some() || crit.is_some() {
            return Err("has the header cty or crit, which is not supported");
        }
        if alg.as_str() == Some("none") {
            return Err("is not signed");
        }
        let algorithm = Algorithm::deserialize(alg).ok().filter(|algorithm| ALGORITHMS.contains(algorithm));
        algorithm.ok_or("is not signed with a supported public-key algorithm; select RS256 at the provider")
    }

    /// Whether one of the keys has signed the token. The library refuses a key for another algorithm or use.
    pub fn is_signed_by(&self, keys: &CoreJsonWebKeySet, algorithm: &Algorithm) -> bool {
        let wanted = self.header.kid.as_deref();
        let is_named = |key: &&CoreJsonWebKey| wanted.is_none() || key.key_id().map(|id| id.as_str()) == wanted;
        let mut named = keys.keys().iter().filter(is_named);
        named.any(|key| key.verify_signature(algorithm, self.signed.as_bytes(), &self.signature).is_ok())
    }
}
