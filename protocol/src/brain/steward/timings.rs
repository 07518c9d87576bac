//! Measures how long this peer's placements take. No decision depends on the results.

use std::time::Duration;

use crate::base::histogram::Histogram;
use crate::base::ids::AppId;
use crate::brain::Brain;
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

impl Brain {
    /// Records that an auction is being decided.
    pub(super) fn time_auction(&mut self, auction: &Auction) {
        let took_ms = self.cx.now().ms.saturating_sub(auction.begun_ms);
        self.steward.timings.auctions.record(Duration::from_millis(took_ms), 1);
    }

    /// Records that `tasks` tasks with this position in the queue are being awarded.
    pub(super) fn time_scheduling(&mut self, rank: Rank, tasks: usize) {
        let waited_ms = self.majority_now().wall.saturating_sub(rank.since);
        self.steward.timings.scheduling.record(Duration::from_millis(waited_ms), tasks as u32);
    }

    /// The durations of the auctions that this peer has decided.
    pub fn auction_durations(&self) -> Histogram {
        self.steward.timings.auctions
    }

    /// How long the tasks that this peer has placed waited for their awards.
    pub fn scheduling_delays(&self) -> Histogram {
        self.steward.timings.scheduling
    }

    /// Whether this peer is the acting steward of an app, or the leader of a framework.
    pub(crate) fn is_acting_steward(&self, app: &AppId) -> bool {
        self.steward.has_app(app)
    }
}
