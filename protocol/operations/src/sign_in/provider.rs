//! The settings of an identity provider.

use rialto_protocol::model::setting::Topic;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The issuer of Google's accounts.
pub const GOOGLE: &str = "https://accounts.google.com";
/// The default lifetimes of tokens, in seconds: a working day for people, and an hour for a CI job.
const TTL_OF_PEOPLE: u64 = 8 * 3_600;
const TTL_OF_CI: u64 = 3_600;
const TTL_SECONDS_MAX: u64 = 86_400;
/// The maximum length of an issuer, a client ID, a scope, a claim's name and its pattern, in bytes.
pub(super) const TEXT_BYTES_MAX: usize = 512;
const SCOPES_MAX: usize = 16;

/// How the cluster reaches an OpenID Connect provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoProviderSpec {
    /// The URL in the claim `iss` of its tokens.
    pub issuer: String,
    /// The value in the claim `aud` of its tokens. For people, that is the cluster's client ID.
    pub audience: String,
    /// Whether CI jobs exchange its tokens. Otherwise people sign in at it.
    #[serde(default)]
    pub ci: bool,
    /// The scopes besides `openid`. The default is `profile`, `email`, and `groups` if the provider offers that.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// A private authority for its certificate, in PEM format.
    #[serde(default)]
    pub root: Option<String>,
    /// The lifetime of the resulting tokens. The default is 8 hours for people and 1 hour for CI jobs.
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
    /// Whether the claim `email` counts without the provider's verification. Users must be unable to change it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub trust_email: bool,
    /// Whether the CLI's redirect URI has the host `localhost` instead of `127.0.0.1`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redirect_localhost: bool,
}

impl SsoProviderSpec {
    /// The lifetime of the resulting tokens, in seconds.
    pub fn ttl(&self) -> u64 {
        self.ttl_seconds.unwrap_or(if self.ci { TTL_OF_CI } else { TTL_OF_PEOPLE })
    }

    /// Validates the settings, except the form of the URL and the root. Returns the invalid field and a message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let is_word = |text: &String| is_text(text) && !text.contains(' ');
        let word = |what: &str| format!("{what} must have 1 to {TEXT_BYTES_MAX} bytes and no spaces");
        if !is_word(&self.issuer) {
            Some(("issuer", word("the issuer")))
        } else if !is_word(&self.audience) {
            Some(("audience", word(if self.ci { "the audience" } else { "the client ID" })))
        } else if !self.scopes.iter().all(is_word) {
            Some(("scopes", word("a scope")))
        } else if self.scopes.len() > SCOPES_MAX {
            Some(("scopes", format!("a provider can have at most {SCOPES_MAX} scopes")))
        } else if self.ci && !self.scopes.is_empty() {
            Some(("scopes", "a provider for CI jobs has no scopes".into()))
        } else if self.ci && self.redirect_localhost {
            Some(("redirect_localhost", "a provider for CI jobs has no redirect URI".into()))
        } else if !(1..=TTL_SECONDS_MAX).contains(&self.ttl()) {
            Some(("ttl_seconds", "the TTL must be between one second and 24 hours".into()))
        } else {
            None
        }
    }
}

pub(super) fn is_text(text: &str) -> bool {
    (1..=TEXT_BYTES_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

/// The setting of a provider. Its client secret is a secret of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Provider {
    pub spec: SsoProviderSpec,
    pub has_secret: bool,
}

impl Provider {
    pub fn new(spec: SsoProviderSpec, has_secret: bool) -> Self {
        Self { spec, has_secret }
    }
}

impl Topic for Provider {
    const NAME: &'static str = "identity provider";
    const MAX: usize = 16;
}
