//! The delays between the attempts of anything that is retried.

use std::time::Duration;

/// Delays that double from a first one up to a longest one.
///
/// A caller that counts its failures itself asks a constant for [`Backoff::delay`]. Any other keeps a copy, and calls
/// [`Backoff::fail`] and [`Backoff::reset`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backoff {
    first: Duration,
    longest: Duration,
    factor: u32,
    failures: u32,
}

impl Backoff {
    pub const fn new(first: Duration, longest: Duration) -> Self {
        Self { first, longest, factor: 2, failures: 0 }
    }

    pub const fn from_ms(first: u64, longest: u64) -> Self {
        Self::new(Duration::from_millis(first), Duration::from_millis(longest))
    }

    /// Multiplies each delay by `factor` instead of two.
    pub const fn with_factor(self, factor: u32) -> Self {
        Self { factor, ..self }
    }

    /// The delay after a failure that follows `earlier` others.
    pub fn delay(&self, earlier: u32) -> Duration {
        self.first.saturating_mul(self.factor.saturating_pow(earlier)).min(self.longest)
    }

    /// Like [`Backoff::delay`], in ms.
    pub fn delay_ms(&self, earlier: u32) -> u64 {
        u64::try_from(self.delay(earlier).as_millis()).unwrap_or(u64::MAX)
    }

    /// Counts a failure, and returns the delay after it.
    pub fn fail(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// The number of failures since the last reset.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_longest_and_start_again_after_a_reset() {
        let mut backoff = Backoff::from_ms(100, 500);
        assert_eq!([(); 5].map(|()| backoff.fail().as_millis()), [100, 200, 400, 500, 500]);
        assert_eq!(backoff.failures(), 5);
        backoff.reset();
        assert_eq!(backoff.fail().as_millis(), 100);
    }

    #[test]
    fn no_number_of_failures_overflows() {
        let backoff = Backoff::from_ms(500, 600_000).with_factor(4);
        assert_eq!([0, 2, 64, u32::MAX].map(|earlier| backoff.delay_ms(earlier)), [500, 8_000, 600_000, 600_000]);
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).delay_ms(9), u64::MAX);
    }
}
