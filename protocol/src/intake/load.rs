//! Measures how long work waits for the brain, and decides whether the peer is overloaded.
//!
//! The measure is the delay and not the use of the CPU, because a peer that is always busy may still keep up. Only a
//! lasting delay counts, so a burst or a pause of the process refuses nothing.

/// Work that waits this long is late, in ms.
const LATE_MS: u64 = 3_000;
/// A peer is overloaded once its work has been late for this long without a break, in ms.
const OVERLOADED_AFTER_MS: u64 = 30_000;
/// An overload ends when the delay falls below this, in ms. The gap to [`LATE_MS`] keeps it from flapping.
const RECOVERED_MS: u64 = 1_000;
/// An idle driver begins a round of its loop at least this often, in ms.
pub const REST_MAX_MS: u64 = 10_000;
/// A brain hangs if its driver has begun no round for this long, in ms. An overload only makes the rounds longer.
const HANGS_AFTER_MS: u64 = 3 * REST_MAX_MS;

/// Whether a brain hangs, given when its driver last began a round. One that has not begun any is still booting.
pub fn hangs(round_ms: Option<u64>, now_ms: u64) -> bool {
    round_ms.is_some_and(|round_ms| now_ms.saturating_sub(round_ms) >= HANGS_AFTER_MS)
}

/// Measures the delay of a queue whose entries have no timestamps, by following its last entry to the front.
#[derive(Debug, Default)]
pub struct QueueDelay {
    /// When the followed entry was the last one, in monotonic ms. `None` if the queue was empty.
    since_ms: Option<u64>,
    /// The remaining entries, up to and including the followed one.
    ahead: usize,
    /// How long the previous followed entry has waited, in ms.
    previous_ms: u64,
}

impl QueueDelay {
    /// Records that an entry was taken from the front.
    pub fn note_taken(&mut self) {
        self.ahead = self.ahead.saturating_sub(1);
    }

    /// Returns the delay in ms, given the queue's current length.
    pub fn measure(&mut self, now_ms: u64, length: usize) -> u64 {
        if length == 0 {
            *self = Self::default();
            return 0;
        }

        let waited_ms = self.since_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms));
        if self.ahead == 0 {
            *self = Self { since_ms: Some(now_ms), ahead: length, previous_ms: waited_ms };
        }
        waited_ms.max(self.previous_ms)
    }
}

/// Decides from the delays whether the peer is overloaded.
#[derive(Debug, Default)]
pub struct Overload {
    /// Since when every delay has been late, in monotonic ms.
    late_since_ms: Option<u64>,
    is_overloaded: bool,
}

impl Overload {
    pub fn is_overloaded(&self) -> bool {
        self.is_overloaded
    }

    /// Records the current delay, and returns whether the peer is overloaded.
    pub fn observe(&mut self, now_ms: u64, delay_ms: u64) -> bool {
        if delay_ms < LATE_MS {
            self.late_since_ms = None;
            if delay_ms < RECOVERED_MS {
                self.is_overloaded = false;
            }
            return self.is_overloaded;
        }

        let since_ms = *self.late_since_ms.get_or_insert(now_ms);
        if now_ms >= since_ms + OVERLOADED_AFTER_MS {
            self.is_overloaded = true;
        }
        self.is_overloaded
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The last ten delays of a queue that always holds 100 entries, with one measurement a second.
    fn steady_delays(taken_each_second: usize) -> Vec<u64> {
        let mut queue = QueueDelay::default();
        let mut delays = Vec::new();
        for second in 0..60 {
            delays.push(queue.measure(second * 1_000, 100));
            (0..taken_each_second).for_each(|_| queue.note_taken());
        }
        assert_eq!(queue.measure(60_000, 0), 0);
        delays.split_off(50)
    }

    #[test]
    fn a_queue_that_is_never_empty_is_late_only_if_it_moves_slowly() {
        assert_eq!(steady_delays(500), [1_000; 10]);
        assert_eq!(steady_delays(20), [5_000; 10]);
        assert_eq!(steady_delays(0).last(), Some(&59_000));
    }

    #[test]
    fn neither_a_rest_nor_a_long_boot_is_a_hang() {
        assert!(!hangs(None, 600_000));
        assert!(!hangs(Some(5), 5 + REST_MAX_MS));
        assert!(!hangs(Some(5), 4), "another thread read the clock first");
        assert!(hangs(Some(5), 5 + HANGS_AFTER_MS));
    }

    #[test]
    fn bursts_and_pauses_are_no_overload() {
        let mut overload = Overload::default();
        for second in 0..300 {
            let delay_ms = if second % 20 == 19 { 0 } else { 10_000 };
            assert!(!overload.observe(second * 1_000, delay_ms));
        }
        assert!(!overload.observe(900_000, 600_000), "the process was paused for ten minutes");
    }

    #[test]
    fn a_lasting_delay_is_an_overload_until_the_peer_has_caught_up() {
        let mut overload = Overload::default();
        assert!(!overload.observe(0, LATE_MS));
        assert!(!overload.observe(OVERLOADED_AFTER_MS - 1, LATE_MS));
        assert!(overload.observe(OVERLOADED_AFTER_MS, LATE_MS));
        assert!(overload.observe(OVERLOADED_AFTER_MS + 1, RECOVERED_MS));
        assert!(!overload.observe(OVERLOADED_AFTER_MS + 2, RECOVERED_MS - 1));
        assert!(!overload.observe(OVERLOADED_AFTER_MS + 3, LATE_MS));
    }
}
