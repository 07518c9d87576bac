//! Handles the capacity that a machine offers for a pending service without being asked.

use super::release_bid;
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::brain::steward::Steward;
use crate::brain::steward::frameworks::framework_slots;
use crate::brain::steward::pacing::{UNPACED_SIZE_MAX, app_size};
use crate::brain::volumes;
use crate::market::auction::Auction;
use crate::model::rank::Rank;
use crate::model::{AppSpec, Mode, ServiceSpec};
use crate::wire::market::{Bid, Offer, Slot};

impl Steward {
    /// Handles a machine's offer: adds it to an open auction, awards slots to it directly, or releases it.
    pub(in crate::brain) fn offered(&mut self, env: &mut Env, journals: &mut Journals, from: PeerId, offer: Offer) {
        if self.outstanding.contains_key(&offer.bid.bid) {
            return;
        }

        let app = &offer.app;
        let name = offer.service.as_str();
        let document = env.state.documents().get(app).filter(|document| !document.deleted);
        let spec = document.map(|document| document.spec.clone());
        let service = spec.as_ref().and_then(|spec| spec.services.get(name));
        let settled = self.stewarded.get_mut(app).filter(|stewarded| stewarded.settle_until.is_none());
        let waiting = settled.and_then(|stewarded| stewarded.waiting.get_mut(name));
        let (Some(waiting), Some(spec), Some(service)) = (waiting, &spec, service) else {
            return release_bid(&mut env.cx, from, &offer.bid);
        };

        // Whatever happens to this offer, capacity is free again. A gang backs off, because the capacity may be too
        // little and a retry solicits every machine.
        let now_ms = env.cx.now().ms;
        waiting.wake();
        waiting.again_ms = if service.gang { waiting.soon(now_ms) } else { now_ms };
        let rank = waiting.rank;

        if !can_use_offer(env, &from, &offer, service) {
            release_bid(&mut env.cx, from, &offer.bid);
        } else if let Some(id) = self.auction_of(app, name, offer.revision) {
            // An auction is open, so count the offer as a bid. Releasing it would give the capacity to lower-ranked
            // work.
            self.add_offer_as_bid(&mut env.cx, id, from, offer.bid);
        } else if app_size(env, app) > UNPACED_SIZE_MAX {
            // The app's next reconciliation solicits the machine.
            release_bid(&mut env.cx, from, &offer.bid);
        } else {
            let slots = self.slots_for_offer(env, journals, &offer, spec, service, rank);
            self.time_scheduling(env, rank, slots.len());

            if slots.is_empty() {
                release_bid(&mut env.cx, from, &offer.bid);
            } else {
                let is_gang = false;
                self.give(env, journals, from, offer.bid.auction, offer.bid.bid, app, name, service, is_gang, slots);
            }
        }

        env.dirty.mark_app(offer.app);
    }

    /// The open auction for a service, if there is one.
    fn auction_of(&self, app: &AppId, service: &str, revision: u64) -> Option<u64> {
        let is_for_service = |auction: &Auction| {
            auction.app == *app && auction.service == service && auction.revision == revision && !auction.moves
        };
        self.auctions.iter().find(|(_, auction)| is_for_service(auction)).map(|(id, _)| *id)
    }

    /// Adds an unsolicited offer to an open auction as an ordinary bid.
    fn add_offer_as_bid(&mut self, cx: &mut Context, id: u64, from: PeerId, bid: Bid) {
        let Some(auction) = self.auctions.get_mut(&id) else { return };
        if auction.bids.contains_key(&from) {
            return release_bid(cx, from, &bid);
        }

        auction.asked.insert(from);
        auction.next.retain(|peer| *peer != from);
        auction.declines.remove(&from);
        auction.bids.insert(from, bid);
        auction.close_early(cx.now().ms);
    }

    /// The missing slots that an offer has room for, and that the quota allows.
    fn slots_for_offer(
        &mut self,
        env: &Env,
        journals: &Journals,
        offer: &Offer,
        spec: &AppSpec,
        service: &ServiceSpec,
        rank: Rank,
    ) -> Vec<Slot> {
        let app = &offer.app;
        let name = offer.service.as_str();
        let mut slots = if app.is_framework() {
            framework_slots(env, journals, app, name)
        } else {
            self.plan(env, app, spec, name).missing
        };

        let is_replacing = |slot: &Slot| self.prepared_on(app, name, offer.revision, &slot.slot).is_some();
        let allowed = match self.allowance(env, app, name, service, Some(rank)) {
            None => u32::MAX,
            // The room of a task that has just stopped belongs to its prepared replacement.
            Some(_) if slots.iter().any(is_replacing) => 0,
            Some(allowance) => allowance.copies,
        };

        slots.truncate(offer.bid.count.min(allowed) as usize);
        self.with_volumes(env, app, spec, name, &mut slots);
        slots
    }
}

/// Whether the tasks of a service may go to a machine because of its offer.
fn can_use_offer(env: &Env, machine: &PeerId, offer: &Offer, service: &ServiceSpec) -> bool {
    // A global service solicits each machine separately, and so do sidecars and replicas with their own volumes.
    let is_pinned =
        service.mode == Mode::Global || service.container.mounts.has_per_replica() || service.sidecar_of().is_some();

    // A machine that has just joined may not know yet that the volume exists, and would create an empty one.
    let is_astray = volumes::astray(env, machine, service.container.mounts.names(&offer.app)).is_some();

    !service.gang && !is_pinned && !is_astray && service.revision() == offer.revision
}
