//! The records about users' tokens, and their index.
//!
//! A token is valid without its record, which serves only to list it and to revoke it by its ID. The record holds no
//! signature, so the token cannot be rebuilt from it. Only the token of a retired machine needs a record.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::invitations::ByOwner;
use crate::base::ids::TokenId;
use crate::model::token::{Grant, SIGN_ON_CREATOR};

/// How long after its expiry a token is listed and counts against the limits, in ms. Its records stay at least as long.
pub const RETENTION_MS: u64 = 3_600_000;

/// The value of a `token` record. Its key is the token's ID in hexadecimal, and its owner is the issuer.
///
/// A peer that retires a pool's machine adopts its tokens: it writes their records again as its own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRecord {
    pub grant: Grant,
    /// The user who created the token.
    pub creator: String,
    /// Whether that user is an admin of namespaces only.
    pub delegated: bool,
    /// In ms since the Unix epoch.
    pub created: u64,
}

impl TokenRecord {
    pub fn is_from_sign_on(&self) -> bool {
        self.creator.starts_with(SIGN_ON_CREATOR)
    }
}

/// The value of a `token revocation` record. Its key is the token's ID in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenRevocation {
    /// When the token expires, in ms since the Unix epoch. Only garbage collection uses it.
    pub expires: u64,
}

/// The index of both kinds of record.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    pub issued: ByOwner<TokenId, TokenRecord>,
    /// The records whose owner is not the issuer.
    pub adopted: Arc<ByOwner<TokenId, TokenRecord>>,
    pub revoked: Arc<ByOwner<TokenId, TokenRevocation>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::encode;
    use crate::base::ids::{ClusterId, PeerId};
    use crate::model::access::Role;

    #[test]
    fn the_formats_are_pinned() {
        let hex = |bytes: Vec<u8>| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let grant = Grant {
            id: TokenId([1; 16]),
            cluster: ClusterId([2; 16]),
            issuer: PeerId([3; 32]),
            user: "ada".into(),
            role: Role::Admin,
            namespaces: [].into(),
            cluster_admin: true,
            expires: 5,
            ancestors: Vec::new(),
        };
        let pinned = "\
            a4656772616e74a7626964500101010101010101010101010101010167636c75737465725002020202020202020202020202\
            0202026669737375657258200303030303030303030303030303030303030303030303030303030303030303647573657263\
            61646164726f6c656561646d696e6d636c75737465725f61646d696ef56765787069726573056763726561746f7264726f6f\
            746964656c656761746564f4676372656174656404";
        assert_eq!(hex(encode(&TokenRecord { grant, creator: "root".into(), delegated: false, created: 4 })), pinned);
        assert_eq!(hex(encode(&TokenRevocation { expires: 5 })), "a1676578706972657305");
    }
}
