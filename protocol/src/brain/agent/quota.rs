//! This machine's enforcement of quotas: keeps bids within a namespace's limit, verifies a steward's plan to preempt,
//! and stops the tasks that give way or that exceed a limit.
//!
//! # Invariants
//!
//! - Volumes and images never make a running task surplus under a limit. A machine kills a task for a disk limit only
//!   on its own measurement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Agent;
use super::permits::Disruption;
use super::tasks::spec_key;
use crate::base::codec::encode;
use crate::base::ids::{BidId, ClaimId, PeerId, TaskId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::holds::Holds;
use crate::brain::rules::{self, Hold};
use crate::ledger::store_op::Local;
use crate::market::bidder::{BidResponse, Bidder, Images, LocalClaim};
use crate::model::app::{DRAIN_MS, NAMESPACE};
use crate::model::namespace::quota_amounts;
use crate::model::policy::Policy;
use crate::model::resources::PORT_PREFIX;
use crate::model::{Claim, ClaimState, Guard, Resources, TaskSpec};
use crate::placement::reclaim::Request;
use crate::placement::shares::{Headroom, WHOLE, beyond, times};
use crate::wire::StopReason;
use crate::wire::market::{Decline, DeclineReason, Solicit};

/// How long a namespace may exceed its limit before tasks are stopped, in ms. After a partition, stewards need that
/// long to stop duplicate tasks, which may be enough.
const EXCESS_MS: u64 = 6_000;
/// The interval between further corrections, in ms.
const CORRECTION_MS: u64 = 2_000;
/// A request for more than one part in this many of the cluster gets that part of a machine in each bid. Namespaces that
/// fill the cluster at the same time then share every machine.
const PORTIONS: u32 = 16;

/// This machine's state for the enforcement of quotas.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    /// The namespaces that exceed their limit, each with the monotonic time of the next correction in ms.
    corrections: BTreeMap<String, u64>,
    /// Whether the claims from before the cluster had namespaces have been examined.
    has_pinned_earlier: bool,
}

impl Quotas {
    pub(super) fn deadline(&self) -> Option<u64> {
        self.corrections.values().copied().min()
    }
}

impl Agent {
    /// Computes a bid that respects the quotas of all namespaces.
    pub(super) fn bid_within_quota(
        &mut self,
        env: &Env,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
        images: Images<'_>,
        bid: BidId,
    ) -> BidResponse {
        if env.shares().is_none() {
            return self.bid_within_budgets(env, steward, solicit, until_ms, images, bid);
        }
        if let Some(again) = self.bidder.repeated_bid(steward, solicit, images) {
            return again;
        }
        let response = self.permitted_copies(env, solicit).and_then(|count| {
            let solicit = with_count(solicit, count);
            match solicit.victims.is_empty() {
                true => Ok(self.bid_within_budgets(env, steward, &solicit, until_ms, images, bid)),
                false => self.bid_by_plan(env, steward, &solicit, images, bid),
            }
        });
        response.unwrap_or_else(|reason| BidResponse::Decline(Decline { auction: solicit.auction, reason }))
    }

    /// The number of copies for which this machine may bid. It is at least 1.
    fn permitted_copies(&self, env: &Env, solicit: &Solicit) -> Result<u32, DeclineReason> {
        let (Some(shares), bidder) = (env.shares(), &self.bidder) else { return Ok(solicit.count) };
        let namespace = &solicit.app.namespace;
        let (account, amounts) = (shares.account(namespace), quota_amounts(&solicit.need));
        let mut bounds = Vec::new();
        // A plan checks the limit itself, and a prepared replacement uses the room of the task that it replaces.
        let is_planned = !solicit.victims.is_empty() && !solicit.need.is_spare();
        if !account.quota.limit.0.is_empty() && !is_planned && !self.is_prepared(solicit) {
            let mut limit = Headroom::under(&account.quota.limit, &account.held);
            limit.take(&bidder.earmarked_for(namespace), 1);
            if !env.keeps_room(&solicit.app, &solicit.service) {
                limit.take(&Holds::of(env).amounts_before(env, &solicit.app, &solicit.service), 1);
            }
            limit.take(&env.amounts_kept_from(&solicit.app, &solicit.service), 1);
            bounds.push((Hold::Limit, limit));
        }
        bounds.extend(solicit.pinned.then(|| (Hold::Guarantees, shares.pinned_headroom(account))));
        let mut count = solicit.count;
        for (hold, mut bound) in bounds.into_iter().filter(|(_, bound)| !bound.is_unlimited()) {
            bound.take(&bidder.bid_for(namespace), 1);
            if let Some(text) = rules::describe_hold(env, hold, namespace, &bound, &amounts, "the task") {
                return Err(DeclineReason::Quota(text));
            }
            count = count.min(bound.copies(&amounts));
        }
        let is_large =
            || shares.dominant(&times(&amounts, count), 1).is_some_and(|(_, part)| part > WHOLE / u128::from(PORTIONS));
        if count > 1 && !solicit.gang && solicit.victims.is_empty() && is_large() {
            let whole = bidder.capacity.copies(&Resources::default(), &solicit.need, u32::MAX);
            count = count.min(whole.div_ceil(PORTIONS).max(1));
        }
        Ok(count)
    }

