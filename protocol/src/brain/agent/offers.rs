//! Offers freed capacity to pending services in priority order.
//!
//! Only the machine can enforce this order, because stewards do not coordinate. Each steward records the services that
//! it could not place. A machine with capacity for one of them reserves it briefly and offers it to the steward of the
//! first in the queue. Work further back in the queue gets the remainder or waits.

use std::sync::Arc;

use super::Agent;
use super::holds::keeps_room_here;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::index::Queued;
use crate::market::bidder::BidResponse;
use crate::membership::State;
use crate::model::app::NAMESPACE;
use crate::model::rank::Rank;
use crate::model::{Machine, Mode, Resources, ServiceRef, ServiceSpec};
use crate::wire::Message;
use crate::wire::market::{Offer, Solicit};

/// Maximum number of pending services considered in one pass.
pub(super) const CANDIDATES_MAX: usize = 64;
/// Maximum number of queue entries scanned in one pass. Entries of former stewards are skipped.
pub(super) const SCANNED_MAX: usize = 1_024;
/// Maximum number of offers in one pass.
pub(super) const OFFERS_MAX: usize = 8;
/// Minimum interval between offers for one service, in ms. If an offer was not taken, something else blocks its
/// steward.
const OFFER_AGAIN_MS: u64 = 2_000;
/// The round trips that an offer lasts. It may have to open a connection, and may join an auction that waits for others.
const OFFER_ROUND_TRIPS: u64 = 12;

impl Agent {
    /// Offers free capacity to pending services.
    pub(super) fn offer_capacity(&mut self, env: &mut Env) {
        self.offer(env, None);
    }

    /// Offers capacity to the pending services that outrank a solicitation. The solicitation gets the remainder.
    /// If namespaces compete, returns the number of tasks that are left for it.
    pub(super) fn offer_before(&mut self, env: &mut Env, solicit: &Solicit) -> Option<u32> {
        self.offer(env, Some(solicit))
    }

    fn offer(&mut self, env: &mut Env, before: Option<&Solicit>) -> Option<u32> {
        env.state.requeue_parked(env.peers.members().epoch(), |steward| {
            env.peers.members().state(steward) <= State::Suspect
        });
        if env.state.index().queue.is_empty() || self.bidder.closed.is_some() {
            return None;
        }
        let now = env.cx.now().ms;
        self.offered.retain(|_, until_ms| *until_ms > now);
        env.review_kept_rooms();
        if before.is_some_and(|solicit| keeps_room_here(env, &solicit.app, &solicit.service)) {
            return None;
        }
        self.offer_to_tied(env, before);
        if env.shares().is_some() {
            if let Some(solicit) = before {
                return self.offer_in_turn(env, before, solicit.need.is_spare());
            }
            self.offer_in_turn(env, None, false);
            if super::spare::is_spare_queued(env) {
                self.offer_in_turn(env, None, true);
            }
            return None;
        }
        let mut waits = first_in_queue(env, before);
        if env.cx.has(InjectedBug::JumpTheQueue) {
            waits.reverse();
        }
        if waits.is_empty() {
            return None;
        }

        // On a full machine nothing fits, so add up what is taken again only after an offer may have changed it.
        let mut taken = self.bidder.taken(&Resources::default());
        let mut offers = 0;
        for entry in waits {
            let (_, app, service, _) = &entry;
            let spec = env.state.desired_service(app, service);
            let fits = spec.is_some_and(|spec| self.bidder.copies_beside(&taken, &spec.need(), 1) > 0);
            if fits && offers < OFFERS_MAX && !self.offered.contains_key(&(app.clone(), service.clone())) {
                offers += usize::from(self.make_offer(env, entry, u32::MAX));
                taken = self.bidder.taken(&Resources::default());
            }
        }
        None
    }

    /// Offers capacity for at most `most` tasks of a pending service. Returns whether it did.
    pub(super) fn make_offer(&mut self, env: &mut Env, (rank, app, service, steward): Queued, most: u32) -> bool {
        let Some(offer) = self.offer_to(env, steward, rank, &app, &service, most) else { return false };
        self.pause_offers(env, app, service);
        env.cx.send(steward, Message::Offer(offer));
        true
    }

    /// Makes no further offer to a service for a while.
    pub(super) fn pause_offers(&mut self, env: &Env, app: AppId, service: String) {
        self.offered.insert((app, service), env.cx.now().ms + env.wait_for_all_ms(OFFER_AGAIN_MS, OFFER_ROUND_TRIPS));
    }

