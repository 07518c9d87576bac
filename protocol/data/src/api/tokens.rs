//! The API types of users' tokens.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::model::access::Role;
pub use crate::model::token::TokenBody;

/// A token, without its text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct TokenRow {
    pub id: String,
    pub user: String,
    pub role: Role,
    /// Empty for a cluster administrator.
    pub namespaces: Vec<String>,
    pub cluster_admin: bool,
    /// `active`, `expired`, `revoked`, or `void` if its issuer or all its namespaces were removed.
    pub state: String,
    pub expires_at: String,
    pub created_at: String,
    pub created_by: String,
    /// The machine that signed it.
    pub issuer: String,
    /// The ID of the token that created it.
    pub parent: Option<String>,
}

/// The response of `GET /v1/tokens`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct Tokens {
    pub tokens: Vec<TokenRow>,
}

/// The response of `POST /v1/tokens`. No other response contains the token's text.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct IssuedToken {
    pub token: String,
    #[serde(flatten)]
    pub row: TokenRow,
}

impl IssuedToken {
    pub fn new(token: String, row: TokenRow) -> Self {
        Self { token, row }
    }
}

impl std::fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IssuedToken").field("row", &self.row).finish_non_exhaustive()
    }
}

/// The response of `DELETE /v1/tokens/{token}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct RevokedToken {
    pub id: String,
    pub user: String,
    /// False if the token was already revoked.
    pub changed: bool,
}

/// The response of `GET /v1/whoami`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct WhoAmI {
    pub user: String,
    pub role: Role,
    pub cluster_admin: bool,
    /// Empty for a cluster administrator, who may use every namespace.
    pub namespaces: Vec<String>,
    /// The ID of the caller's token, if it is a signed one.
    pub token_id: Option<String>,
    pub expires_at: Option<String>,
}
