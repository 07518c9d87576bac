//! The requests and responses of single sign-on. Those with a credential have no `Debug`.

use std::collections::BTreeMap;
use std::fmt;

use rialto_protocol::api::IssuedToken;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::setting::CLUSTER;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Provider, Rule, SsoAccess, SsoProviderSpec};

/// The body of `POST /v1/sso/providers`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoProviderBody {
    pub name: String,
    pub spec: SsoProviderSpec,
    /// The secret of a confidential client. No response contains it.
    #[serde(default)]
    pub client_secret: Option<String>,
    /// Replaces the settings of a provider with this name and issuer, and keeps its rules.
    #[serde(default)]
    pub replace: bool,
}

/// The response of `GET /v1/sso/providers`.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoProviders {
    pub providers: Vec<SsoProviderRow>,
}

impl SsoProviders {
    pub fn of(view: &View<'_>) -> Self {
        let providers = view.settings_in::<Provider>(CLUSTER).into_iter().map(|setting| {
            let Provider { spec, has_secret } = setting.value;
            let rules = Rule::of_provider(view, &setting.name, &spec);
            SsoProviderRow { name: setting.name, spec, has_secret, rules }
        });
        Self { providers: providers.collect() }
    }
}

/// An identity provider with its rules.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoProviderRow {
    pub name: String,
    pub spec: SsoProviderSpec,
    /// Whether the cluster stores a client secret for it.
    pub has_secret: bool,
    pub rules: Vec<SsoRuleRow>,
}

/// A rule. Its access omits the namespaces that were removed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoRuleRow {
    pub id: String,
    pub claims: BTreeMap<String, String>,
    pub access: SsoAccess,
    /// How the rule admits more identities than it seems to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl SsoRuleRow {
    /// The claims as text.
    pub fn conditions(&self) -> String {
        self.claims.iter().map(|(name, pattern)| format!("{name}={pattern}")).collect::<Vec<_>>().join(" and ")
    }
}

impl fmt::Display for SsoRuleRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an identity with {} is {}", self.conditions(), self.access)
    }
}

/// The response to the removal of a provider or a rule.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SsoRemoval {
    /// The number of tokens that the removal has revoked.
    pub revoked: u64,
}

/// The response of `GET /v1/sso`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInOptions {
    /// The providers at which people sign in.
    pub providers: Vec<String>,
    /// Those of them at which the CLI's redirect URI has the host `localhost`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redirect_localhost: Vec<String>,
}

/// The response of `GET /v1/sso/begin`. The client keeps it until the provider redirects the browser.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInStart {
    /// The provider's page, for the user's browser.
    pub url: String,
    /// The client must ignore a redirect whose parameter `state` differs from this.
    pub state: String,
    /// The PKCE verifier. It is secret.
    pub verifier: String,
}

/// The body of `POST /v1/sso/finish`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInCode {
    pub provider: String,
    /// The one with which the sign-in began.
    pub redirect_uri: String,
    /// From `GET /v1/sso/begin`.
    pub verifier: String,
    /// The parameter `code` of the redirect.
    pub code: String,
    /// The parameter `iss` of the redirect, if it has one.
    #[serde(default)]
    pub iss: Option<String>,
    /// The default is the highest role that the rules give.
    #[serde(default)]
    pub role: Option<Role>,
}

/// The body of `POST /v1/sso/exchange`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignInExchange {
    /// The JWT of a CI job. Its issuer and audience select the provider.
    pub identity_token: String,
    /// The default is the highest role that the rules give.
    #[serde(default)]
    pub role: Option<Role>,
}

/// The result of a sign-in.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct SignedIn {
    pub issued: IssuedToken,
    /// The lower roles that the user has in more namespaces. A token has one role, so each needs another sign-in.
    pub alternatives: Vec<SsoAccess>,
}

impl SignedIn {
    pub fn new(issued: IssuedToken, alternatives: Vec<SsoAccess>) -> Self {
        Self { issued, alternatives }
    }
}