    /// Whether a solicitation is for a replacement that this machine has prepared. An offer never is.
    pub(super) fn is_prepared(&self, solicit: &Solicit) -> bool {
        solicit.count == 1 && solicit.priority > i32::MIN && self.bidder.has_earmark(&solicit.app, &solicit.service)
    }

    /// Repeats a steward's plan for this machine, and bids for the part that it confirms.
    fn bid_by_plan(
        &mut self,
        env: &Env,
        steward: PeerId,
        solicit: &Solicit,
        images: Images<'_>,
        bid: BidId,
    ) -> Result<BidResponse, DeclineReason> {
        let (me, bidder) = (env.cx.me(), &self.bidder);
        let most = bidder.admits(solicit, images)?;
        let named: BTreeSet<&ClaimId> = solicit.victims.iter().collect();
        // Another steward may have chosen the same victims. Tasks of the same namespace and priority then stand in.
        let kinds = named.iter().filter_map(|id| bidder.claims.get(*id)).map(|mine| &mine.claim);
        let kinds: BTreeSet<(&str, i32)> = kinds.map(|one| (one.task.app.namespace.as_str(), one.priority)).collect();
        let protected = self.protected_claims(env, &solicit.victims);
        let preference = |claim: &Claim| match named.contains(&claim.id) {
            _ if protected.contains(&claim.id) => None,
            true => Some(0),
            false => kinds.contains(&(claim.task.app.namespace.as_str(), claim.priority)).then_some(1),
        };
        let request = Request { count: most, gains: bidder.bid_for(&solicit.app.namespace), ..request_of(solicit) };
        let hosts = || vec![bidder.host(me, env.state.index().claims_of(&me).map(Arc::as_ref), solicit, most)];
        let steps = rules::plan_preemption(env, &request, hosts, preference);
        if steps.is_empty() {
            let lacks = bidder.capacity.lacks(&bidder.unavailable(&solicit.need), &solicit.need);
            return Err(lacks.map_or(DeclineReason::Queued, DeclineReason::Full));
        }
        let reservation = Bidder::reservation_for(env.cx.now(), steward, solicit, &steps);
        Ok(self.bidder.bid_with(reservation, images, bid))
    }

    /// Earmarks capacity for a replacement that fits only if other namespaces give way. `reason` is why it did not fit
    /// otherwise. Returns whether it needs the old task's place.
    pub(super) fn earmark_by_plan(
        &mut self,
        env: &Env,
        task: &TaskId,
        replaces: ClaimId,
        solicit: &Solicit,
        reason: &DeclineReason,
    ) -> Option<bool> {
        let is_resource = |name: &str| solicit.need.get(name) > 0 && !name.starts_with(PORT_PREFIX);
        if env.shares().is_none() || !matches!(reason, DeclineReason::Full(name) if is_resource(name)) {
            return None;
        }
        let me = env.cx.me();
        let claims = env.state.index().slots(&task.app, &task.service)?.get(&task.slot)?;
        let old = claims.iter().find(|entry| entry.claim.id == replaces && !entry.claim.state.has_ended());
        let loses = old.map(|old| quota_amounts(&old.claim.need)).unwrap_or_default();
        let hosts = || {
            let claims = env.state.index().claims_of(&me).map(Arc::as_ref);
            let mut host = self.bidder.host(me, claims, solicit, 1);
            host.release(&replaces);
            vec![host]
        };
        let steps = rules::plan_preemption(env, &Request { loses, ..request_of(solicit) }, hosts, |_| Some(0));
        let mut need = solicit.need.without_gpus();
        need.add(&steps.first()?.gpus);
        let in_place = old.is_some_and(|old| old.owner == me);
        self.bidder.set_earmark(task, replaces, need);
        Some(in_place)
    }

