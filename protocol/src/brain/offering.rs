//! Room that comes free, and who gets it: the order of what waits is enforced here, at the machine, the only place
//! where it can be.
//!
//! Every steward writes down what it could not place. A machine with room for some of that keeps the room for a moment
//! and offers it to the steward of what goes first; work that goes after it gets what is left, or waits.

use std::sync::Arc;

use rand_chacha::rand_core::RngCore;

use super::Brain;
use crate::base::ids::{AppId, PeerId};
use crate::base::injected_bug::Plant;
use crate::ledger::index::Queued;
use crate::market::bidder::Answer;
use crate::membership::State;
use crate::model::rank::Rank;
use crate::model::{Machine, Mode, Other, ServiceSpec};
use crate::wire::Message;
use crate::wire::market::{Offer, Release, Solicit};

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
        self.readings.look_again(self.members.epoch(), |steward| self.members.state(steward) <= State::Suspect);
        if self.readings.queue.is_empty() || self.bidder.closed.is_some() {
            return;
        }
        let now = self.now.ms;
        self.machine.offered.retain(|_, until_ms| *until_ms > now);
        let mut waits = self.first_in_queue(before);
        if self.has(Plant::JumpTheQueue) {
            waits.reverse();
        }
        let mut offers = 0;
        for (rank, app, service, steward) in waits {
            if offers == OFFERS_MAX {
                return;
            }
            let key = (app, service);
            if self.machine.offered.contains_key(&key) {
                continue;
            }
            if let Some(offer) = self.offer_to(steward, rank, &key.0, &key.1) {
                offers += 1;
                self.machine.offered.insert(key, now + OFFER_AGAIN_MS);
                self.send(steward, Message::Offer(offer));
            }
        }
    }

    /// What waits by the word of who stewards it, and goes before a solicitation.
    fn first_in_queue(&mut self, before: Option<&Solicit>) -> Vec<Queued> {
        let goes_before = |(rank, app, service, _): &&Queued| {
            before.is_none_or(|solicit| *rank < solicit.rank && (solicit.app != *app || solicit.service != *service))
        };
        let (mut waits, mut left_behind) = (Vec::new(), Vec::new());
        for one in self.readings.queue.iter().take(SEARCHED_MAX).take_while(goes_before) {
            let (_, app, _, steward) = one;
            if self.steward_of(app) == Some(*steward) {
                waits.push(one.clone());
            } else if self.members.state(steward) > State::Suspect {
                left_behind.push(one.clone());
            }
            if waits.len() == LOOKED_AT_MAX {
                break;
            }
        }
        if !left_behind.is_empty() {
            self.readings.pass_over(left_behind);
        }
        waits
    }

    /// Room for what waits, kept for a moment; `None` where it does not fit, or has to be asked for in another way.
    fn offer_to(&mut self, steward: PeerId, rank: Rank, app: &AppId, service: &str) -> Option<Offer> {
        let document = self.documents.get(app).filter(|document| !document.deleted)?;
        let spec = document.spec.clone();
        let spec = spec.services.get(service)?;
        if spec.mode == Mode::Global && !self.lacks_own(app, service, spec) {
            return None;
        }
        if !self.bidder.has_room(&spec.need()) || self.members.state(&steward) != State::Alive {
            return None;
        }
        // A gang needs all its room at once: its steward is told that some is free, and asks everybody.
        let pending = self.readings.stewardships.get(app)?.get(&steward)?.pending.iter();
        let count = pending.filter(|pending| pending.service == service).map(|pending| pending.count).next()?;
        let auction = self.rng.next_u64() | 1 << 63;
        // Nobody is ended for work that did not ask for it.
        let solicit = Solicit { priority: i32::MIN, rank, ..self.solicit_for(auction, app, service, spec, count) };
        let Answer::Bid(bid) = self.answer_to(steward, &Arc::new(solicit), self.now.ms) else { return None };
        self.bidder.keep_for_offer(&bid.bid, self.now.ms);
        Some(Offer { app: app.clone(), service: service.to_string(), revision: spec.revision(), bid })
    }

    /// Whether a service that is to be on each machine is not on this one, and would be taken.
    fn lacks_own(&self, app: &AppId, name: &str, service: &ServiceSpec) -> bool {
        let own = Other { app: app.name.clone(), service: name.to_string() };
        let takes = |machine: &Arc<Machine>| self.passed_over(app, &self.me, machine, service, 0).is_none();
        self.bidder.tasks_of(&app.namespace, &own) == 0 && self.readings.machines.get(&self.me).is_some_and(takes)
    }

    /// A machine has room for what waits here.
    pub(super) fn offered(&mut self, from: PeerId, offer: Offer) {
        let Offer { app, service, revision, bid } = offer;
        if self.stewards.outstanding.contains_key(&bid.bid) {
            return;
        }
        let now = self.now.ms;
        let release = Message::Release(Release { auction: bid.auction, bid: bid.bid });
        let spec = self.documents.get(&app).filter(|doc| !doc.deleted).map(|doc| doc.spec.clone());
        let service_spec = spec.as_ref().and_then(|spec| spec.services.get(&service));
        let tended = self.stewards.tended.get_mut(&app);
        let waiting = tended.filter(|tended| tended.settle_until.is_none()).and_then(|t| t.waiting.get_mut(&service));
        let (Some(waiting), Some(spec), Some(service_spec)) = (waiting, &spec, service_spec) else {
            return self.send(from, release);
        };
        // Whatever becomes of this offer: there is room again. For a gang it may be too little, and all would be asked.
        waiting.again_ms = if service_spec.gang { waiting.soon(now) } else { now };
        // Of a service on each machine, too, every machine is asked for its own.
        if service_spec.gang || service_spec.mode == Mode::Global || service_spec.revision() != revision {
            self.send(from, release);
        } else if let Some(id) = self.auction_of(&app, &service, revision) {
            // Bids are being asked for: this is one, and what is let go would be taken by what goes after it.
            self.bid_unasked(id, from, bid);
        } else {
            let mut slots = self.plan(&app, spec, &service).missing;
            slots.truncate(bid.count as usize);
            self.with_volumes(&app, spec, &service, &mut slots);
            match slots.is_empty() {
                true => self.send(from, release),
                false => self.give(from, bid.auction, bid.bid, &app, &service, service_spec, false, slots),
            }
        }
        self.look_at(app);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ChangeId;
    use crate::brain::auctioning::tests::{app, founder};
    use crate::brain::writer::Urgency;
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
        brain.bidder.closed = None;
        brain.bidder.capacity = Resources::of(1_000, 1 << 30);
        let web = ServiceSpec { image: "host".into(), replicas: 1, ..ServiceSpec::default() };
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        brain.edit(&app("shop"), &Edit::Spec(spec), "test", ChangeId([1; 16]), Urgency::Now);
        let left_behind = (0..SEARCHED_MAX).map(|n| n.to_string());
        brain.readings.stewardship(PeerId([9; 32]), app("old"), waits(left_behind, 1));
        brain.readings.stewardship(brain.me, app("shop"), waits(["web".to_string()].into_iter(), 2));
        // One look passes over so many at most.
        (0..2).for_each(|_| brain.offer_room());
        let is_offer = |effect: &&Effect| matches!(effect, Effect::Send { message: Message::Offer(_), .. });
        assert_eq!(brain.out.iter().filter(is_offer).count(), 1);

        // It has returned, and that is seen when somebody has.
        let epoch = brain.members.epoch();
        for (epoch, waiting) in [(epoch, 1), (epoch + 1, 1 + SEARCHED_MAX)] {
            brain.readings.look_again(epoch, |_| true);
            assert_eq!(brain.readings.queue.len(), waiting);
        }
    }
}
