//! Measures how long this peer's placements take. No decision depends on the results.

use std::time::Duration;

use super::Steward;
use crate::base::histogram::Histogram;
use crate::brain::env::Env;
use crate::market::auction::Auction;
use crate::model::rank::Rank;

#[derive(Debug)]
pub(super) struct Timings {
    auctions: Histogram,
    scheduling: Histogram,
}

impl Default for Timings {
    fn default() -> Self {
        Self { auctions: Histogram::SHORT, scheduling: Histogram::LONG }
    }
}

impl Steward {
    pub(in crate::brain) fn auction_durations(&self) -> Histogram {
        self.timings.auctions
    }

    pub(in crate::brain) fn scheduling_delays(&self) -> Histogram {
        self.timings.scheduling
    }

    /// Records that an auction is being decided.
    pub(super) fn time_auction(&mut self, env: &Env, auction: &Auction) {
        let took_ms = env.cx.now().ms.saturating_sub(auction.begun_ms);
        self.timings.auctions.record(Duration::from_millis(took_ms), 1);
    }

    /// Records that `tasks` tasks with this position in the queue are being awarded.
    pub(super) fn time_scheduling(&mut self, env: &Env, rank: Rank, tasks: usize) {
        let waited_ms = env.majority_now().wall.saturating_sub(rank.since);
        self.timings.scheduling.record(Duration::from_millis(waited_ms), tasks as u32);
    }
}
