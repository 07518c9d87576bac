//! Users' API tokens: their contents, their text form, and the authority of a caller.
//!
//! The text is [`TOKEN_PREFIX`] followed by the unpadded URL-safe base64 of a CBOR [`Grant`] and the issuing peer's
//! Ed25519 signature. Signatures are created and verified outside this crate.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::access::{Role, Scope};
use super::app::STEWARD;
use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, PeerId, TokenId};

/// The start of every signed token. The digit is the version of the format.
pub const TOKEN_PREFIX: &str = "rialto-token1.";
/// The start of the creator of a token from single sign-on, which continues with the provider's name. No user's name
/// has it.
pub const SIGN_ON_CREATOR: &str = "sso ";
/// Keeps a token's signature from being valid for any other data that a peer signs.
const SIGNING_CONTEXT: &str = "rialto api token 1";
/// The maximum length of a token's text, in bytes.
const TEXT_BYTES_MAX: usize = 8 << 10;
/// The maximum length of a user name, in bytes.
const USER_BYTES_MAX: usize = 64;
/// The authors that Rialto itself records in history and events.
const SYSTEM_AUTHORS: [&str; 6] = [STEWARD, "token", "anonymous", "autoscaler", "rialto", "system"];

/// Describes a token to create. It is the body of `POST /v1/tokens`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct TokenBody {
    pub user: String,
    /// Required unless `cluster_admin` is set.
    #[serde(default)]
    pub role: Option<Role>,
    /// The default is the namespace of the request.
    #[serde(default)]
    pub namespaces: Vec<String>,
    #[serde(default)]
    pub cluster_admin: bool,
    /// The default is 30 days.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
}

impl TokenBody {
    /// Describes a token with a role in some namespaces.
    pub fn new(user: impl Into<String>, role: Role, namespaces: Vec<String>) -> Self {
        Self { user: user.into(), role: Some(role), namespaces, cluster_admin: false, ttl_seconds: None }
    }

    /// Describes the token of a cluster administrator.
    pub fn cluster_admin(user: impl Into<String>) -> Self {
        Self { cluster_admin: true, ..Self::new(user, Role::Admin, Vec::new()) }
    }
}

/// The signed contents of a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Grant {
    pub id: TokenId,
    pub cluster: ClusterId,
    /// The peer that signed the token.
    pub issuer: PeerId,
    pub user: String,
    pub role: Role,
    /// The namespaces in which the role applies, each with its incarnation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub namespaces: BTreeMap<String, u32>,
    /// Whether the user administers the whole cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cluster_admin: bool,
    /// The end of the validity, in ms since the Unix epoch.
    pub expires: u64,
    /// The tokens through which this one was created, oldest first, each with its issuer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<(TokenId, PeerId)>,
}

impl Grant {
    /// Returns the token's text. `sign` signs a hash with the issuer's key.
    pub fn to_text(&self, sign: impl FnOnce(&[u8; 32]) -> [u8; 64]) -> String {
        let mut bytes = encode(self);
        bytes.extend(sign(&blake3::derive_key(SIGNING_CONTEXT, &bytes)));
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    /// Parses a token, or returns `None` if it is malformed or if `verify` rejects its issuer's signature of a hash.
    /// The caller must still check the token with a `TokenChecker`.
    pub fn from_text(text: &str, verify: impl FnOnce(&PeerId, &[u8; 32], &[u8; 64]) -> bool) -> Option<Self> {
        let encoded = text.strip_prefix(TOKEN_PREFIX).filter(|_| text.len() <= TEXT_BYTES_MAX)?;
        let bytes = URL_SAFE_NO_PAD.decode(encoded).ok()?;
        let (contents, signature) = bytes.split_last_chunk()?;
        let grant: Self = decode(contents).ok()?;
        verify(&grant.issuer, &blake3::derive_key(SIGNING_CONTEXT, contents), signature).then_some(grant)
    }

    /// This token's ancestors and then the token itself, each with its issuer.
    #[doc(hidden)]
    pub fn lineage(&self) -> impl Iterator<Item = (TokenId, PeerId)> {
        self.ancestors.iter().copied().chain([(self.id, self.issuer)])
    }
}

/// The source of an authenticated caller's permissions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Authority {
    /// An administrator of the cluster without a signed token, such as a user of the Unix socket.
    Operator { user: String },
    /// The holder of a signed token.
    Token(Arc<Grant>),
    /// A task with a workload identity.
    Task(Scope),
}

