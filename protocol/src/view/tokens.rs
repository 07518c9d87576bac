//! Lists and finds users' tokens, and describes callers.

use std::collections::BTreeSet;

use super::lookup::ID_DIGITS_MIN;
use super::{LookupError, TokenChecker, TokenFault, View};
use crate::api::{TokenRow, Tokens, WhoAmI, listed};
use crate::base::ids::{PeerId, TokenId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::cluster;
use crate::effect::RequestError;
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

    /// The valid tokens that the removal of a machine has kept, oldest first.
    pub fn kept_tokens(&self, peer: &PeerId) -> Vec<TokenRow> {
        let Some(lists) = self.brain.index().tokens.kept.get(peer) else { return Vec::new() };
        let checker = self.token_checker();
        let is_kept = |grant: &Grant| lists.values().any(|kept| kept.contains_key(&grant.id));

        let valid = self.token_records().filter(|record| checker.check(&record.grant, 0).is_ok());
        let mut records: Vec<&TokenRecord> = valid.filter(|record| is_kept(&record.grant)).collect();
        records.order_by_key(|record| record.created);
        records.into_iter().map(|record| self.token_row(&checker, record)).collect()
    }

    /// The number of tokens that the removal of a machine can keep.
    ///
    /// # Errors
    ///
    /// Fails as a removal that keeps them would.
    pub fn keepable_tokens(&self, peer: &PeerId) -> Result<u32, RequestError> {
        Ok(cluster::tokens_to_keep(&self.brain.env, *peer)?.len() as u32)
    }

    /// A warning about the valid tokens that the removal of a machine invalidates. For a repeated removal, it is about
    /// those that the first one has kept.
    pub(super) fn token_warning(&self, peer: &PeerId) -> Option<String> {
        let name = self.name_of(peer);
        let kept: BTreeSet<String> = self.kept_tokens(peer).into_iter().map(|row| row.user).collect();
        if !kept.is_empty() {
            let users = listed(kept);
            return Some(format!(
                "an earlier removal of {name} has kept its tokens, for {users}; revoke them with `rialto token rm`"
            ));
        }

        let checker = self.token_checker();
        let is_lost = |grant: &&Grant| !checker.survives(grant, Some(peer)) && checker.check(grant, 0).is_ok();
        let lost = self.token_records().map(|record| &record.grant).filter(is_lost);
        let users: BTreeSet<String> = lost.map(|grant| grant.user.clone()).collect();
        if users.is_empty() {
            return None;
        }

        let offer = if self.keepable_tokens(peer).is_ok() { "keep them with --keep-tokens, or " } else { "" };
        Some(format!(
            "removing {name} invalidates the tokens that it signed, for {}; {offer}replace them with `rialto token \
             create`",
            listed(users)
        ))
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
