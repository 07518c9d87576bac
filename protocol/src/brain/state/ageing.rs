//! Raises the ranks in the queue of pending services as they wait.
//!
//! A rank follows from a priority and the start of the wait, which are both in the steward's record. Each peer therefore
//! ages its own index, and waiting causes no traffic.
//!
//! The start is on the steward's clock, so its clock report gives the present time. If many clocks are wrong, peers
//! disagree even about the majority's time, and new work would look old.

use super::State;
use crate::base::ids::{AppId, PeerId};
use crate::ledger::index::Stewardship;
use crate::model::rank::Rank;

/// How long ranks stay as recorded while their steward's clock is unknown, in ms.
const UNKNOWN_CLOCK_MS: u64 = 10_000;

impl State {
    /// Indexes a stewardship record. Its ranks may be out of date, so the next tick ages them.
    pub(in crate::brain) fn record_stewardship(&mut self, owner: PeerId, app: AppId, stewardship: Stewardship) {
        if !stewardship.pending.is_empty() {
            self.rises.schedule(&app, 0);
        }
        self.index.stewardship(owner, app, stewardship);
    }

    pub(in crate::brain) fn is_ageing_due(&self, now_ms: u64) -> bool {
        self.rises.next().is_some_and(|due_ms| due_ms <= now_ms)
    }

    /// Derives the ranks that are due. `own_wall` is the majority's time at the peer `me`.
    pub(in crate::brain) fn age_queue(&mut self, now_ms: u64, me: PeerId, own_wall: u64) {
        for app in self.rises.take_due(now_ms) {
            let records = self.index.stewardships.get(&app).into_iter().flat_map(|by_owner| by_owner.iter());
            let mut changed = Vec::new();

            for (owner, record) in records.filter(|(_, record)| !record.pending.is_empty()) {
                let wall = if *owner == me { Some(own_wall) } else { self.majority_wall_at(owner, now_ms) };
                let Some(wall) = wall else {
                    self.rises.schedule(&app, now_ms + UNKNOWN_CLOCK_MS);
                    continue;
                };

                // This goes on at the last level, which a wrong clock may have granted.
                for pending in &record.pending {
                    self.rises.schedule(&app, now_ms + pending.rank.rises_in_ms(wall));
                }

                let derived = aged(record, wall);
                if derived != *record {
                    changed.push((*owner, derived));
                }
            }

            for (owner, record) in changed {
                self.index.stewardship(owner, app.clone(), record);
            }
        }
    }

    /// What another peer takes for the majority's time, in ms since the Unix epoch.
    fn majority_wall_at(&self, peer: &PeerId, now_ms: u64) -> Option<u64> {
        let report = self.index.vitals.get(peer)?;
        let ahead_ms = report.signed.vitals.ahead_ms.unwrap_or(0);
        Some(report.wall(now_ms).saturating_add_signed(ahead_ms.saturating_neg()))
    }
}

/// A record with the ranks that its services have at `wall`, on their steward's clock.
pub(in crate::brain) fn aged(record: &Stewardship, wall: u64) -> Stewardship {
    let mut record = record.clone();
    for pending in &mut record.pending {
        let rank = pending.rank;
        pending.rank.level = Rank::of(pending.priority, rank.since, wall).in_tier(rank.is_spare()).level;
    }
    record
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::brain::test_support::{app, founder};
    use crate::ledger::clock_report::SignedClockReport;
    use crate::ledger::index::{Pending, ReceivedClockReport};
    use crate::ledger::record::Signature;
    use crate::model::{ClockReport, Resources};

    const MINUTE_MS: u64 = 60_000;
    const ME: PeerId = PeerId([8; 32]);
    const OTHER: PeerId = PeerId([9; 32]);

    fn waits(priority: i32, since: u64) -> Stewardship {
        let pending = Pending {
            service: "web".into(),
            count: 1,
            need: Resources::of(100, 1),
            priority,
            rank: Rank::of(priority, since, since),
            reasons: Vec::new(),
            at_limit: false,
        };
        Stewardship { pending: vec![pending], ..Stewardship::default() }
    }

    /// Has the other steward report this time at the monotonic time 0.
    fn report(state: &mut State, at: u64, ahead_ms: Option<i64>) {
        let vitals = ClockReport { at, ahead_ms, ..ClockReport::default() };
        let signed = Arc::new(SignedClockReport::new(OTHER, vitals, Signature([0; 64])));
        state.index.vitals.insert(OTHER, ReceivedClockReport { signed, read_ms: 0 });
    }

    fn levels(state: &State) -> Vec<i32> {
        state.index.queue.iter().map(|(rank, ..)| rank.level).collect()
    }

    #[test]
    fn the_queue_ages_without_new_records_until_the_last_level() {
        let mut brain = founder();
        let state = &mut brain.env.state;
        report(state, 0, None);
        state.record_stewardship(ME, app("old"), waits(0, 0));
        state.record_stewardship(OTHER, app("urgent"), waits(1, 4 * MINUTE_MS));

        for (minute, expected) in [
            (4, [("urgent", 1), ("old", 0)]),
            (5, [("old", 1), ("urgent", 1)]),
            (9, [("urgent", 2), ("old", 1)]),
            (600, [("urgent", 10), ("old", 9)]),
        ] {
            state.age_queue(minute * MINUTE_MS, ME, minute * MINUTE_MS);
            let queue: Vec<_> =
                state.index.queue.iter().map(|(rank, app, ..)| (app.name.as_str(), rank.level)).collect();
            assert_eq!(queue, expected, "after {minute} minutes");
        }
    }

    #[test]
    fn only_the_stewards_clock_ages_its_work() {
        let mut brain = founder();
        let state = &mut brain.env.state;
        state.record_stewardship(OTHER, app("new"), waits(0, 0));

        state.age_queue(0, ME, 60 * MINUTE_MS);
        assert_eq!(levels(state), [0], "its clock is unknown");

        report(state, 20 * MINUTE_MS, Some(20 * MINUTE_MS as i64));
        state.age_queue(6 * MINUTE_MS, ME, 66 * MINUTE_MS);
        assert_eq!(levels(state), [1]);
    }

    #[test]
    fn a_corrected_clock_takes_back_the_levels_that_it_has_granted() {
        let mut brain = founder();
        let state = &mut brain.env.state;
        state.record_stewardship(ME, app("old"), waits(0, 0));

        for (minute, wall_minute, expected) in [(0, 60, 9), (6, 6, 1), (10, 10, 2)] {
            assert!(state.is_ageing_due(minute * MINUTE_MS));
            state.age_queue(minute * MINUTE_MS, ME, wall_minute * MINUTE_MS);
            assert_eq!(levels(state), [expected], "at minute {minute}");
        }
    }
}
