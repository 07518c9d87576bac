//! Reservations that follow a plan of [`crate::placement::reclaim`], and the amounts that count for a namespace's limit
//! before they are claimed.

use super::{BidResponse, Bidder, GANG_RESERVATION_MS, Images, RESERVATION_MS, RESERVATIONS_MAX, Reservation, bid_of};
use crate::base::ids::{BidId, PeerId};
use crate::base::time::Now;
use crate::model::namespace::quota_amounts;
use crate::model::{Claim, Resources};
use crate::placement::preemption;
use crate::placement::reclaim::{Host, Step, Victim, inherit};
use crate::placement::shares::times;
use crate::wire::market::{DeclineReason, Solicit, full};

impl Bidder {
    /// The bid that a solicitation already has.
    pub(crate) fn repeated_bid(&self, steward: PeerId, solicit: &Solicit, images: Images<'_>) -> Option<BidResponse> {
        let mut all = self.reservations.iter();
        let (bid, reservation) = all.find(|(_, one)| one.steward == steward && one.auction == solicit.auction)?;
        Some(BidResponse::Bid(bid_of(reservation, *bid, images)))
    }

    /// The number of copies that may run here regardless of free capacity, or the reason why none may.
    pub(crate) fn admits(&self, solicit: &Solicit, images: Images<'_>) -> Result<u32, DeclineReason> {
        match self.reservations.len() < RESERVATIONS_MAX {
            true => self.max_copies(solicit, images),
            false => Err(DeclineReason::Full(full::RESERVED.into())),
        }
    }

    /// This machine as the host of up to `most` solicited tasks. `claims` are its own.
    pub(crate) fn host<'a>(
        &'a self,
        me: PeerId,
        claims: impl Iterator<Item = &'a Claim>,
        solicit: &Solicit,
        most: u32,
    ) -> Host<'a> {
        let mut set_aside = self.earmarked(|task| task.app != solicit.app || task.service != solicit.service);
        set_aside.add(&self.reserved);
        set_aside.add(&self.withheld());
        set_aside.add(&self.held_back);
        let mut host = Host::new(me, &self.capacity, claims, most);
        host.reserve(&set_aside, self.reservations.values().flat_map(|one| one.victims.iter().flatten()).copied());
        host
    }

    /// The reservation for the steps of a plan. Each copy waits for the victims whose resources it uses.
    pub(crate) fn reservation_for(now: Now, steward: PeerId, solicit: &Solicit, steps: &[Step<'_>]) -> Reservation {
        let claims = steps.iter().flat_map(|step| &step.victims).map(|victim| victim.claim);
        let mut reservation = Reservation {
            steward,
            auction: solicit.auction,
            app: solicit.app.clone(),
            service: solicit.service.clone(),
            need: solicit.need.without_gpus(),
            gpus: steps.iter().map(|step| step.gpus.clone()).collect(),
            victims: Vec::new(),
            cost: preemption::cost(claims, now.wall),
            held: Resources::default(),
            count: steps.len() as u32,
            score: 0,
            expires_ms: now.ms + if solicit.gang { GANG_RESERVATION_MS } else { RESERVATION_MS },
        };
        let mut earlier: Vec<Victim<'_>> = Vec::new();
        for (copy, step) in steps.iter().enumerate() {
            let (mut need, mut own) = (reservation.need_of(copy), step.victims.clone());
            let mut victims = Vec::new();
            for Victim { claim, frees } in &mut own {
                inherit(frees, &mut need);
                victims.push(claim.id);
            }
            for Victim { claim, frees } in &mut earlier {
                victims.extend(inherit(frees, &mut need).then_some(claim.id));
            }
            earlier.append(&mut own);
            reservation.victims.push(victims);
            reservation.held.add(&need);
        }
        reservation
    }

    /// Keeps a reservation and returns its bid.
    pub(crate) fn bid_with(&mut self, reservation: Reservation, images: Images<'_>, bid: BidId) -> BidResponse {
        let response = BidResponse::Bid(bid_of(&reservation, bid, images));
        self.reservations.insert(bid, reservation);
        self.recount_reserved();
        #[cfg(debug_assertions)]
        self.assert_open_bids();
        response
    }

    /// Whether the victims of the first `slots` copies still hold their resources. One that has ended has released them
    /// to everyone.
    pub(crate) fn has_victims(&self, reservation: &Reservation, slots: usize) -> bool {
        let mut victims = reservation.victims.iter().take(slots).flatten();
        victims.all(|id| self.claims.get(id).is_some_and(|mine| !mine.claim.state.has_ended()))
    }

    /// The quota amounts of a namespace's open bids.
    pub(crate) fn bid_for(&self, namespace: &str) -> Resources {
        let mut all = Resources::default();
        for one in self.reservations.values().filter(|one| one.app.namespace == namespace) {
            all.add(&times(&quota_amounts(&one.need_of(0)), one.count));
        }
        all
    }

    /// The quota amounts of a namespace's earmarks.
    pub(crate) fn earmarked_for(&self, namespace: &str) -> Resources {
        quota_amounts(&self.earmarked(|task| task.app.namespace == namespace))
    }

    /// The resources that neither claims nor open bids nor earmarks leave to new tasks. Of the ports of claims, it
    /// has only those that `need` names.
    pub(crate) fn unavailable(&self, need: &Resources) -> Resources {
        let mut taken = self.taken(need);
        taken.add(&self.earmarked(|_| true));
        taken
    }

    /// Whether a reservation belongs to an unsolicited offer.
    pub(crate) fn is_offer(&self, bid: &BidId) -> bool {
        self.offered.contains(bid)
    }
}
