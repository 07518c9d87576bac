//! Decides when a framework's queued tasks are worth an auction.
//!
//! An auction costs about ten disk flushes in the cluster, however few tasks it places. A client that replaces each
//! finished task therefore gets the highest rate if most of its tasks are placed together.

/// The longest wait for more tasks after an auction, in ms.
const WAIT_MS: u64 = 20;
/// The wait ends once this share of the recent peak of unfinished tasks is queued.
const SHARE_PERCENT: usize = 80;
/// The peak is that of the current period of this length and of the one before it, in ms.
const PERIOD_MS: u64 = 250;

/// The recent load of one framework. All times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Batching {
    auction_ms: Option<u64>,
    period: u64,
    /// The highest number of unfinished tasks in the current period, and in the one before it.
    peaks: [usize; 2],
}

impl Batching {
    /// Returns the time until which `queued` tasks wait for others, or `None` if their auction must begin now. They
    /// are among the framework's `unfinished` tasks.
    pub(super) fn wait_until(&mut self, now_ms: u64, queued: usize, unfinished: usize) -> Option<u64> {
        let period = now_ms / PERIOD_MS;
        if period != self.period {
            self.peaks = [0, if period == self.period + 1 { self.peaks[0] } else { 0 }];
            self.period = period;
        }
        self.peaks[0] = self.peaks[0].max(unfinished);
        let is_small = queued * 100 < self.peaks[0].max(self.peaks[1]) * SHARE_PERCENT;
        self.auction_ms.map(|auction_ms| auction_ms + WAIT_MS).filter(|until_ms| is_small && now_ms < *until_ms)
    }

    pub(super) fn auction_began(&mut self, now_ms: u64) {
        self.auction_ms = Some(now_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_wait_until_most_of_the_recent_peak_is_queued() {
        let mut batching = Batching::default();
        assert_eq!(batching.wait_until(1_000, 1, 1), None, "the first task does not wait");
        batching.auction_began(1_000);
        assert_eq!(batching.wait_until(1_001, 1, 1), None, "nor do those of a sequential client");
        assert_eq!(batching.wait_until(1_002, 9, 10), None);
        batching.auction_began(1_002);
        assert_eq!(batching.wait_until(1_005, 7, 7), Some(1_002 + WAIT_MS));
        assert_eq!(batching.wait_until(1_006, 8, 8), None);
        assert_eq!(batching.wait_until(1_002 + WAIT_MS, 1, 1), None, "the wait is limited");
        batching.auction_began(1_500);
        assert_eq!(batching.wait_until(1_501, 1, 1), None, "the peak is forgotten");
    }
}
