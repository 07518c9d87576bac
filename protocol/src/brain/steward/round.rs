//! Spreads the reconciliation of many due apps over several ticks.
//!
//! Heartbeats, leases and the ends of tasks are handled between ticks, so a tick must be short however many apps are
//! due. `pacing` bounds the size of the apps, but an app also has a fixed cost, and a slow machine takes longer than
//! its estimate.
//!
//! The apps that are due form a *round*. The next round begins only when it is complete, so no app starves.
//!
//! Due auctions have a budget too. While some are left over, no app is reconciled. Reconciliation opens auctions, so
//! their backlog could otherwise grow until the bids expire.

use std::collections::VecDeque;

use crate::base::ids::AppId;

/// Maximum number of reconciliations at one reading of the clock. All ticks of a trigger share that reading.
const BUDGET: u32 = 32;
/// Maximum number of due auctions that are handled at one reading of the clock.
pub(super) const AUCTIONS_BUDGET: u32 = 64;

/// The apps that are due and have not been reconciled yet.
#[derive(Debug, Default)]
pub(super) struct Round {
    apps: VecDeque<AppId>,
    /// When the round began, in monotonic ms.
    began_ms: u64,
    /// When its first app became due, in monotonic ms.
    due_ms: u64,
    /// The monotonic time to which `spent` and `auctions_spent` apply, in ms.
    budget_ms: u64,
    spent: u32,
    auctions_spent: u32,
}

impl Round {
    pub(super) fn is_complete(&self) -> bool {
        self.apps.is_empty()
    }

    /// Begins a round of these apps, in this order. `timer_ms` is the earliest of their timers.
    pub(super) fn begin(&mut self, now_ms: u64, timer_ms: Option<u64>, apps: Vec<AppId>) {
        debug_assert!(self.is_complete());
        self.due_ms = now_ms - self.delay_ms(now_ms, timer_ms);
        self.began_ms = now_ms;
        self.apps = apps.into();
    }

    /// How long the due apps have waited, in ms. `timer_ms` is the earliest timer of the apps outside the round.
    pub(super) fn delay_ms(&self, now_ms: u64, timer_ms: Option<u64>) -> u64 {
        if !self.is_complete() {
            return now_ms.saturating_sub(self.due_ms);
        }
        // A timer can be set to a time in the past. The last round took all that were due at its start.
        timer_ms.map_or(0, |timer_ms| now_ms.saturating_sub(timer_ms.max(self.began_ms)))
    }

    /// Takes the next app, unless the budget is spent.
    pub(super) fn take(&mut self, now_ms: u64) -> Option<AppId> {
        self.renew_budget(now_ms);
        if self.spent == BUDGET {
            return None;
        }

        let app = self.apps.pop_front()?;
        self.spent += 1;
        Some(app)
    }

    /// Counts one due auction. Returns false if it must wait for the clock to advance.
    pub(super) fn admit_auction(&mut self, now_ms: u64) -> bool {
        self.renew_budget(now_ms);
        if self.auctions_spent == AUCTIONS_BUDGET {
            self.spent = BUDGET;
            return false;
        }

        self.auctions_spent += 1;
        true
    }

    /// When an auction with this deadline can be handled, in monotonic ms.
    pub(super) fn auction_deadline(&self, deadline_ms: u64) -> u64 {
        if self.auctions_spent == AUCTIONS_BUDGET { deadline_ms.max(self.budget_ms + 1) } else { deadline_ms }
    }

    fn renew_budget(&mut self, now_ms: u64) {
        if now_ms != self.budget_ms {
            self.budget_ms = now_ms;
            self.spent = 0;
            self.auctions_spent = 0;
        }
    }

    /// When an incomplete round continues, in monotonic ms.
    pub(super) fn deadline(&self) -> Option<u64> {
        (!self.is_complete()).then_some(self.budget_ms + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::app;

    fn take_all(round: &mut Round, now_ms: u64) -> Vec<AppId> {
        std::iter::from_fn(|| round.take(now_ms)).collect()
    }

    #[test]
    fn a_long_round_continues_in_order_when_the_clock_advances() {
        let apps: Vec<AppId> = (0..2 * BUDGET).map(|number| app(&format!("app{number}"))).collect();
        let (first, second) = apps.split_at(BUDGET as usize);
        let mut round = Round::default();
        round.begin(7, Some(7), apps.clone());

        assert_eq!(take_all(&mut round, 7), first);
        assert_eq!(round.take(7), None, "another tick of the same trigger gets no new budget");
        assert_eq!(round.deadline(), Some(8));
        assert_eq!(take_all(&mut round, 8), second);
        assert_eq!(round.deadline(), None);

        round.begin(8, Some(8), vec![app("late")]);
        assert_eq!(round.take(8), None, "nor does another round");
        assert_eq!(round.deadline(), Some(9));
    }

    #[test]
    fn apps_wait_while_auctions_are_left_over() {
        let mut round = Round::default();
        round.begin(7, Some(7), vec![app("a"), app("b")]);
        assert!((0..AUCTIONS_BUDGET).all(|_| round.admit_auction(7)));
        assert_eq!(round.take(7), Some(app("a")), "no auction is left over yet");

        assert!(!round.admit_auction(7));
        assert_eq!(round.take(7), None);
        assert_eq!((round.auction_deadline(5), round.auction_deadline(9), round.deadline()), (8, 9, Some(8)));

        assert!(round.admit_auction(8));
        assert_eq!(round.take(8), Some(app("b")));
    }

    #[test]
    fn the_delay_counts_from_when_an_app_became_due() {
        let mut round = Round::default();
        round.begin(100, Some(90), vec![app("a")]);
        assert_eq!(round.delay_ms(150, None), 60);

        assert_eq!(take_all(&mut round, 150), [app("a")]);
        assert_eq!(round.delay_ms(150, None), 0);
        assert_eq!(round.delay_ms(150, Some(200)), 0);
        assert_eq!(round.delay_ms(150, Some(120)), 30);
        assert_eq!(round.delay_ms(150, Some(0)), 50, "this timer was set during the round");
    }
}
