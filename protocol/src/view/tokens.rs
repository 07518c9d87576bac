//! Decides whether a token is valid, and lists and finds tokens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::lookup::ID_DIGITS_MIN;
use super::{LookupError, View};
use crate::api::{TokenRow, Tokens, WhoAmI, listed};
use crate::base::ids::{ClusterId, PeerId, TokenId};
use crate::base::time::rfc3339;
use crate::ledger::index::Admission;
use crate::ledger::index::invitations::ByOwner;
use crate::ledger::index::tokens::{TokenRecord, TokenRevocation};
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
    departed: BTreeSet<PeerId>,
    revoked: Arc<ByOwner<TokenId, TokenRevocation>>,
    /// The incarnation of each namespace that exists.
    namespaces: BTreeMap<String, u32>,
    /// The majority's wall clock when the copy was made, in ms.
    wall: u64,
}

impl TokenChecker {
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
        } else if grant.lineage().any(|(_, issuer)| self.departed.contains(&issuer)) {
            Err(TokenFault::IssuerRemoved)
        } else if !grant.cluster_admin && self.namespaces_in(grant).next().is_none() {
            Err(TokenFault::NamespaceRemoved)
        } else {
            Ok(())
        }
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

    fn namespaces_in<'a>(&self, grant: &'a Grant) -> impl Iterator<Item = &'a String> {
        let exists = |(name, incarnation): &(&String, &u32)| self.namespaces.get(*name) == Some(*incarnation);
        grant.namespaces.iter().filter(exists).map(|(name, _)| name)
    }

    /// Returns a test for the tokens that a caller may see and revoke. A namespace admin manages the tokens that reach
    /// no further than its own namespaces.
    pub(crate) fn managed_by(&self, by: &Authority) -> impl Fn(&Grant) -> bool {
        let (own, is_cluster_admin, role) = (self.namespaces_of(by), by.is_cluster_admin(), by.role());
        move |grant| {
            let reached: Vec<&String> = self.namespaces_in(grant).collect();
            let is_within = !reached.is_empty() && reached.iter().all(|name| own.contains(name));
            is_cluster_admin || role == Role::Admin && !grant.cluster_admin && is_within
        }
    }
}

impl View<'_> {
    /// Copies the state that decides whether tokens are valid.
    pub fn token_checker(&self) -> TokenChecker {
        let index = self.brain.index();
        TokenChecker {
            cluster: self.brain.config().cluster,
            admissions: index.admissions.clone(),
            departed: index.departed.keys().copied().collect(),
            revoked: index.tokens.revoked.clone(),
            namespaces: self.namespaces().map(|namespace| (namespace.name.clone(), namespace.incarnation)).collect(),
            wall: self.now.wall.saturating_add_signed(self.brain.majority_offset_ms(self.now)),
        }
    }

    /// Describes a caller.
    pub fn who_is(&self, authority: &Authority) -> WhoAmI {
        WhoAmI {
            user: authority.user().into(),
            role: authority.role(),
            cluster_admin: authority.is_cluster_admin(),
            namespaces: self.token_checker().namespaces_of(authority),
            token_id: authority.grant().map(|grant| grant.id.hex()),
            expires_at: authority.grant().map(|grant| rfc3339(grant.expires)),
        }
    }

    /// The tokens that a caller manages, oldest first. `all` includes those that are no longer valid.
    pub fn tokens(&self, by: &Authority, all: bool) -> Tokens {
        let checker = self.token_checker();
        let is_managed = checker.managed_by(by);
        let is_listed = |grant: &Grant| is_managed(grant) && (all || checker.check(grant, 0).is_ok());
        let mut records: Vec<&TokenRecord> = self.token_records().filter(|record| is_listed(&record.grant)).collect();
        records.sort_by_key(|record| record.created);
        Tokens { tokens: records.into_iter().map(|record| self.token_row(&checker, record)).collect() }
    }

    /// The contents and the row of a token whose record this peer holds.
    pub fn token(&self, id: &TokenId) -> Option<(Grant, TokenRow)> {
        let (_, record) = self.brain.index().tokens.issued.get(id).next()?;
        Some((record.grant.clone(), self.token_row(&self.token_checker(), record)))
    }

    /// Finds a token that a caller manages by a prefix of its ID.
    ///
    /// # Errors
    ///
    /// Fails if no token or several tokens match.
    pub fn find_token(&self, by: &Authority, prefix: &str) -> Result<Grant, LookupError> {
        let checker = self.token_checker();
        let is_managed = checker.managed_by(by);
        let matches = |grant: &&Grant| prefix.len() >= ID_DIGITS_MIN && grant.id.hex().starts_with(prefix);
        let found = self.token_records().map(|record| &record.grant).filter(matches).filter(|grant| is_managed(grant));
        LookupError::only("token", prefix, found.cloned().collect(), |grant: &Grant| grant.id.hex())
    }

    /// A warning about the valid tokens that the removal of a machine invalidates.
    pub(super) fn token_warning(&self, peer: &PeerId) -> Option<String> {
        let checker = self.token_checker();
        let is_lost =
            |grant: &&Grant| grant.lineage().any(|(_, issuer)| issuer == *peer) && checker.check(grant, 0).is_ok();
        let lost = self.token_records().map(|record| &record.grant).filter(is_lost);
        let users: BTreeSet<String> = lost.map(|grant| grant.user.clone()).collect();
        (!users.is_empty()).then(|| {
            format!(
                "removing {} invalidates the tokens that it signed, for {}; replace them with `rialto token create`",
                self.name_of(peer),
                listed(users)
            )
        })
    }

    fn token_records(&self) -> impl Iterator<Item = &TokenRecord> {
        self.brain.index().tokens.issued.iter().map(|(_, _, record)| record)
    }

    fn token_row(&self, checker: &TokenChecker, record: &TokenRecord) -> TokenRow {
        let grant = &record.grant;
        let state = match checker.check(grant, 0) {
            Ok(()) => "active",
            Err(TokenFault::Expired(_)) => "expired",
            Err(TokenFault::Revoked) => "revoked",
            Err(_) => "void",
        };
        TokenRow {
            id: grant.id.hex(),
            user: grant.user.clone(),
            role: grant.role,
            namespaces: checker.namespaces_in(grant).cloned().collect(),
            cluster_admin: grant.cluster_admin,
            state: state.into(),
            expires_at: rfc3339(grant.expires),
            created_at: rfc3339(record.created),
            created_by: record.creator.clone(),
            issuer: self.name_of(&grant.issuer),
            parent: grant.ancestors.last().map(|(id, _)| id.hex()),
        }
    }
}
