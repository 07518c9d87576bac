//! Checks bids, awards and preparations against this machine's rights.
//!
//! Only the checks of an award and of a task's growth keep the limit, because nothing else raises a machine's use. The
//! other checks avoid awards that would be rejected.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::ids::{ClaimId, PeerId, TaskId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::agent::Agent;
use crate::brain::env::Env;
use crate::market::bidder::{BidResponse, Bidder, LocalHold, Reservation};
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, Resources};
use crate::placement::reclaim::inherit;
use crate::rights::limited;
use crate::wire::Message;
use crate::wire::market::{Award, AwardResult, Bid, Decline, DeclineReason, NackReason, Release, Solicit};
use crate::wire::prepare::Prepare;

/// The most that one namespace's tasks on this machine can use at the same time.
pub(super) struct Usage<'a> {
    bidder: &'a Bidder,
    namespace: &'a str,
    pub total: Resources,
    /// For each preempted claim, the amounts that no successor has taken over.
    unclaimed: BTreeMap<ClaimId, Resources>,
    /// The amounts of this machine's hold that no task has taken over.
    on_hold: Resources,
}

impl<'a> Usage<'a> {
    /// Counts the claims that have not ended, and the capacity that is held for the namespace.
    pub fn of(bidder: &'a Bidder, namespace: &'a str) -> Self {
        // Only the claims that still wait for victims add less than their need, so only they have to be read.
        let successors = bidder.successors().map(|mine| &mine.claim);
        let successors: Vec<&Claim> = successors.filter(|claim| claim.task.app.namespace == namespace).collect();
        let mut others = bidder.total_of(namespace);
        for claim in &successors {
            others.sub(&quota_amounts(&claim.need));
        }

        let mut usage = Self::of_hold(bidder, namespace);
        usage.total.add(&others);
        for claim in successors {
            usage.add(&claim.need, &claim.takes_over);
        }
        usage
    }

    /// The total of [`Usage::of`], counted claim by claim.
    pub fn recount(bidder: &'a Bidder, namespace: &'a str) -> Resources {
        let mut usage = Self::of_hold(bidder, namespace);
        for claim in bidder.claims.values().map(|mine| &mine.claim) {
            if !claim.state.has_ended() && claim.task.app.namespace == namespace {
                usage.add(&claim.need, &claim.takes_over);
            }
        }
        usage.total
    }

    fn of_hold(bidder: &'a Bidder, namespace: &'a str) -> Self {
        let hold = bidder.hold.as_ref().filter(|hold| hold.app.namespace == namespace);
        let on_hold = hold.map(LocalHold::amounts).unwrap_or_default();
        Self { bidder, namespace, total: on_hold.clone(), unclaimed: BTreeMap::new(), on_hold }
    }

    fn live(&self, id: &ClaimId) -> Option<&'a Claim> {
        self.bidder.claims.get(id).map(|mine| &mine.claim).filter(|claim| !claim.state.has_ended())
    }

    /// Adds a task that starts after `victims` have ended, and so reuses their rights.
    fn add(&mut self, need: &Resources, victims: &[ClaimId]) {
        let mut need = quota_amounts(need);
        for id in victims {
            // A victim that waits for victims of its own may not hold any rights.
            let holds = |victim: &&Claim| {
                victim.task.app.namespace == self.namespace
                    && victim.takes_over.iter().all(|id| self.live(id).is_none())
            };
            let Some(victim) = self.live(id).filter(holds) else { continue };
            let unclaimed = self.unclaimed.entry(*id).or_insert_with(|| quota_amounts(&victim.need));
            let reused = unclaimed.least(&need);
            unclaimed.sub(&reused);
            need.sub(&reused);
        }
        self.total.add(&need);
    }

    /// Adds one copy of a reservation.
    fn add_copy(&mut self, reservation: &Reservation, copy: usize) {
        let mut need = reservation.need_of(copy);
        if self.bidder.hold.as_ref().is_some_and(|hold| hold.is_for(&reservation.app, &reservation.service)) {
            need = quota_amounts(&need);
            inherit(&mut self.on_hold, &mut need);
        }
        self.add(&need, reservation.victims.get(copy).map_or(&[][..], Vec::as_slice));
    }

    /// The total with the first `copies` copies of a reservation.
    pub fn with(mut self, reservation: &Reservation, copies: usize) -> Resources {
        (0..copies).for_each(|copy| self.add_copy(reservation, copy));
        self.total
    }
}

