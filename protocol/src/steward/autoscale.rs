//! Decides the size of an autoscaled service.
//!
//! Each measurement gives a recommended size. A [`Stabilizer`] follows the recommendations only when they have all
//! pointed the same way for a while: briefly to grow, and for the policy's delay to shrink.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::autoscale::{Autoscale, TOLERANCE_PERCENT};

/// The time for which the load must stay high before a service grows, in ms.
const UP_WINDOW_MS: u64 = 8_000;
/// A measurement is used for this long, in ms. A longer gap between recommendations restarts both windows.
pub(crate) const FRESH_MS: u64 = 10_000;
/// One step at most doubles a service, or adds this many tasks if that is more.
const STEP_TASKS: u32 = 4;
/// The number of times that a service can shrink in quick succession.
const SHRINK_BURST: u64 = 10;
/// After that, it shrinks at most once in this time, in ms. This bounds the growth of the app's history.
const SHRINK_INTERVAL_MS: u64 = 300_000;

/// The CPU use of a service's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Load {
    /// The slots that are neither pending nor starting.
    pub started: BTreeSet<u32>,
    /// The number of those with a recent measurement.
    pub measured: u32,
    /// Their summed use, in thousandths of one task's reservation.
    pub used: u64,
    /// The number of slots whose task has ended, and which the restart policy does not start again.
    pub finished: u32,
}

impl Load {
    /// The average use of the measured tasks, as a percentage of their reservation.
    pub fn percent(&self) -> Option<u64> {
        self.used.checked_div(u64::from(self.measured) * 10)
    }

    /// The size that would bring the average use to the target.
    ///
    /// Tasks without a measurement can only dampen a change. They count as idle when the others are busy. When the
    /// others are idle, running ones count as busy, and pending or starting ones are left out. A finished slot
    /// will never take any load, so the service grows past it.
    pub fn recommend(&self, policy: &Autoscale, size: u32) -> u32 {
        let target = u64::from(policy.cpu_percent.max(1)) * 10;
        let allowed = |tasks: u32, percent: u64| target * u64::from(tasks) * percent / 100;
        let needed = |used: u64| u32::try_from(used.div_ceil(target)).unwrap_or(u32::MAX);
        let started = self.started.len() as u32;
        let missing = started.saturating_sub(self.measured);
        let at_worst = self.used.saturating_add(u64::from(missing) * target.max(1_000));
        let wanted = if self.measured == 0 {
            size
        } else if self.used > allowed(size.saturating_sub(self.finished), 100 + TOLERANCE_PERCENT) {
            needed(self.used).saturating_add(self.finished)
        } else if at_worst < allowed(started, 100 - TOLERANCE_PERCENT) {
            // The highest slots stop, so the remaining ones must include enough started tasks.
            let kept = policy.bound(needed(at_worst)) as usize;
            self.started.iter().take(kept).next_back().copied().unwrap_or(size)
        } else {
            size
        };
        policy.bound(wanted)
    }
}

/// The recent recommendations for one service.
#[derive(Debug, Default)]
pub(crate) struct Stabilizer {
    /// By size, the monotonic time at which it was last recommended, in ms.
    recommended: BTreeMap<u32, u64>,
    /// The size after the last decision, and the monotonic time of that decision in ms.
    last: Option<(u32, u64)>,
    /// The monotonic time at which the rate limit on shrinking is fully refilled, in ms.
    refilled_ms: u64,
}

impl Stabilizer {
    /// The monotonic time of the last decision, in ms.
    pub fn decided_ms(&self) -> Option<u64> {
        self.last.map(|(_, at_ms)| at_ms)
    }

