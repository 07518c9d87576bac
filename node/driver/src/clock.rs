//! The monotonic clock and the wall clock that the brain receives.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use nix::time::{ClockId, clock_gettime};
use rialto_protocol::Now;

/// Returns the time since boot, including suspend, and the wall-clock time.
pub fn now() -> Now {
    let boot = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("Linux has a boot-time clock");
    let ms = boot.tv_sec() as u64 * 1_000 + boot.tv_nsec() as u64 / 1_000_000;
    let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
    Now { ms, wall }
}

/// Sleeps until a deadline in the unit of [`Now::ms`]. Without a deadline it never returns.
pub async fn sleep_until(deadline_ms: Option<u64>) {
    match deadline_ms {
        None => std::future::pending().await,
        // The clock rounds down to milliseconds, so the sleep is never too short.
        Some(at) => match at.saturating_sub(now().ms) {
            0 => (),
            left => tokio::time::sleep(Duration::from_millis(left)).await,
        },
    }
}

/// Sleeps until an instant. Without one it never returns.
pub async fn sleep_until_instant(moment: Option<Instant>) {
    match moment {
        None => std::future::pending().await,
        Some(moment) => tokio::time::sleep_until(moment.into()).await,
    }
}