    /// Preempts a claim because of a quota. The grace period of a claim that is already stopping is capped too. It
    /// waits for no other task, or one namespace could keep the resources of another.
    pub(super) fn evict(&mut self, env: &mut Env, id: ClaimId, reason: &'static str) {
        let live = self.bidder.claims.get_mut(&id).filter(|mine| !mine.claim.state.has_ended());
        let Some(mine) = live else { return };
        let namespace = env.state.index().namespaces.get(&mine.claim.task.app.namespace);
        let most_ms = namespace.map_or_else(|| Policy::default().reclaim_grace_ms, |one| one.policy.reclaim_grace_ms);
        let was_stopping = mine.claim.state == ClaimState::Stopping;
        let is_cut = mine.spec.as_ref().is_some_and(|spec| spec.grace_ms > most_ms);
        if let Some(spec) = mine.spec.as_mut().filter(|spec| is_cut || spec.drain_ms > DRAIN_MS) {
            let (grace_ms, drain_ms) = (spec.grace_ms.min(most_ms), spec.drain_ms.min(DRAIN_MS));
            *spec = Arc::new(TaskSpec { grace_ms, drain_ms, ..TaskSpec::clone(spec) });
            env.cx.write_local(Local { key: spec_key(&id), value: Some(encode(&**spec)) }, Urgency::Ordinary);
            self.bidder.unreviewed.insert(id);
        }
        self.awaited.insert(id);
        match self.draining.get_mut(&id) {
            Some(until_ms) => *until_ms = (env.cx.now().ms + DRAIN_MS).min(*until_ms),
            None if !was_stopping => {
                let why = StopReason::Preempted;
                self.begin_stop(env, id, why, reason, self.drain_ms(env, &id, why));
            }
            None if is_cut => self.order_stop(env, &id),
            None => {}
        }
        self.order.hosts.remove(&id);
    }

    pub(super) fn quota_tick(&mut self, env: &mut Env) {
        let Some(shares) = env.shares() else { return };
        let now = env.cx.now().ms;
        let due = |name: &String| {
            self.quotas.corrections.get(name).copied().unwrap_or(now + env.wait_for_all_ms(EXCESS_MS, 40))
        };
        let mut corrections: BTreeMap<String, u64> =
            shares.over_limit().iter().map(|name| (name.clone(), due(name))).collect();
        let mut surplus = Vec::new();
        for (namespace, due_ms) in corrections.iter_mut().filter(|(_, due_ms)| **due_ms <= now) {
            *due_ms = now + CORRECTION_MS;
            // Every machine selects the same claims and stops its own, so together they stop no more than necessary.
            let mut limit = Headroom::under(&shares.account(namespace).quota.limit, &Resources::default());
            surplus.extend(
                beyond(rules::active_claims(env, namespace), &mut limit, |_| true).iter().map(|claim| claim.id),
            );
        }
        self.quotas.corrections = corrections;
        surplus.into_iter().for_each(|id| self.disrupt(env, id, Disruption::OverLimit));
        if self.found && !std::mem::replace(&mut self.quotas.has_pinned_earlier, true) {
            self.pin_earlier_claims(env);
        }
    }

    /// Marks the claims that must not run twice and that may date from before the cluster had namespaces.
    fn pin_earlier_claims(&mut self, env: &mut Env) {
        let runs_once = |mine: &&mut LocalClaim| {
            let is_active = mine.claim.state < ClaimState::Stopping && mine.claim.task.app.namespace == NAMESPACE;
            let is_guarded = mine.spec.as_ref().is_some_and(|spec| spec.guard == Some(Guard::Once));
            is_active && !mine.claim.pinned && (mine.once || is_guarded)
        };
        let mut pinned = Vec::new();
        for mine in self.bidder.claims.values_mut().filter(runs_once) {
            mine.claim.pinned = true;
            pinned.push(mine.claim.clone());
        }
        pinned.iter().for_each(|claim| self.write_claim(env, claim, Urgency::Ordinary));
    }
}

/// A solicitation for at most `count` tasks.
pub(super) fn with_count(solicit: &Arc<Solicit>, count: u32) -> Arc<Solicit> {
    if count < solicit.count { Arc::new(Solicit { count, ..Solicit::clone(solicit) }) } else { solicit.clone() }
}

/// The request that a machine verifies. Only the steward knows the whole gang and how long it has waited.
fn request_of(solicit: &Solicit) -> Request<'_> {
    Request {
        namespace: &solicit.app.namespace,
        need: &solicit.need,
        priority: solicit.priority,
        count: solicit.count,
        gang: false,
        has_waited: true,
        gains: Resources::default(),
        loses: Resources::default(),
    }
}
