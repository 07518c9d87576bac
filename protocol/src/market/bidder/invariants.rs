//! Checks the bidder's accounting in debug builds. No check costs more than the operation that calls it.

use super::{Bidder, RESERVATIONS_MAX, Reservation, WAITING_MAX};
use crate::base::ids::ClaimId;
use crate::model::Resources;

impl Bidder {
    /// Checks a new reservation of up to `most` copies. `taken` is what the bid must not use.
    pub(super) fn assert_fits(&self, reservation: &Reservation, most: u32, taken: &Resources) {
        debug_assert!((1..=most).contains(&reservation.count), "a bid has one copy or more, and no more than may run");

        let mut reserved = Resources::default();
        for open in self.reservations.values() {
            reserved.add(&open.held);
        }
        debug_assert_eq!(self.reserved, reserved, "a new bid takes account of every open one");

        // Shares of GPUs do not add up to an amount that one GPU must have free.
        if reservation.victims.is_empty() && !self.capacity.has_gpus() {
            let lacking = self.capacity.lacks(taken, &reservation.held);
            debug_assert_eq!(lacking, None, "a bid without victims reserves only free capacity");
        }
    }

    /// Checks the reservations and the waiting solicitations.
    pub(super) fn assert_open_bids(&self) {
        debug_assert!(self.reservations.len() <= RESERVATIONS_MAX, "the number of reservations is bounded");
        debug_assert!(self.waiting.len() <= WAITING_MAX, "the number of waiting solicitations is bounded");
        debug_assert!(
            self.offered.iter().all(|bid| self.reservations.contains_key(bid)),
            "every offer has a reservation"
        );
    }

    /// Checks the claims that may start because another one has ended.
    pub(super) fn assert_victims_ended(&self, unblocked: &[ClaimId]) {
        let has_ended = |id: &ClaimId| self.claims.get(id).is_none_or(|victim| victim.claim.state.has_ended());
        for successor in unblocked.iter().filter_map(|id| self.claims.get(id)) {
            debug_assert!(
                successor.claim.takes_over.iter().all(has_ended),
                "a claim starts only after all its victims have ended"
            );
        }
    }
}