impl Authority {
    /// The name that history and events record.
    pub fn user(&self) -> &str {
        match self {
            Authority::Operator { user } => user,
            Authority::Token(grant) => &grant.user,
            Authority::Task(scope) => &scope.user,
        }
    }

    /// The caller's role in each of its namespaces.
    pub fn role(&self) -> Role {
        match self {
            Authority::Operator { .. } => Role::Admin,
            Authority::Token(grant) => grant.role,
            Authority::Task(scope) => scope.role,
        }
    }

    /// Whether the caller administers the whole cluster.
    pub fn is_cluster_admin(&self) -> bool {
        matches!(self, Authority::Operator { .. }) || self.grant().is_some_and(|grant| grant.cluster_admin)
    }

    /// The caller's token, if it has one.
    pub fn grant(&self) -> Option<&Grant> {
        match self {
            Authority::Token(grant) => Some(grant),
            _ => None,
        }
    }
}

/// Checks the user name of a new token. Authors such as `peer ID`, `uid N` and tasks contain other characters.
#[doc(hidden)]
pub fn user_fault(user: &str) -> Option<String> {
    let is_plain = user.starts_with(|c: char| c.is_ascii_alphanumeric())
        && user.len() <= USER_BYTES_MAX
        && user.chars().all(|c| c.is_ascii_alphanumeric() || "._-@+".contains(c));
    if !is_plain {
        return Some(format!(
            "invalid user name: use 1 to {USER_BYTES_MAX} ASCII letters, digits or the characters ._-@+, and start \
             with a letter or a digit"
        ));
    }
    let is_reserved = SYSTEM_AUTHORS.iter().any(|author| author.eq_ignore_ascii_case(user));
    is_reserved.then(|| format!("the user name {user} is reserved for Rialto's own changes; choose another name"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stands in for Ed25519: the signature is the hash followed by the key.
    fn signature(issuer: &PeerId, hash: &[u8; 32]) -> [u8; 64] {
        [*hash, issuer.0].concat().try_into().unwrap()
    }

    fn parse(text: &str) -> Option<Grant> {
        Grant::from_text(text, |issuer, hash, given| signature(issuer, hash) == *given)
    }

    fn token() -> (Grant, String) {
        let grant = Grant {
            id: TokenId([1; 16]),
            cluster: ClusterId([2; 16]),
            issuer: PeerId([3; 32]),
            user: "ada".into(),
            role: Role::Deployer,
            namespaces: [("team".into(), 4)].into(),
            cluster_admin: false,
            expires: 5,
            ancestors: vec![(TokenId([6; 16]), PeerId([7; 32]))],
        };
        let text = grant.to_text(|hash| signature(&grant.issuer, hash));
        (grant, text)
    }

    #[test]
    fn the_format_is_pinned() {
        let (grant, text) = token();
        let pinned = "\
            rialto-token1.qGJpZFABAQEBAQEBAQEBAQEBAQEBZ2NsdXN0ZXJQAgICAgICAgICAgICAgICAmZpc3N1ZXJYIAMDAwMDAwMDAw\
            MDAwMDAwMDAwMDAwMDAwMDAwMDAwMDZHVzZXJjYWRhZHJvbGVoZGVwbG95ZXJqbmFtZXNwYWNlc6FkdGVhbQRnZXhwaXJlcwVpYW\
            5jZXN0b3JzgYJQBgYGBgYGBgYGBgYGBgYGBlggBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwdg7uVXNUmeKqvudYXkiD\
            4HNA-TBrV7-0PRzifNmIZtxwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMD";
        assert_eq!(text, pinned);
        assert_eq!(parse(&text), Some(grant));
    }

    #[test]
    fn no_truncated_or_altered_token_parses() {
        let (_, text) = token();
        for at in 0..text.len() {
            assert_eq!(parse(&text[..at]), None, "truncated at {at}");
            let other = if &text[at..=at] == "A" { "B" } else { "A" };
            assert_eq!(parse(&format!("{}{other}{}", &text[..at], &text[at + 1..])), None, "altered at {at}");
        }
    }

    #[test]
    fn user_names_cannot_imitate_other_authors() {
        for user in ["ada", "ada@example.org", "ci-7", &"a".repeat(USER_BYTES_MAX)] {
            assert_eq!(user_fault(user), None, "{user}");
        }
        for user in ["", "steward", "Token", "peer 01", "uid 0", "task:a.b.1", "-x", "st\u{435}ward", "a\u{1b}[2J"] {
            assert!(user_fault(user).is_some(), "{user:?}");
        }
    }
}
