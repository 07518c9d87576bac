//! Room that comes free, and who gets it: the order of what waits is enforced here, at the machine, the only place
//! where it can be.
//!
//! Every steward writes down what it could not place. A machine with room for some of that keeps the room for a moment
//! and offers it to the steward of what goes first; work that goes after it gets what is left, or waits.

use std::sync::Arc;

use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::ledger::index::Queued;
use crate::market::bidder::BidResponse;
use crate::membership::State;
use crate::model::rank::Rank;
use crate::model::{Machine, Mode, ServiceRef, ServiceSpec};
use crate::wire::Message;
use crate::wire::market::{Offer, Solicit};

/// The most of what waits that is looked at, at once,
const LOOKED_AT_MAX: usize = 64;
/// and how far into the queue: what is there by the word of one who stewards it no more does not count.
const SEARCHED_MAX: usize = 1_024;
/// The most offers at once.
const OFFERS_MAX: usize = 8;
/// What was offered is not offered again by this machine before this, ms: its steward has something in the way.
const OFFER_AGAIN_MS: u64 = 2_000;

impl Brain {
    /// Offers free room to what waits for it.
    pub(super) fn offer_room(&mut self) {
        self.offer(None);
    }

    /// Offers room to what goes before a solicitation; what is left is for that.
    pub(super) fn offer_before(&mut self, solicit: &Solicit) {
        self.offer(Some(solicit));
    }

    fn offer(&mut self, before: Option<&Solicit>) {
        self.state.requeue_parked(self.cluster.members().epoch(), |steward| {
            self.cluster.members().state(steward) <= State::Suspect
        });
        if self.state.index().queue.is_empty() || self.agent.bidder.closed.is_some() {
            return;
        }
        let now = self.cx.now().ms;
        self.agent.offered.retain(|_, until_ms| *until_ms > now);
        let mut waits = self.first_in_queue(before);
        if self.cx.has(InjectedBug::JumpTheQueue) {
            waits.reverse();
        }
        let mut offers = 0;
        for (rank, app, service, steward) in waits {
            if offers == OFFERS_MAX {
                return;
            }
            let key = (app, service);
            if self.agent.offered.contains_key(&key) {
                continue;
            }
            if let Some(offer) = self.offer_to(steward, rank, &key.0, &key.1) {
                offers += 1;
                self.agent.offered.insert(key, now + OFFER_AGAIN_MS);
                self.cx.send(steward, Message::Offer(offer));
            }
        }
    }

    /// What waits by the word of who stewards it, and goes before a solicitation.
    fn first_in_queue(&mut self, before: Option<&Solicit>) -> Vec<Queued> {
        let goes_before = |(rank, app, service, _): &&Queued| {
            before.is_none_or(|solicit| *rank < solicit.rank && (solicit.app != *app || solicit.service != *service))
        };
        let (mut waits, mut left_behind) = (Vec::new(), Vec::new());
        for one in self.state.index().queue.iter().take(SEARCHED_MAX).take_while(goes_before) {
            let (_, app, _, steward) = one;
            if self.steward_of(app) == Some(*steward) {
                waits.push(one.clone());
            } else if self.cluster.members().state(steward) > State::Suspect {
                left_behind.push(one.clone());
            }
            if waits.len() == LOOKED_AT_MAX {
                break;
            }
        }
        if !left_behind.is_empty() {
            self.state.park_pending(left_behind);
        }
        waits
    }

    /// Room for what waits, kept for a moment; `None` where it does not fit, or has to be asked for in another way.
    fn offer_to(&mut self, steward: PeerId, rank: Rank, app: &AppId, service: &str) -> Option<Offer> {
        let document = self.state.documents().get(app).filter(|document| !document.deleted)?;
        let spec = document.spec.clone();
        let spec = spec.services.get(service)?;
        if spec.mode == Mode::Global && !self.lacks_own(app, service, spec) {
            return None;
        }
        if !self.agent.bidder.has_room(&spec.need()) || self.cluster.members().state(&steward) != State::Alive {
            return None;
        }
        // A gang needs all its room at once: its steward is told that some is free, and asks everybody.
        let pending = self.state.index().stewardships.get(app)?.get(&steward)?.pending.iter();
        let count = pending.filter(|pending| pending.service == service).map(|pending| pending.count).next()?;
        let auction = self.cx.draw() | 1 << 63;
        // Nobody is ended for work that did not ask for it.
        let solicit = Solicit { priority: i32::MIN, rank, ..self.solicit_for(auction, app, service, spec, count) };
        let BidResponse::Bid(bid) = self.answer_to(steward, &Arc::new(solicit), self.cx.now().ms) else { return None };
        self.agent.bidder.keep_for_offer(&bid.bid, self.cx.now().ms);
        Some(Offer { app: app.clone(), service: service.to_string(), revision: spec.revision(), bid })
    }

    /// Whether a service that is to be on each machine is not on this one, and would be taken.
    fn lacks_own(&self, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
        let own = ServiceRef { app: app.name.clone(), service: name.to_string() };
        let takes = |machine: &Arc<Machine>| self.passed_over(app, &self.cx.me(), machine, service, 0).is_none();
        self.agent.bidder.tasks_of(&app.namespace, &own) == 0
            && self.state.index().machines.get(&self.cx.me()).is_some_and(takes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ChangeId;
    use crate::brain::context::Urgency;
    use crate::brain::test_support::{app, founder};
    use crate::effect::Effect;
    use crate::ledger::Edit;
    use crate::ledger::index::{Pending, Stewardship};
    use crate::model::{AppSpec, Resources};

    /// Services that wait since then.
    fn waits(services: impl Iterator<Item = String>, since: u64) -> Stewardship {
        let (need, rank) = (Resources::of(100, 1), Rank::of(0, since, since));
        let pending = |service| Pending { service, count: 1, need: need.clone(), priority: 0, rank, reasons: vec![] };
        Stewardship { pending: services.map(pending).collect(), ..Stewardship::default() }
    }

    #[test]
    fn what_a_dead_steward_left_waiting_is_in_nobodys_way() {
        let mut brain = founder();
        brain.agent.bidder.closed = None;
        brain.agent.bidder.capacity = Resources::of(1_000, 1 << 30);
        let web = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        brain.edit(&app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
        let left_behind = (0..SEARCHED_MAX).map(|n| n.to_string());
        brain.index_mut().stewardship(PeerId([9; 32]), app("old"), waits(left_behind, 1));
        let me = brain.me();
        brain.index_mut().stewardship(me, app("shop"), waits(["web".to_string()].into_iter(), 2));
        // One look passes over so many at most.
        (0..2).for_each(|_| brain.offer_room());
        let is_offer = |effect: &&Effect| matches!(effect, Effect::Send { message: Message::Offer(_), .. });
        assert_eq!(brain.cx.take_effects().iter().filter(is_offer).count(), 1);

        // It has returned, and that is seen when somebody has.
        let epoch = brain.cluster.members().epoch();
        for (epoch, waiting) in [(epoch, 1), (epoch + 1, 1 + SEARCHED_MAX)] {
            brain.index_mut().look_again(epoch, |_| true);
            assert_eq!(brain.state.index().queue.len(), waiting);
        }
    }
}
