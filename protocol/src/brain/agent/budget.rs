//! Evaluates disruption budgets: which replicas are down, and which tasks a bid may therefore preempt.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::brain::Brain;
use crate::ledger::index::ClaimEntry;
use crate::market::bidder::{BidResponse, Images};
use crate::membership::State;
use crate::model::policy::DISRUPTION_BUDGET;
use crate::model::{Claim, ClaimState};
use crate::steward::array;
use crate::steward::slot::serves;
use crate::wire::market::{Bid, Solicit};

/// The disruption budget of one service.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub replicas: u32,
    pub max_unavailable: u32,
}

impl Brain {
    /// The budget of a service, if it has one and its namespace's policy allows that.
    pub(crate) fn budget_of(&self, app: &AppId, service: &str) -> Option<Budget> {
        if app.is_framework() {
            return None;
        }
        let document = self.state.documents().get(app).filter(|document| !document.deleted)?;
        let spec = document.spec.services.get(service)?;
        let budget = Budget { replicas: spec.replicas, max_unavailable: spec.rollout.max_unavailable? };
        let namespace = self.state.index().namespaces.get(&app.namespace);
        namespace.is_none_or(|namespace| namespace.policy.allows(DISRUPTION_BUDGET)).then_some(budget)
    }

    /// The budget that the stop of a claim counts against. A task that does not serve is down already.
    pub(in crate::brain) fn budget_for(&self, claim: &Claim) -> Option<Budget> {
        let is_serving = claim.state == ClaimState::Running && claim.health.serves();
        is_serving.then(|| self.budget_of(&claim.task.app, &claim.task.service)).flatten()
    }

    /// The slots of a service that have no serving task on a reachable machine, apart from the claims in `stopped`.
    pub(crate) fn down_slots(&self, app: &AppId, service: &str, budget: Budget, stopped: &[ClaimId]) -> Vec<String> {
        let claims = self.state.index().slots(app, service);
        let is_up =
            |entry: &ClaimEntry| serves(entry) && self.is_reachable(&entry.owner) && !stopped.contains(&entry.claim.id);
        let is_down = |slot: &String| !claims.and_then(|all| all.get(slot)).is_some_and(|all| all.iter().any(is_up));
        array::slots(None, budget.replicas).filter(is_down).collect()
    }

    /// Whether a machine is known to be alive. One that has announced a restart is not watched meanwhile.
    fn is_reachable(&self, machine: &PeerId) -> bool {
        let is_restarting =
            || self.state.index().machines.get(machine).is_some_and(|one| one.restarting_until.is_some());
        *machine == self.cx.me() || self.cluster.members().state(machine) == State::Alive && !is_restarting()
    }

    /// Whether the budget allows the stop of a claim in addition to those in `stopped`. A stop costs nothing if another
    /// task serves the same slot.
    pub(super) fn fits_budget(&self, claim: &Claim, stopped: &[ClaimId]) -> bool {
        let Some(budget) = self.budget_for(claim) else { return true };
        let down = self.down_slots(&claim.task.app, &claim.task.service, budget, &[stopped, &[claim.id]].concat());
        down.len() <= budget.max_unavailable as usize || !down.contains(&claim.task.slot)
    }

    /// Whether a plan to preempt must leave a claim on any machine alone.
    pub(in crate::brain) fn is_protected(&self, claim: &Claim) -> bool {
        !self.fits_budget(claim, &[])
    }

    /// This machine's claims that no bid may preempt. All others can stop together within their budgets. Claims in
    /// `preferred` are the first to be left unprotected, and then the youngest.
    pub(super) fn protected_claims(&self, preferred: &[ClaimId]) -> BTreeSet<ClaimId> {
        let claims = self.agent.bidder.claims.values().map(|mine| &mine.claim);
        let mut claims: Vec<&Claim> = claims.filter(|claim| self.budget_for(claim).is_some()).collect();
        claims.sort_by_key(|claim| (!preferred.contains(&claim.id), Reverse(claim.accepted_at)));
        let (mut protected, mut stopped) = (BTreeSet::new(), BTreeMap::new());
        for claim in claims {
            let (app, service) = (&claim.task.app, &claim.task.service);
            match stopped.entry((app, service)).or_insert_with(|| self.agent.permits.expected(app, service)) {
                Some(stopped) if self.fits_budget(claim, stopped) => stopped.push(claim.id),
                _ => drop(protected.insert(claim.id)),
            }
        }
        protected
    }

    /// Computes a bid that preempts no protected claim. Only a bid that preempts pays for the check.
    pub(super) fn bid_within_budgets(
        &mut self,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
        images: Images<'_>,
        id: BidId,
    ) -> BidResponse {
        let now = self.cx.now();
        let response = self.agent.bidder.solicited(now, steward, solicit, until_ms, images, id);
        let BidResponse::Bid(Bid { bid, cost: Some(_), .. }) = &response else { return response };
        let protected = self.protected_claims(&[]);
        let bidder = &mut self.agent.bidder;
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
