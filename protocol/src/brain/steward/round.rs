//! Spreads the reconciliation of many due apps over several ticks.
//!
//! Heartbeats, leases and the ends of tasks are handled between ticks, so a tick must be short however many apps are
//! due. `pacing` bounds the size of the apps, but an app also has a fixed cost, and a slow machine takes longer than
//! its estimate.
//!
//! The apps that are due form a *round*. The next round begins only when it is complete, so no app starves.

use std::collections::VecDeque;

use crate::base::ids::AppId;

/// Maximum number of reconciliations at one reading of the clock. All ticks of a trigger share that reading.
const BUDGET: u32 = 32;

/// The apps that are due and have not been reconciled yet.
#[derive(Debug, Default)]
pub(super) struct Round {
    apps: VecDeque<AppId>,
    /// The monotonic time to which `spent` applies, in ms.
    budget_ms: u64,
    spent: u32,
}

impl Round {
    pub(super) fn is_complete(&self) -> bool {
        self.apps.is_empty()
    }

    /// Begins a round of these apps, in this order.
    pub(super) fn begin(&mut self, apps: Vec<AppId>) {
        debug_assert!(self.is_complete());
        self.apps = apps.into();
    }

    /// Takes the next app, unless the budget is spent.
    pub(super) fn take(&mut self, now_ms: u64) -> Option<AppId> {
        if now_ms != self.budget_ms {
            self.budget_ms = now_ms;
            self.spent = 0;
        }
        if self.spent == BUDGET {
            return None;
        }

        let app = self.apps.pop_front()?;
        self.spent += 1;
        Some(app)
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
        round.begin(apps.clone());

        assert_eq!(take_all(&mut round, 7), first);
        assert_eq!(round.take(7), None, "another tick of the same trigger gets no new budget");
        assert_eq!(round.deadline(), Some(8));
        assert_eq!(take_all(&mut round, 8), second);
        assert_eq!(round.deadline(), None);

        round.begin(vec![app("late")]);
        assert_eq!(round.take(8), None, "nor does another round");
        assert_eq!(round.deadline(), Some(9));
    }
}
