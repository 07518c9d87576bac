//! Raises the ranks in the queue of pending services as they wait.
//!
//! A rank follows from a priority and the start of the wait, which are both in the steward's record. Each peer therefore
//! ages its own index, and waiting causes no traffic.

use super::State;
use crate::base::ids::{AppId, PeerId};
use crate::ledger::index::{Pending, Stewardship};
use crate::model::rank::Rank;

/// The step back of the clock after which the ranks are derived anew, in ms. The majority's time varies by less.
const SETBACK_MS: u64 = 10_000;

impl State {
    /// Indexes a stewardship record. Its ranks may be out of date, so the next tick ages them.
    pub(in crate::brain) fn record_stewardship(&mut self, owner: PeerId, app: AppId, stewardship: Stewardship) {
        if !stewardship.pending.is_empty() {
            self.rises.insert((0, app.clone(), owner));
        }
        self.index.stewardship(owner, app, stewardship);
    }

    /// Whether any rank depends on the clock.
    pub(in crate::brain) fn has_ranks(&self) -> bool {
        !self.rises.is_empty() || !self.index.queue.is_empty()
    }

    /// Raises the ranks that are due at `wall`, in ms since the Unix epoch.
    pub(in crate::brain) fn age_queue(&mut self, wall: u64) {
        if wall.saturating_add(SETBACK_MS) < self.aged_at {
            self.reset_ranks(wall);
        }
        self.aged_at = self.aged_at.max(wall);

        while self.rises.first().is_some_and(|(due, ..)| *due <= wall)
            && let Some((_, app, owner)) = self.rises.pop_first()
        {
            let Some(record) = self.index.stewardships.get(&app).and_then(|all| all.get(&owner)) else { continue };

            let rising = record.pending.iter().filter(|pending| level_at(pending, wall) < level_at(pending, u64::MAX));
            if let Some(delay_ms) = rising.map(|pending| pending.rank.rises_in_ms(wall)).min() {
                self.rises.insert((wall.saturating_add(delay_ms), app.clone(), owner));
            }

            if record.pending.iter().any(|pending| pending.rank.level < level_at(pending, wall)) {
                let record = aged(record, wall);
                self.index.stewardship(owner, app, record);
            }
        }
    }

    /// Takes back the levels that a wrong clock has granted. A peer that starts knows only its own clock at first.
    fn reset_ranks(&mut self, wall: u64) {
        self.aged_at = wall;

        let mut records = Vec::new();
        for (app, by_owner) in self.index.stewardships.iter() {
            let waiting = by_owner.iter().filter(|(_, record)| !record.pending.is_empty());
            records.extend(waiting.map(|(owner, record)| (*owner, app.clone(), record.clone())));
        }

        for (owner, app, mut record) in records {
            for pending in &mut record.pending {
                pending.rank.level = derived_level(pending, wall);
            }
            self.record_stewardship(owner, app, record);
        }
    }
}

/// A record with the ranks that its services have at `wall`.
pub(in crate::brain) fn aged(record: &Stewardship, wall: u64) -> Stewardship {
    let mut record = record.clone();
    for pending in &mut record.pending {
        pending.rank.level = level_at(pending, wall);
    }
    record
}

/// The level never falls below the recorded one, since the steward's clock may be ahead.
fn level_at(pending: &Pending, wall: u64) -> i32 {
    derived_level(pending, wall).max(pending.rank.level)
}

fn derived_level(pending: &Pending, wall: u64) -> i32 {
    Rank::of(pending.priority, pending.rank.since, wall).in_tier(pending.rank.is_spare()).level
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::{app, founder};
    use crate::model::Resources;

    const MINUTE_MS: u64 = 60_000;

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

    #[test]
    fn the_queue_ages_without_new_records_until_the_last_level() {
        let mut brain = founder();
        let state = &mut brain.env.state;
        state.record_stewardship(PeerId([8; 32]), app("old"), waits(0, 0));
        state.record_stewardship(PeerId([9; 32]), app("urgent"), waits(1, 4 * MINUTE_MS));

        for (minute, expected) in [
            (4, [("urgent", 1), ("old", 0)]),
            (5, [("old", 1), ("urgent", 1)]),
            (9, [("urgent", 2), ("old", 1)]),
            (600, [("urgent", 10), ("old", 9)]),
        ] {
            state.age_queue(minute * MINUTE_MS);
            let queue: Vec<_> =
                state.index.queue.iter().map(|(rank, app, ..)| (app.name.as_str(), rank.level)).collect();
            assert_eq!(queue, expected, "after {minute} minutes");
        }
        assert!(state.rises.is_empty());
    }

    #[test]
    fn a_corrected_clock_takes_back_the_levels_that_it_has_granted() {
        let mut brain = founder();
        let state = &mut brain.env.state;
        state.record_stewardship(PeerId([8; 32]), app("old"), waits(0, 0));

        for (minute, expected) in [(60, 9), (6, 1), (10, 2)] {
            assert!(state.has_ranks());
            state.age_queue(minute * MINUTE_MS);
            let levels: Vec<_> = state.index.queue.iter().map(|(rank, ..)| rank.level).collect();
            assert_eq!(levels, [expected], "at minute {minute}");
        }
    }
}
