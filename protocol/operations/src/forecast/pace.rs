//! When a check starts, and how much CPU it may use. Times are monotonic, in ms.

use serde::{Deserialize, Serialize};

/// The interval between two looks at a changing cluster. It has settled when two looks find it the same.
pub const SETTLE_MS: u64 = 5_000;
/// How long a cluster that keeps changing delays a check.
const RESTLESS_MS_MAX: u64 = 60_000;
/// Checks use one part in this many of a core.
const CORE_PARTS: u64 = 30;
/// The CPU time that checks may use without a pause, after they have rested.
const BURST_MS: u64 = 3_000;

/// The wait for a cluster to settle.
#[derive(Clone, Copy, Debug, Default)]
pub struct Settling {
    /// The digest at the last look, and the time of the first look that found the answer outdated.
    seen: Option<(u64, u64)>,
}

impl Settling {
    /// Takes a look at a cluster whose answer is outdated, and returns whether to check it now.
    pub fn is_due(&mut self, now_ms: u64, digest: u64) -> bool {
        let (last, since_ms) = self.seen.map_or((None, now_ms), |(last, since_ms)| (Some(last), since_ms));
        self.seen = Some((digest, since_ms));
        last == Some(digest) || now_ms >= since_ms + RESTLESS_MS_MAX
    }
}

/// The CPU budget of one peer's checks, as a leaky bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Budget {
    /// The time that must pass until all use so far is paid for.
    owed_ms: u64,
}

impl Budget {
    /// Accounts for a period in which checks used `cpu_ms`.
    pub fn account(&mut self, passed_ms: u64, cpu_ms: u64) {
        self.owed_ms = self.owed_ms.saturating_add(cpu_ms.saturating_mul(CORE_PARTS)).saturating_sub(passed_ms);
    }

    /// How long to rest before more work.
    pub fn rest_ms(&self) -> u64 {
        self.owed_ms.saturating_sub(BURST_MS * CORE_PARTS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_waits_for_a_settled_cluster_but_not_for_ever() {
        let mut settling = Settling::default();
        assert_eq!(
            [(0, 1), (5_000, 2), (10_000, 2)].map(|(ms, digest)| settling.is_due(ms, digest)),
            [false, false, true]
        );
        let mut restless = Settling::default();
        assert_eq!((0..).map(|look| look * SETTLE_MS).find(|ms| restless.is_due(*ms, *ms)), Some(RESTLESS_MS_MAX));
    }

    #[test]
    fn endless_work_gets_its_share_of_a_core_and_a_long_rest_earns_one_burst() {
        let (mut budget, mut passed_ms, mut cpu_ms) = (Budget::default(), 0, 0);
        budget.account(86_400_000, 0);
        while passed_ms < 3_600_000 {
            let step_ms = budget.rest_ms() + 400;
            budget.account(step_ms, 400);
            (passed_ms, cpu_ms) = (passed_ms + step_ms, cpu_ms + 400);
        }
        let share_ms = passed_ms / CORE_PARTS;
        assert!((share_ms..=share_ms + BURST_MS + 400).contains(&cpu_ms), "{cpu_ms} ms in {passed_ms} ms");
    }
}
