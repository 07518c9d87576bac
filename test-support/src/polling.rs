//! Waits for a condition that no event announces.

use std::fmt::Display;
use std::time::{Duration, Instant};

const INTERVAL_MIN: Duration = Duration::from_millis(5);
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Repeats `probe` until it succeeds. Panics with its last error after `limit`.
#[track_caller]
pub fn poll<T, E: Display>(limit: Duration, mut probe: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match probe() {
            Ok(found) => return found,
            Err(seen) => std::thread::sleep(pause(began, limit, seen)),
        }
    }
}

/// Like [`poll`]. It takes the runtime's `sleep`, because crates without a runtime also depend on this one.
pub async fn poll_async<T, E: Display, S: Future<Output = ()>>(
    limit: Duration,
    sleep: fn(Duration) -> S,
    mut probe: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let began = Instant::now();
    loop {
        match probe().await {
            Ok(found) => return found,
            Err(seen) => sleep(pause(began, limit, seen)).await,
        }
    }
}

#[track_caller]
fn pause(began: Instant, limit: Duration, seen: impl Display) -> Duration {
    assert!(began.elapsed() < limit, "timed out after {limit:?}: {seen}");
    (began.elapsed() / 20).clamp(INTERVAL_MIN, INTERVAL_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_success_is_returned() {
        let mut results = [Err("not yet"), Ok(1), Ok(2)].into_iter();
        assert_eq!(poll(Duration::MAX, || results.next().unwrap()), 1);
    }

    #[test]
    #[should_panic(expected = "still open")]
    fn a_timeout_shows_the_last_error() {
        poll(Duration::ZERO, || Err::<(), _>("still open"));
    }
}