    /// Records a recommendation, and returns the size that the service should have now.
    pub fn decide(&mut self, now_ms: u64, policy: &Autoscale, size: u32, recommended: u32) -> u32 {
        if self.last.is_none_or(|(known, at_ms)| known != size || now_ms > at_ms + FRESH_MS) {
            // The steward is new, a user has set the size, or the load was unknown for a while.
            self.recommended.insert(size, now_ms);
        }
        self.recommended.insert(recommended, now_ms);
        let down_window_ms = policy.down_delay_ms().max(UP_WINDOW_MS);
        self.recommended.retain(|_, at_ms| now_ms <= *at_ms + down_window_ms);
        let recent = self.recommended.iter().find(|(_, at_ms)| now_ms <= **at_ms + UP_WINDOW_MS);
        let lowest = recent.map_or(size, |(lowest, _)| *lowest);
        let highest = self.recommended.last_key_value().map_or(size, |(highest, _)| *highest);
        let may_shrink = self.refilled_ms <= now_ms + (SHRINK_BURST - 1) * SHRINK_INTERVAL_MS;
        let next = policy.bound(if lowest > size {
            lowest.min(size + size.max(STEP_TASKS))
        } else if highest < size && may_shrink {
            highest
        } else {
            size
        });
        if next < size {
            self.refilled_ms = self.refilled_ms.max(now_ms) + SHRINK_INTERVAL_MS;
        }
        if next != size {
            self.recommended.insert(next, now_ms);
        }
        self.last = Some((next, now_ms));
        next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(delay_s: u64) -> Autoscale {
        build!(Autoscale { scale_down_delay_ms: Some(delay_s * 1_000), ..Autoscale::new(1, 40, 50) })
    }

    #[test]
    fn unmeasured_tasks_only_dampen_a_change() {
        for (size, measured, percent, missing, expected, case) in [
            (4, 4, 100, 0, 8, "twice the target"),
            (4, 4, 54, 0, 4, "within the tolerance"),
            (20, 20, 46, 0, 20, "within the tolerance"),
            (4, 4, 20, 0, 2, "less than half the target"),
            (4, 4, 0, 0, 1, "idle"),
            (4, 4, 900, 0, 40, "beyond max"),
            (4, 0, 0, 4, 4, "no measurements"),
            (4, 0, 0, 0, 4, "no tasks"),
            (4, 2, 100, 0, 4, "pending tasks count as idle"),
            (4, 2, 100, 2, 4, "missing tasks count as idle"),
            (4, 2, 10, 2, 4, "missing tasks count as busy"),
            (8, 7, 0, 1, 2, "a missing task counts as busy"),
            (8, 2, 10, 0, 1, "pending tasks are not needed"),
        ] {
            let load = Load {
                started: (1..=measured + missing).collect(),
                measured,
                used: u64::from(measured) * percent * 10,
                finished: 0,
            };
            assert_eq!(load.recommend(&policy(60), size), expected, "{case}");
        }
        let idle = Load { started: [3, 4, 5].into(), measured: 3, used: 0, finished: 0 };
        assert_eq!(idle.recommend(&policy(60), 5), 3, "slots 1 and 2 are pending, so the task in slot 3 must stay");
    }

    #[test]
    fn a_service_grows_past_its_finished_slots() {
        let busy = Load { started: [2].into(), measured: 1, used: 1_000, finished: 1 };
        assert_eq!(busy.recommend(&policy(60), 2), 3);

        let shared = Load { started: [2, 3].into(), measured: 2, ..busy };
        assert_eq!(shared.recommend(&policy(60), 3), 3);
    }

    /// Decides every three seconds. Returns the time and the new size of each step.
    fn steps(delay_s: u64, mut size: u32, seconds: u64, recommend: impl Fn(u64) -> Option<u32>) -> Vec<(u64, u32)> {
        let (mut stabilizer, mut steps) = (Stabilizer::default(), Vec::new());
        for second in (0..seconds).step_by(3) {
            let Some(recommended) = recommend(second) else { continue };
            let next = stabilizer.decide(second * 1_000, &policy(delay_s), size, recommended);
            steps.extend((next != size).then_some((second, next)));
            size = next;
        }
        steps
    }

    #[test]
    fn a_service_grows_quickly_and_shrinks_slowly() {
        assert_eq!(steps(60, 1, 100, |_| Some(18)), [(9, 5), (18, 10), (27, 18)]);
        assert_eq!(steps(60, 8, 200, |second| Some(if second < 30 { 8 } else { 2 })), [(90, 2)]);
        assert_eq!(steps(60, 2, 200, |second| Some(if second % 30 < 6 { 9 } else { 2 })), [], "spikes");
        assert_eq!(steps(60, 8, 600, |second| Some(if second % 60 < 6 { 8 } else { 1 })), [], "dips");
    }

    #[test]
    fn a_window_needs_uninterrupted_measurements() {
        assert_eq!(steps(60, 8, 100, |_| Some(1)), [(63, 1)], "a new steward waits for a whole window");
        assert_eq!(steps(60, 8, 200, |second| (!(30..90).contains(&second)).then_some(1)), [(153, 1)]);
    }

    #[test]
    fn an_oscillating_load_cannot_fill_the_history() {
        let steps = steps(0, 1, 86_400, |second| Some(if second % 60 < 30 { 4 } else { 1 }));
        assert!((500..=600).contains(&steps.len()), "{} steps in a day", steps.len());
    }
}
