//! The records about users' tokens, and their index.
//!
//! A token is valid without its record, which serves only to list it and to revoke it by its ID. The record holds no
//! signature, so the token cannot be rebuilt from it. Only the token of a removed machine needs a record: an
//! adoption, or an entry in the [`KeepingDeparture`].

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::invitations::ByOwner;
use crate::base::codec::encode;
use crate::base::ids::{PeerId, TokenId};
use crate::ledger::record::Hash;
use crate::model::token::{Grant, SIGN_ON_CREATOR};

/// How long after its expiry a token is listed and counts against the limits, in ms. Its records stay at least as long.
pub const RETENTION_MS: u64 = 3_600_000;
/// The maximum number of tokens that one removal keeps. That many fit into one record.
pub const KEPT_MAX: usize = 5_000;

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

/// The tokens that a removal keeps, each with its [`hash_of`].
pub type KeptTokens = BTreeMap<TokenId, Hash>;

/// The value of a `departure` record that keeps tokens, since protocol 6. It also decodes as a `Departure`.
///
/// One record both removes the machine and keeps its tokens, so no peer can know one fact without the other. The
/// record is permanent, and so outlasts the machine that wrote it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepingDeparture {
    pub peer: PeerId,
    pub kept_tokens: KeptTokens,
}

/// The hash of a token's contents. The removed machine's key cannot sign other contents under a kept ID.
pub fn hash_of(grant: &Grant) -> Hash {
    Hash(blake3::derive_key("rialto kept token 1", &encode(grant)))
}

/// The index of the records about tokens.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    pub issued: ByOwner<TokenId, TokenRecord>,
    /// The records whose owner is not the issuer.
    pub adopted: Arc<ByOwner<TokenId, TokenRecord>>,
    pub revoked: Arc<ByOwner<TokenId, TokenRevocation>>,
    /// By the removed machine and the owner of its `departure` record.
    pub kept: Arc<BTreeMap<PeerId, BTreeMap<PeerId, KeptTokens>>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::decode;
    use crate::base::ids::ClusterId;
    use crate::ledger::index::Departure;
    use crate::ledger::record::VALUE_BYTES_MAX;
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
        let kept_tokens = [(grant.id, hash_of(&grant))].into();
        let departure = encode(&KeepingDeparture { peer: grant.issuer, kept_tokens });
        assert_eq!(decode::<Departure>(&departure).unwrap(), Departure { peer: grant.issuer, last: None });
        let pinned = "\
            a26470656572582003030303030303030303030303030303030303030303030303030303030303036b6b6570745f746f6b65\
            6e73a1500101010101010101010101010101010158201ff50618b52acacbebe0d23aa736e8ce6e8dd22f2cc46c85ea9197f0\
            4814debb";
        assert_eq!(hex(departure), pinned);

        let pinned = "\
            a4656772616e74a7626964500101010101010101010101010101010167636c75737465725002020202020202020202020202\
            0202026669737375657258200303030303030303030303030303030303030303030303030303030303030303647573657263\
            61646164726f6c656561646d696e6d636c75737465725f61646d696ef56765787069726573056763726561746f7264726f6f\
            746964656c656761746564f4676372656174656404";
        assert_eq!(hex(encode(&TokenRecord { grant, creator: "root".into(), delegated: false, created: 4 })), pinned);
        assert_eq!(hex(encode(&TokenRevocation { expires: 5 })), "a1676578706972657305");
    }

    #[test]
    fn the_most_kept_tokens_fit_into_a_record() {
        let entry = |number: usize| (TokenId((number as u128).to_le_bytes()), Hash([0xff; 32]));
        let departure = KeepingDeparture { peer: PeerId([3; 32]), kept_tokens: (0..KEPT_MAX).map(entry).collect() };

        // The rest of a record is its key and a few numbers.
        assert!(encode(&departure).len() + 1_024 <= VALUE_BYTES_MAX);
    }
}
