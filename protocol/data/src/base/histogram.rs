//! A histogram of durations, for metrics. It has a fixed size and never allocates.

use std::time::Duration;

/// The number of buckets that have an upper bound.
const BOUNDED: usize = 12;

/// Counts durations in buckets with fixed upper bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Histogram {
    bounds_ms: &'static [u64; BOUNDED],
    /// The last bucket has no upper bound.
    counts: [u64; BOUNDED + 1],
    sum: Duration,
}

impl Histogram {
    /// An empty histogram for operations that take between a millisecond and ten seconds.
    pub const SHORT: Self = Self::new(&[1, 2, 5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 10_000]);
    /// An empty histogram for operations that take between ten milliseconds and an hour.
    pub const LONG: Self =
        Self::new(&[10, 50, 100, 250, 1_000, 2_500, 10_000, 30_000, 60_000, 300_000, 900_000, 3_600_000]);

    const fn new(bounds_ms: &'static [u64; BOUNDED]) -> Self {
        Self { bounds_ms, counts: [0; BOUNDED + 1], sum: Duration::ZERO }
    }

    /// Records `count` operations that each took `duration`.
    pub fn record(&mut self, duration: Duration, count: u32) {
        let bucket = self.bounds_ms.partition_point(|bound| Duration::from_millis(*bound) < duration);
        self.counts[bucket] += u64::from(count);
        self.sum = self.sum.saturating_add(duration.saturating_mul(count));
    }

    /// The total of all recorded durations.
    pub fn sum(&self) -> Duration {
        self.sum
    }

    /// Each bucket's inclusive upper bound in seconds, and its own count. The last bound is infinite.
    pub fn buckets(&self) -> impl Iterator<Item = (f64, u64)> {
        self.bounds_ms.iter().map(|bound| *bound as f64 / 1e3).chain([f64::INFINITY]).zip(self.counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_is_counted_in_the_first_bucket_that_holds_it() {
        let mut histogram = Histogram::SHORT;
        for (micros, count) in [(0, 1), (1_000, 2), (1_001, 4), (10_000_001, 1)] {
            histogram.record(Duration::from_micros(micros), count);
        }
        let used: Vec<(f64, u64)> = histogram.buckets().filter(|(_, count)| *count > 0).collect();
        assert_eq!(used, [(0.001, 3), (0.002, 4), (f64::INFINITY, 1)]);
        assert_eq!(histogram.sum(), Duration::from_micros(10_006_005));
    }
}
