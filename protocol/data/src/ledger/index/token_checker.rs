//! Decides whether a user's token is valid, and who manages it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::invitations::ByOwner;
use super::tokens::{KeptTokens, TokenRecord, TokenRevocation, hash_of};
use super::{Admission, LedgerIndex};
use crate::base::ids::{ClusterId, PeerId, TokenId};
use crate::base::time::rfc3339;
use crate::ledger::record::Hash;
use crate::model::access::Role;
use crate::model::token::{Authority, Grant};

/// The reason why a token is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TokenFault {
    /// It is malformed or forged, or no member of this cluster signed it. The message does not tell these apart.
    #[error("the API token is not valid for this cluster")]
    Invalid,
    #[error("the API token expired at {}", rfc3339(*.0))]
    Expired(u64),
    #[error("the API token was revoked")]
    Revoked,
    #[error("the API token is no longer valid, because the machine that signed it was removed")]
    IssuerRemoved,
    #[error("the API token's namespace was removed, or is not yet known to this peer")]
    NamespaceRemoved,
}

/// A copy of the state that decides whether tokens are valid. It lets other threads check tokens without the brain.
#[derive(Clone, Debug)]
pub struct TokenChecker {
    cluster: ClusterId,
    admissions: Arc<BTreeMap<PeerId, (PeerId, Admission)>>,
    /// Each with the last valid sequence number of a stolen key.
    departed: BTreeMap<PeerId, Option<u64>>,
    adopted: Arc<ByOwner<TokenId, TokenRecord>>,
    revoked: Arc<ByOwner<TokenId, TokenRevocation>>,
    kept: Arc<BTreeMap<PeerId, BTreeMap<PeerId, KeptTokens>>>,
    /// The incarnation of each namespace that exists.
    namespaces: BTreeMap<String, u32>,
    /// The majority's wall clock when the copy was made, in ms.
    wall: u64,
}

impl TokenChecker {
    /// Copies the relevant parts of an index. `wall` is the majority's wall clock, in ms.
    #[doc(hidden)]
    pub fn new(index: &LedgerIndex, cluster: ClusterId, wall: u64) -> Self {
        Self {
            cluster,
            admissions: index.admissions.clone(),
            departed: index.departed.clone(),
            adopted: index.tokens.adopted.clone(),
            revoked: index.tokens.revoked.clone(),
            kept: index.tokens.kept.clone(),
            namespaces: index.namespaces.iter().map(|one| (one.name.clone(), one.incarnation)).collect(),
            wall,
        }
    }

    /// Checks a token whose signature is correct, `elapsed_ms` after this copy was made.
    ///
    /// # Errors
    ///
    /// Fails if the token is not valid. Only a token that a member signed gets a more specific fault than
    /// [`TokenFault::Invalid`].
    pub fn check(&self, grant: &Grant, elapsed_ms: u64) -> Result<(), TokenFault> {
        if grant.cluster != self.cluster || !self.admissions.contains_key(&grant.issuer) {
            Err(TokenFault::Invalid)
        } else if grant.lineage().any(|(id, _)| self.revoked.contains(&id)) {
            Err(TokenFault::Revoked)
        } else if self.wall.saturating_add(elapsed_ms) >= grant.expires {
            Err(TokenFault::Expired(grant.expires))
        } else if !self.survives(grant, None) {
            Err(TokenFault::IssuerRemoved)
        } else if !grant.cluster_admin && self.namespaces_in(grant).next().is_none() {
            Err(TokenFault::NamespaceRemoved)
        } else {
            Ok(())
        }
    }

    /// Whether a token and each of its ancestors outlast the removals so far, and that of `going`.
    ///
    /// A token does if its issuer or a peer that has adopted it stays a member, or if a removal has kept it. The last
    /// two cover only the recorded contents, so the key of a removed machine cannot sign anything new.
    #[doc(hidden)]
    pub fn survives(&self, grant: &Grant, going: Option<&PeerId>) -> bool {
        let stays = |peer: &PeerId| !self.departed.contains_key(peer) && going != Some(peer);
        grant.lineage().enumerate().all(|(depth, (id, issuer))| {
            if stays(&issuer) {
                return true;
            }
            if self.is_stolen(&issuer) {
                return false;
            }

            // A token names only the IDs of its ancestors. Their contents were checked when it was created.
            let is_ancestor = depth < grant.ancestors.len();
            let is_same = |adopted: &Grant| if is_ancestor { adopted.issuer == issuer } else { adopted == grant };
            self.adopted.get(&id).any(|(by, one)| stays(by) && is_same(&one.grant))
                || self.kept_hashes(id, issuer).any(|hash| is_ancestor || *hash == hash_of(grant))
        })
    }

    fn is_stolen(&self, peer: &PeerId) -> bool {
        self.departed.get(peer).is_some_and(Option::is_some)
    }

    /// The hashes under which removals have kept a token. No machine can keep the tokens that it signed itself.
    fn kept_hashes(&self, id: TokenId, issuer: PeerId) -> impl Iterator<Item = &Hash> {
        let removals = self.kept.iter().filter(|(removed, _)| !self.is_stolen(removed));
        let lists = removals.flat_map(|(_, by_owner)| by_owner).filter(move |(owner, _)| **owner != issuer);
        lists.filter_map(move |(_, kept)| kept.get(&id))
    }

    /// The namespaces that a caller is confined to. A token loses a namespace that is removed, even if the name is
    /// used again. The list is empty for a cluster administrator.
    pub fn namespaces_of(&self, authority: &Authority) -> Vec<String> {
        match authority {
            Authority::Operator { .. } => Vec::new(),
            Authority::Token(grant) => self.namespaces_in(grant).cloned().collect(),
            Authority::Task(scope) => vec![scope.namespace.clone()],
        }
    }

    /// Whether a namespace exists.
    pub fn has_namespace(&self, name: &str) -> bool {
        self.namespaces.contains_key(name)
    }

    #[doc(hidden)]
    pub fn namespaces_in<'a>(&self, grant: &'a Grant) -> impl Iterator<Item = &'a String> {
        let exists = |(name, incarnation): &(&String, &u32)| self.namespaces.get(*name) == Some(*incarnation);
        grant.namespaces.iter().filter(exists).map(|(name, _)| name)
    }

    /// Returns a test for the tokens that a caller may see and revoke. A namespace admin manages the tokens that reach
    /// no further than its own namespaces.
    #[doc(hidden)]
    pub fn managed_by(&self, by: &Authority) -> impl Fn(&Grant) -> bool {
        let (own, is_cluster_admin, role) = (self.namespaces_of(by), by.is_cluster_admin(), by.role());
        move |grant| {
            let reached: Vec<&String> = self.namespaces_in(grant).collect();
            let is_within = !reached.is_empty() && reached.iter().all(|name| own.contains(name));
            is_cluster_admin || role == Role::Admin && !grant.cluster_admin && is_within
        }
    }
}
