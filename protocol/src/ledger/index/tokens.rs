//! The records about users' tokens, and their index.
//!
//! A token is valid without its record, which serves only to list it and to revoke it by its ID. The record holds no
//! signature, so the token cannot be rebuilt from it.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::invitations::ByOwner;
use crate::base::ids::TokenId;
use crate::model::token::Grant;

/// The value of a `token` record. Its key is the token's ID in hexadecimal, and its owner is the issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenRecord {
    pub grant: Grant,
    /// The user who created the token.
    pub creator: String,
    /// Whether that user is an admin of namespaces only.
    pub delegated: bool,
    /// In ms since the Unix epoch.
    pub created: u64,
}

/// The value of a `token revocation` record. Its key is the token's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenRevocation {
    /// When the token expires, in ms since the Unix epoch. Only garbage collection uses it.
    pub expires: u64,
}

/// The index of both kinds of record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tokens {
    pub issued: ByOwner<TokenId, TokenRecord>,
    pub revoked: Arc<ByOwner<TokenId, TokenRevocation>>,
}
