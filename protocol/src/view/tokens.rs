//! Lists and finds users' tokens, and describes callers.

use std::collections::BTreeSet;

use super::lookup::ID_DIGITS_MIN;
use super::{LookupError, TokenChecker, TokenFault, View};
use crate::api::{TokenRow, Tokens, WhoAmI, listed};
use crate::base::ids::{PeerId, TokenId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::ledger::index::tokens::{RETENTION_MS, TokenRecord};
use crate::model::token::{Authority, Grant};

impl View<'_> {
    /// Copies the state that decides whether tokens are valid.
    pub fn token_checker(&self) -> TokenChecker {
        TokenChecker::new(self.brain.index(), self.brain.config().cluster, self.cluster_time())
    }

    /// Describes a caller.
    pub fn who_is(&self, authority: &Authority) -> WhoAmI {
        build!(WhoAmI {
            user: authority.user().into(),
            role: authority.role(),
            cluster_admin: authority.is_cluster_admin(),
            namespaces: self.token_checker().namespaces_of(authority),
            token_id: authority.grant().map(|grant| grant.id.hex()),
            expires_at: authority.grant().map(|grant| rfc3339(grant.expires)),
        })
    }

    /// The tokens that a caller manages, oldest first. `all` includes those that are no longer valid.
    pub fn tokens(&self, by: &Authority, all: bool) -> Tokens {
        let checker = self.token_checker();
        let is_managed = checker.managed_by(by);
        let is_listed = |grant: &Grant| is_managed(grant) && (all || checker.check(grant, 0).is_ok());
        let mut records: Vec<&TokenRecord> = self.token_records().filter(|record| is_listed(&record.grant)).collect();
        records.order_by_key(|record| record.created);
        build!(Tokens { tokens: records.into_iter().map(|record| self.token_row(&checker, record)).collect() })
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
        let is_lost = |grant: &&Grant| !checker.survives(grant, Some(peer)) && checker.check(grant, 0).is_ok();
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

    pub(super) fn token_records(&self) -> impl Iterator<Item = &TokenRecord> {
        let horizon = self.cluster_time().saturating_sub(RETENTION_MS);
        let all = self.brain.index().tokens.issued.iter().map(|(_, _, record)| record);
        all.filter(move |record| record.grant.expires >= horizon)
    }

    fn token_row(&self, checker: &TokenChecker, record: &TokenRecord) -> TokenRow {
        let grant = &record.grant;
        let state = match checker.check(grant, 0) {
            Ok(()) => "active",
            Err(TokenFault::Expired(_)) => "expired",
            Err(TokenFault::Revoked) => "revoked",
            Err(_) => "void",
        };
        build!(TokenRow {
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
        })
    }
}
