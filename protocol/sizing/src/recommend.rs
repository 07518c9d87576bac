//! The reservation that a summary recommends.

use crate::summary::{CPU_MILLIS_MIN, PERIOD_MS};
use crate::{DAY_MS, HOUR_MS, MIB, Size, Summary};

/// The margins above the use of a steady and of a varying service, in thousandths.
const MARGIN: (u64, u64) = (50, 100);
/// The smallest recommended memory, in bytes.
const MEMORY_BYTES_MIN: u64 = 16 * MIB;

/// What one task of a service should reserve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recommendation {
    /// Thousandths of a core, or 0 if the CPU use has not been measured.
    pub cpu_millis: u64,
    /// A whole number of MiB.
    pub memory_bytes: u64,
    /// The use on which the recommendation is based, without margins.
    pub used: Size,
    /// How long the service has been measured, in ms. It stops growing after a week.
    pub observed_ms: u64,
    /// The most bytes that a task had when it was killed for memory during that time. The amounts above ignore the kill.
    pub killed_with: Option<u64>,
}

impl Recommendation {
    /// Whether the CPU use has been measured.
    pub fn has_cpu(&self) -> bool {
        self.cpu_millis > 0
    }

    /// Whether the service has not yet been measured through a daily cycle. The margins are then wider.
    pub fn is_provisional(&self) -> bool {
        self.observed_ms < DAY_MS
    }
}

impl Summary {
    /// The recommendation at `wall_ms`, in ms since the Unix epoch. `None` until both resources have been measured.
    pub fn recommend(&self, wall_ms: u64) -> Option<Recommendation> {
        self.recommend_so_far(wall_ms).filter(Recommendation::has_cpu)
    }

    /// Like [`Self::recommend`], but memory is enough, which is known minutes before the CPU use.
    pub fn recommend_so_far(&self, wall_ms: u64) -> Option<Recommendation> {
        let used = self.used()?;
        let observed_ms = wall_ms.saturating_sub(self.since?).min(self.peaks().len() as u64 * PERIOD_MS);
        let least_margin = match observed_ms {
            ..HOUR_MS => 500,
            HOUR_MS..DAY_MS => 250,
            _ => 0,
        };
        let with_margin = |amount: u64, margin: u64| (amount * (1_000 + margin.max(least_margin))).div_ceil(1_000);
        // The more the peaks vary, the likelier a higher one is.
        let median = percentile(self.measured(|peak| peak.memory_bytes), 50)?;
        let margin = ((used.memory_bytes - median) * 1_000 / median / 2).clamp(MARGIN.0, MARGIN.1);
        // An idle service is measured at the minimum, and needs no margin.
        let is_idle = used.cpu_millis <= CPU_MILLIS_MIN;
        Some(Recommendation {
            cpu_millis: if is_idle { used.cpu_millis } else { with_margin(used.cpu_millis, MARGIN.1) },
            memory_bytes: with_margin(used.memory_bytes, margin).next_multiple_of(MIB).max(MEMORY_BYTES_MIN),
            used,
            observed_ms,
            killed_with: self.killed_with(),
        })
    }

    /// The use that a reservation must cover. An amount that has not been measured is 0.
    pub(crate) fn used(&self) -> Option<Size> {
        // A task that lacks CPU only runs slower, so rare bursts are left out. The latest period follows growth.
        let cpu = self.measured(|peak| peak.cpu_millis);
        let latest = cpu.last().copied();
        let busy = latest.max(percentile(cpu, 90)).unwrap_or(0);

        // A task that lacks memory is killed, so every peak counts.
        let used = Size::new(busy, self.peak().memory_bytes);
        (used != Size::default()).then_some(used)
    }

    /// The peaks of one resource, oldest first.
    fn measured(&self, part: fn(Size) -> u64) -> Vec<u64> {
        self.peaks().map(part).filter(|amount| *amount > 0).collect()
    }
}

/// The value at a percentile, or the one below it.
fn percentile(mut values: Vec<u64>, percent: usize) -> Option<u64> {
    values.sort_unstable();
    values.get(values.len().checked_sub(1)? * percent / 100).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The recommended millicores and MiB at the end of periods with these peaks.
    fn after(peaks: impl IntoIterator<Item = (u64, u64)>) -> (u64, u64) {
        let (mut summary, mut wall_ms) = (Summary::default(), 0);
        for (millis, mib) in peaks {
            summary.observe(wall_ms, Some(millis), Some(mib * MIB));
            wall_ms += PERIOD_MS;
        }
        let recommended = summary.recommend(wall_ms).unwrap();
        (recommended.cpu_millis, recommended.memory_bytes / MIB)
    }

    #[test]
    fn a_burst_counts_for_memory_and_widens_its_margin() {
        assert_eq!(after([(320, 100); 28]), (352, 105));
        assert_eq!(after((0..28).map(|period| if period == 9 { (960, 200) } else { (320, 100) })), (352, 220));
    }

    #[test]
    fn cpu_follows_a_daily_peak_and_recent_growth() {
        assert_eq!(after((0..28).map(|period| (if period % 4 == 1 { 960 } else { 320 }, 100))).0, 1_056);
        assert_eq!(after((0..28).map(|period| (if period == 27 { 960 } else { 320 }, 100))).0, 1_056);
    }

    #[test]
    fn an_idle_service_gets_the_minimum() {
        assert_eq!(after([(0, 1); 8]), (10, 16));
    }

    #[test]
    fn little_data_gives_no_recommendation_or_a_wide_margin() {
        let mut summary = Summary::default();
        assert_eq!(summary.recommend(0), None);
        summary.observe(0, None, Some(100 * MIB));
        assert_eq!(summary.recommend(0), None);
        let early = summary.recommend_so_far(0).unwrap();
        assert_eq!((early.has_cpu(), early.memory_bytes), (false, 150 * MIB));

        summary.observe(0, Some(100), None);
        let at = |wall_ms| summary.recommend(wall_ms).map(|one| (one.memory_bytes / MIB, one.is_provisional()));
        assert_eq!((at(0), at(HOUR_MS)), (Some((150, true)), Some((125, true))));
        assert_eq!(at(9 * DAY_MS), Some((125, true)), "the time while it was stopped does not count");
    }
}
