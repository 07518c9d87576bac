//! Retry delays for dialling peers.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use rialto_primitives::Backoff;

const FIRST: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(5);

/// The delays before jitter.
pub(super) const REDIAL: Backoff = Backoff::new(FIRST, LONGEST);

/// Reduces a delay by up to half.
pub(super) fn with_jitter(delay: Duration) -> Duration {
    // The standard library seeds its hashers randomly, which is enough for jitter.
    let thousandths = RandomState::new().hash_one(delay) % 500;
    delay - delay * thousandths as u32 / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_to_a_limit_with_jitter() {
        let mut backoff = REDIAL;
        let waits: Vec<_> = (0..40).map(|_| with_jitter(backoff.fail())).collect();
        assert!(waits[0] > FIRST / 2 && waits[0] <= FIRST);
        assert!(waits[10..].iter().all(|wait| *wait > LONGEST / 2 && *wait <= LONGEST));
        assert!(waits[10..].windows(2).any(|pair| pair[0] != pair[1]));
    }
}