    /// Reserves capacity for a pending service. Returns `None` if the service does not fit or must be placed in another
    /// way.
    fn offer_to(
        &mut self,
        env: &mut Env,
        steward: PeerId,
        rank: Rank,
        app: &AppId,
        service: &str,
        most: u32,
    ) -> Option<Offer> {
        let document = env.state.documents().get(app).filter(|document| !document.deleted)?;
        let spec = document.spec.clone();
        let spec = spec.services.get(service)?;
        if spec.mode == Mode::Global && !self.lacks_own(env, app, service, spec) {
            return None;
        }
        if spec.container.mounts.has_per_replica() && !rules::may_host_replica(env, app, service, spec) {
            return None;
        }
        if !self.bidder.has_room(&spec.need()) || env.peers.members().state(&steward) != State::Alive {
            return None;
        }
        // A gang needs all its capacity at once. The offer only prompts its steward to solicit every machine.
        let pending = env.state.index().stewardships.get(app)?.get(&steward)?.pending.iter();
        let count = pending.filter(|pending| pending.service == service).map(|pending| pending.count).next()?;
        let auction = env.cx.draw() | 1 << 63;
        // An unsolicited offer never preempts.
        let solicit = Solicit {
            priority: i32::MIN,
            rank,
            ..rules::solicit_for(env, auction, app, service, spec, count.min(most))
        };
        let BidResponse::Bid(bid) = self.compute_bid(env, steward, &Arc::new(solicit), env.cx.now().ms) else {
            return None;
        };
        self.bidder.keep_for_offer(&bid.bid, env.cx.now().ms);
        let least_ms = env.wait_for_ms(&steward, 0, OFFER_ROUND_TRIPS);
        self.bidder.keep_until(&bid.bid, env.cx.now().ms + env.wait_for_all_ms(least_ms, OFFER_ROUND_TRIPS));
        Some(Offer { app: app.clone(), service: service.to_string(), revision: spec.revision(), bid })
    }

    /// Whether this machine is eligible for a global service and has none of its tasks.
    pub(super) fn lacks_own(&self, env: &Env, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
        let own = ServiceRef { app: app.name.clone(), service: name.to_string() };
        let takes = |machine: &Arc<Machine>| rules::passed_over(env, app, &env.cx.me(), machine, service, 0).is_none();
        self.bidder.tasks_of(&app.namespace, &own) == 0
            && env.state.index().machines.get(&env.cx.me()).is_some_and(takes)
    }
}

/// Returns the pending services that their current steward recorded and that outrank the solicitation, if one is
/// given.
fn first_in_queue(env: &mut Env, before: Option<&Solicit>) -> Vec<Queued> {
    let before = before.map(|solicit| (solicit, env.rank_in_turn(&solicit.app, &solicit.service, solicit.rank)));
    let goes_before = |(rank, app, service, _): &&Queued| {
        before.is_none_or(|(solicit, own)| *rank < own && (solicit.app != *app || solicit.service != *service))
    };

    // A cluster without accounts has only the default namespace.
    let in_turn = env.queue_in_turn(NAMESPACE);
    let by_rank = env.state.index().queue.iter().take(if in_turn.is_some() { 0 } else { SCANNED_MAX });

    let (mut waits, mut left_behind) = (Vec::new(), Vec::new());
    for one in in_turn.into_iter().flatten().chain(by_rank).take_while(goes_before) {
        let (_, app, _, steward) = one;
        if env.steward_of(app) == Some(*steward) {
            waits.push(one.clone());
        } else if env.peers.members().state(steward) > State::Suspect {
            left_behind.push(one.clone());
        }
        if waits.len() == CANDIDATES_MAX {
            break;
        }
    }
    if !left_behind.is_empty() {
        env.state.park_pending(left_behind);
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ChangeId;
    use crate::brain::context::Urgency;
    use crate::brain::edits;
    use crate::brain::test_support::{app, founder};
    use crate::effect::Effect;
    use crate::ledger::Edit;
    use crate::ledger::index::{Pending, Stewardship};
    use crate::model::AppSpec;

    /// A stewardship record with services that have been pending since `since`.
    fn waits(services: impl Iterator<Item = String>, since: u64) -> Stewardship {
        let (need, rank) = (Resources::of(100, 1), Rank::of(0, since, since));
        let pending = |service| Pending {
            service,
            count: 1,
            need: need.clone(),
            priority: 0,
            rank,
            reasons: vec![],
            at_limit: false,
        };
        Stewardship { pending: services.map(pending).collect(), ..Stewardship::default() }
    }

    #[test]
    fn pending_services_of_a_dead_steward_do_not_block_offers() {
        let mut brain = founder();
        brain.agent.bidder.closed = None;
        brain.agent.bidder.capacity = Resources::of(1_000, 1 << 30);
        let web = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        edits::edit(&mut brain.env, &app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
        let left_behind = (0..SCANNED_MAX).map(|n| n.to_string());
        brain.index_mut().stewardship(PeerId([9; 32]), app("old"), waits(left_behind, 1));
        let me = brain.me();
        brain.index_mut().stewardship(me, app("shop"), waits(["web".to_string()].into_iter(), 2));
        // One pass skips at most `SCANNED_MAX` entries.
        (0..2).for_each(|_| brain.agent.offer_capacity(&mut brain.env));
        let is_offer = |effect: &&Effect| matches!(effect, Effect::Send { message: Message::Offer(_), .. });
        assert_eq!(brain.env.cx.take_effects().iter().filter(is_offer).count(), 1);

        // The steward is back. The queue notices that only when the membership epoch changes.
        let epoch = brain.env.peers.members().epoch();
        for (epoch, waiting) in [(epoch, 1), (epoch + 1, 1 + SCANNED_MAX)] {
            brain.index_mut().look_again(epoch, |_| true);
            assert_eq!(brain.env.state.index().queue.len(), waiting);
        }
    }
}
