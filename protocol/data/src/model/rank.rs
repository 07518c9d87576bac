//! The order of the queue of pending tasks: by priority, which rises slightly with waiting time, then by age. Spare
//! tasks come after all others.

use std::cmp::{Ordering, Reverse};

use serde::{Deserialize, Serialize};

use super::placement::PRIORITY_MAX;

/// The waiting time that raises a rank by one level, in ms.
const AGEING_MS: u64 = 300_000;
/// The maximum number of levels gained by waiting. It is below the priority difference that allows preemption.
const AGED_MAX: u64 = 9;
/// The levels that a spare task loses. They exceed the range of priorities.
const SPARE_LEVELS: i32 = 4 * PRIORITY_MAX;

/// A position in the queue. The smallest rank is served first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rank {
    /// The priority plus the levels gained by waiting.
    pub level: i32,
    /// When the wait began, in ms since the Unix epoch.
    pub since: u64,
    /// How long the task ran before it was displaced, in ms. This counts as age but does not raise the level.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ran_ms: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl Rank {
    /// The rank of work that has this priority and has waited since `since`.
    pub fn of(priority: i32, since: u64, now_wall: u64) -> Self {
        let aged = (now_wall.saturating_sub(since) / AGEING_MS).min(AGED_MAX);
        Self { level: priority.saturating_add(aged as i32), since, ran_ms: 0 }
    }

    /// The time until the next step of ageing, in ms. The level stops rising after the last one that counts.
    #[doc(hidden)]
    pub fn rises_in_ms(&self, now_wall: u64) -> u64 {
        AGEING_MS - now_wall.saturating_sub(self.since) % AGEING_MS
    }

    /// This rank for a task of either tier.
    #[doc(hidden)]
    pub fn in_tier(self, is_spare: bool) -> Self {
        Self { level: self.level.saturating_sub(if is_spare { SPARE_LEVELS } else { 0 }), ..self }
    }

    #[doc(hidden)]
    pub fn is_spare(&self) -> bool {
        self.level < -SPARE_LEVELS / 2
    }
}

impl Ord for Rank {
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |rank: &Self| (Reverse(rank.level), rank.since.saturating_sub(rank.ran_ms), rank.since, rank.ran_ms);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Rank {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn priority_comes_before_age_and_age_never_preempts() {
        let now = 10_000_000;
        let rank = |priority, minutes: u64| Rank::of(priority, now - minutes * 60_000, now);
        assert!(rank(10, 0) < rank(0, 60));
        assert!(rank(0, 2) < rank(0, 1));
        assert!(rank(0, 11) < rank(1, 0), "two levels from waiting outrank one priority point");
        assert_eq!(rank(0, 160).level, 9);
        assert_eq!(Rank::of(0, now + 5, now).level, 0, "a clock that is ahead");
        let ran = Rank { ran_ms: 3_600_000, ..rank(0, 0) };
        assert!(ran < rank(0, 4) && rank(1, 0) < ran, "run time breaks ties only within a level");
    }
}
