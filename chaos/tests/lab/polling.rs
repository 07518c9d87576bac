//! Waits whose probes are expensive, because they start the CLI or make the peers ask each other.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Result, until};

const ADDED_PAUSE_MAX: Duration = Duration::from_millis(500);

/// Like [`until`], but it polls less often the longer it has waited. It adds at most an eighth to the wait, so it suits
/// neither a measurement nor a state that soon passes.
pub fn eventually<T>(
    what: &str,
    limit: Duration,
    mut probe: impl FnMut() -> std::result::Result<T, String>,
) -> Result<(T, Duration)> {
    let began = Instant::now();
    let pause = || (began.elapsed() / 8).min(ADDED_PAUSE_MAX);
    until(what, limit, || probe().inspect_err(|_| std::thread::sleep(pause())))
}
