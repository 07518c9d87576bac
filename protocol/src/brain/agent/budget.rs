//! Keeps a bid from preempting the tasks that a disruption budget or a minimum run time protects.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Agent;
use crate::base::ids::{BidId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::market::bidder::{BidResponse, Images};
use crate::model::Claim;
use crate::wire::market::{Bid, Solicit};

impl Agent {
    /// This machine's claims that no bid may preempt. All others can stop together within their budgets. Claims in
    /// `preferred` are the first to be left unprotected, and then the youngest.
    pub(super) fn protected_claims(&self, env: &Env, preferred: &[ClaimId]) -> BTreeSet<ClaimId> {
        let claims = self.bidder.claims.values().map(|mine| &mine.claim);
        let mut claims: Vec<&Claim> = claims.filter(|claim| rules::budget_for(env, claim).is_some()).collect();
        claims.order_by_key(|claim| (!preferred.contains(&claim.id), Reverse(claim.accepted_at)));
        let (mut protected, mut stopped) = (BTreeSet::new(), BTreeMap::new());
        for claim in claims {
            let (app, service) = (&claim.task.app, &claim.task.service);
            match stopped.entry((app, service)).or_insert_with(|| self.permits.expected(app, service)) {
                Some(stopped) if rules::fits_budget(env, claim, stopped) => stopped.push(claim.id),
                _ => drop(protected.insert(claim.id)),
            }
        }
        protected
    }

    /// This machine's claims of a namespace that no priority may preempt yet.
    pub(super) fn claims_within_min_runtime(&self, env: &Env, namespace: &str) -> BTreeSet<ClaimId> {
        if rules::min_runtime_ms(env, namespace) == 0 {
            return BTreeSet::new();
        }

        let claims = self.bidder.claims.values().map(|local| &local.claim);
        let of_namespace = claims.filter(|claim| claim.task.app.namespace == namespace);
        of_namespace.filter(|claim| rules::is_within_min_runtime(env, claim)).map(|claim| claim.id).collect()
    }

    /// Computes a bid that preempts no protected claim. Only a bid that preempts pays for the check.
    pub(super) fn bid_within_budgets(
        &mut self,
        env: &Env,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
        images: Images<'_>,
        id: BidId,
    ) -> BidResponse {
        let now = env.cx.now();
        let response = self.bidder.solicited(now, steward, solicit, until_ms, images, id);
        let BidResponse::Bid(Bid { bid, cost: Some(_), .. }) = &response else { return response };
        let mut protected = self.protected_claims(env, &[]);
        protected.extend(self.claims_within_min_runtime(env, &solicit.app.namespace));
        let bidder = &mut self.bidder;
        let is_protected = |victim: &ClaimId| protected.contains(victim);
        if !bidder.reservation(bid).is_some_and(|one| one.victims.iter().flatten().any(is_protected)) {
            return response;
        }
        bidder.withdraw(bid);
        bidder.protected = protected;
        let response = bidder.solicited(now, steward, solicit, until_ms, images, id);
        bidder.protected.clear();
        response
    }
}