impl Agent {
    /// Reduces a bid to the copies for which this machine has rights or expects to get them.
    pub(in crate::brain::agent) fn within_rights(
        &mut self,
        env: &Env,
        solicit: &Solicit,
        response: BidResponse,
    ) -> BidResponse {
        if solicit.need.0.is_empty() {
            // A system task must not become the unit in which this machine keeps spare rights for services.
            return response;
        }
        let namespace = &solicit.app.namespace;
        let BidResponse::Bid(bid) = &response else { return response };
        let (Some(at), Some(reservation)) = (self.situation(env, namespace), self.bidder.reservation(&bid.bid)) else {
            return response;
        };
        let state = self.rights.of(namespace, env.cx.now().ms);
        let mut usage = Usage::of(&self.bidder, namespace);
        let mut first_short = None;
        for copy in 0..bid.count {
            usage.add_copy(reservation, copy as usize);
            first_short = first_short.or_else(|| Some((copy, state.holder.shortfall(&at, &usage.total)?)));
        }
        let wanted = first_short.is_some().then_some(usage.total);
        self.note_demand(env, namespace, &at, &solicit.need, wanted);
        match first_short {
            None => response,
            Some((0, shortfall)) => {
                self.bidder.withdraw(&bid.bid);
                BidResponse::Decline(Decline { auction: solicit.auction, reason: DeclineReason::Rights(shortfall) })
            }
            Some((count, _)) => BidResponse::Bid(Bid { count, ..bid.clone() }),
        }
    }

    /// Whether this machine's rights cover an award. If not, the award waits for a draw or is rejected.
    pub(in crate::brain::agent) fn has_rights_for(
        &mut self,
        env: &mut Env,
        steward: PeerId,
        award: &Arc<Award>,
        reservation: &Reservation,
    ) -> bool {
        let namespace = &award.app.namespace;
        if env.state.index().namespaces.get(namespace).is_none() {
            // The namespace's record may be in transit, and may set a hard limit.
            self.reject_award(env, steward, award);
            return false;
        }
        let Some(at) = self.situation(env, namespace) else { return true };
        let after = Usage::of(&self.bidder, namespace).with(reservation, award.slots.len());
        let now = env.cx.now().ms;
        let state = self.rights.of(namespace, now);
        if state.holder.deficit(&at, &after).0.is_empty() || env.cx.has(InjectedBug::SpendUndrawn) {
            return true;
        }
        if state.holder.is_cut_off() {
            self.reject_award(env, steward, award);
        } else if state.awards.iter().all(|(_, waiting)| waiting.bid != award.bid) {
            state.awards.push((steward, award.clone()));
            self.rights.schedule(namespace, now);
        }
        false
    }

    /// Rejects an award for which there are no rights. The steward's next auction gets a lower bid.
    pub(super) fn reject_award(&mut self, env: &mut Env, steward: PeerId, award: &Award) {
        let (auction, bid) = (award.auction, award.bid);
        // The award may have been resent and accepted while it waited.
        if self.bidder.claims_of(&bid).is_none() {
            self.released(env, &Release { auction, bid });
            env.cx.send(steward, Message::Verdict(AwardResult { auction, bid, answer: Err(NackReason::NoRoom) }));
        }
    }

    /// Declines a preparation if the replacement would lack rights even after the old task has ended.
    pub(in crate::brain::agent) fn decline_without_rights(
        &mut self,
        env: &Env,
        task: &TaskId,
        prepare: &Prepare,
    ) -> Option<DeclineReason> {
        let namespace = &task.app.namespace;
        let at = self.situation(env, namespace)?;
        let entries = env.state.index().slots(&task.app, &task.service)?.get(&task.slot)?;
        let old = entries.iter().find(|old| old.claim.id == prepare.replaces && !old.claim.state.has_ended())?;
        let holder = &self.rights.of(namespace, env.cx.now().ms).holder;
        let mut need = quota_amounts(&prepare.solicit.need);
        if old.owner != env.cx.me() && !holder.is_cut_off() {
            // The old task's machine returns these rights through the lock group.
            need.sub(&quota_amounts(&old.claim.need));
        }
        let mut usage = Usage::of(&self.bidder, namespace);
        usage.add(&need, &[&[prepare.replaces][..], &prepare.outgoing[..]].concat());
        let shortfall = holder.shortfall(&at, &usage.total);
        let wanted = shortfall.is_some().then_some(usage.total);
        self.note_demand(env, namespace, &at, &prepare.solicit.need, wanted);
        shortfall.map(DeclineReason::Rights)
    }

    /// Whether this machine's rights cover the growth of a running task. If not, it asks for more.
    pub(in crate::brain::agent) fn has_rights_to_grow(
        &mut self,
        env: &Env,
        namespace: &str,
        growth: &Resources,
    ) -> bool {
        let Some(at) = self.situation(env, namespace) else { return true };
        let mut after = at.used.clone();
        after.add(growth);
        let holder = &self.rights.of(namespace, env.cx.now().ms).holder;
        if holder.deficit(&at, &after).0.is_empty() {
            return true;
        }
        let wanted = holder.shortfall(&at, &after).map(|_| after);
        self.note_demand(env, namespace, &at, growth, wanted);
        false
    }

    /// Whether a claim from before a restart may start. It may not if its rights ended with a reboot or a repair.
    pub(super) fn has_rights_to_resume(&self, env: &Env, id: &ClaimId) -> bool {
        let Some(namespace) = self.bidder.claims.get(id).map(|mine| &mine.claim.task.app.namespace) else {
            return false;
        };
        let Some(at) = self.situation(env, namespace) else { return true };
        let rights = self.rights.namespaces.get(namespace).map(|state| &state.holder.rights);
        limited(&at.used, &at.limit).0.iter().all(|(name, used)| rights.is_some_and(|all| all.get(name) >= *used))
    }
}
