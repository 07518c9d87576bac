//! Decides whether the wall clock is steady enough to write a schedule's cursor.

use crate::base::time::Now;

/// A clock that has not jumped for this long is trusted, in ms. Claims are kept for longer than this.
const STEADY_MS: u64 = 10 * 60_000;
/// A clock that moves forward or back by more than this has jumped, in ms.
const JUMP_MS: u64 = 5_000;

/// Tracks how long the wall clock has run without a jump. A cursor that was written from a briefly wrong clock would be
/// permanent.
#[derive(Debug, Default)]
pub struct ClockStability {
    /// The offset from the monotonic clock at the last check, in ms.
    ahead_ms: u64,
    /// The time of the last jump, in monotonic ms.
    since_ms: Option<u64>,
}

impl ClockStability {
    /// Samples the clock and returns whether it can be trusted.
    pub fn look(&mut self, now: Now) -> bool {
        let ahead_ms = now.wall.saturating_sub(now.ms);
        let has_jumped = std::mem::replace(&mut self.ahead_ms, ahead_ms).abs_diff(ahead_ms) > JUMP_MS;
        if has_jumped {
            self.since_ms = None;
        }

        let since_ms = *self.since_ms.get_or_insert(now.ms);
        now.ms >= since_ms.saturating_add(STEADY_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_trusted_ten_minutes_after_a_jump() {
        let mut steady = ClockStability::default();
        let (start, hour) = (1_700_000_000_000, 3_600_000);
        // Each row has the time in seconds, the clock's offset, and whether it is trusted.
        for (second, ahead, is_steady) in [
            (0, 0, false),
            (599, 0, false),
            (600, 0, true),
            // The clock is slewed gradually.
            (700, 900, true),
            (800, 1_800, true),
            (801, hour, false),
            (803, 0, false),
            (1_402, 0, false),
            (1_403, 0, true),
        ] {
            let ms = 1_000 * second;
            assert_eq!(steady.look(Now { ms, wall: start + ms + ahead }), is_steady, "at {second} s");
        }
    }
}
