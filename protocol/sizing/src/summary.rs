//! A week of a service's peaks, in constant space.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{HOUR_MS, MIB, Size};

/// The length of a period, in ms.
pub(crate) const PERIOD_MS: u64 = 6 * HOUR_MS;
/// A full week and the current period, so that a weekly peak is still known when it recurs.
const PERIODS_MAX: usize = 29;
/// The least CPU use that a measurement counts as, in millicores. Noise below it causes no report.
pub(crate) const CPU_MILLIS_MIN: u64 = 10;
/// The largest amount of either resource. It keeps products from overflowing.
const AMOUNT_MAX: u64 = 1 << 50;

/// The highest use of any one task of a service, in each of the latest periods in which the service ran.
///
/// Merging is commutative, associative and idempotent, so reports may be repeated or reordered, and two stewards may
/// write at once. A period leaves only when a newer one arrives, so a stopped service keeps its summary.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// The time of the first measurement, in ms since the Unix epoch.
    pub(crate) since: Option<u64>,
    /// The millicores and the bytes, by the number of the period since the Unix epoch. Unmeasured CPU use is 0.
    periods: BTreeMap<u64, (u64, u64)>,
    /// The most bytes that a task had when it was killed for memory, for those of `periods` that had a kill.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    kills: BTreeMap<u64, u64>,
}

impl Summary {
    /// Adds a measurement taken at `wall_ms`, in ms since the Unix epoch. Returns whether a peak rose.
    pub fn observe(&mut self, wall_ms: u64, cpu_millis: Option<u64>, memory_bytes: Option<u64>) -> bool {
        // Rounding up makes small fluctuations equal: by at most 1/16 for CPU, and 1/128 or 1 MiB for memory.
        let cpu = cpu_millis.map_or(0, |millis| round_up(millis.clamp(CPU_MILLIS_MIN, AMOUNT_MAX), 5));
        let memory = memory_bytes.map_or(0, |bytes| round_up(bytes.min(AMOUNT_MAX).next_multiple_of(MIB), 8));
        self.since = Some(self.since.map_or(wall_ms, |since| since.min(wall_ms)));
        self.raise(wall_ms / PERIOD_MS, (cpu, memory))
    }

    /// Adds a kill of a task that had this much memory. Returns whether the summary changed.
    pub(crate) fn observe_kill(&mut self, wall_ms: u64, memory_bytes: u64) -> bool {
        self.observe(wall_ms, None, None);
        self.raise_kill(wall_ms / PERIOD_MS, memory_bytes.min(AMOUNT_MAX))
    }

    /// The most bytes that a task had when it was killed for memory.
    pub fn killed_with(&self) -> Option<u64> {
        self.kills.values().copied().max()
    }

    /// Adds everything that another summary has seen.
    pub fn merge(&mut self, other: &Self) {
        self.since = self.since.into_iter().chain(other.since).min();
        for (period, peak) in &other.periods {
            self.raise(*period, *peak);
        }
        for (period, bytes) in &other.kills {
            self.raise_kill(*period, *bytes);
        }
    }

    /// Whether merging `other` would raise no peak and add no kill.
    pub fn covers(&self, other: &Self) -> bool {
        other.periods.iter().all(|(period, peak)| self.has(*period, *peak))
            && other.kills.iter().all(|(period, bytes)| self.has_kill(*period, *bytes))
    }

    /// The periods of this summary in which it has a higher peak than `other`, or a kill that `other` lacks.
    pub(crate) fn beyond(&self, other: &Self) -> Self {
        let mut news = self.clone();
        news.kills.retain(|period, bytes| !other.has_kill(*period, *bytes));
        news.periods.retain(|period, peak| !other.has(*period, *peak) || news.kills.contains_key(period));
        news
    }

    /// This summary without the periods that a wrong clock has dated after `wall_ms`. They would displace real ones.
    pub fn until(&self, wall_ms: u64) -> Self {
        self.before(wall_ms / PERIOD_MS + 2)
    }

    /// The periods that are over at `wall_ms`.
    pub(crate) fn finished(&self, wall_ms: u64) -> Self {
        self.before(wall_ms / PERIOD_MS)
    }

    fn before(&self, period: u64) -> Self {
        let periods = self.periods.range(..period).map(|(period, peak)| (*period, *peak)).collect();
        let kills = self.kills.range(..period).map(|(period, bytes)| (*period, *bytes)).collect();
        Self { since: self.since, periods, kills }
    }

    /// The highest use in any period.
    pub(crate) fn peak(&self) -> Size {
        let highest = |part: fn(Size) -> u64| self.peaks().map(part).max().unwrap_or(0);
        Size::new(highest(|peak| peak.cpu_millis), highest(|peak| peak.memory_bytes))
    }

    /// Whether a summary from another peer is within the bounds.
    pub fn is_valid(&self) -> bool {
        self.periods.len() <= PERIODS_MAX
            && Size::new(AMOUNT_MAX, AMOUNT_MAX).covers(self.peak())
            && self.kills.iter().all(|(period, bytes)| self.periods.contains_key(period) && *bytes <= AMOUNT_MAX)
    }

    /// The peak of each period, oldest first.
    pub(crate) fn peaks(&self) -> impl ExactSizeIterator<Item = Size> {
        self.periods.values().map(|(cpu, memory)| Size::new(*cpu, *memory))
    }

    fn has(&self, period: u64, (cpu, memory): (u64, u64)) -> bool {
        match self.periods.get(&period) {
            Some(held) => held.0 >= cpu && held.1 >= memory,
            None => self.has_dropped(period),
        }
    }

    fn has_kill(&self, period: u64, bytes: u64) -> bool {
        self.kills.get(&period).is_some_and(|held| *held >= bytes) || self.has_dropped(period)
    }

    /// Whether a period is older than all that a full summary holds.
    fn has_dropped(&self, period: u64) -> bool {
        self.periods.len() >= PERIODS_MAX && self.periods.range(..=period).next().is_none()
    }

    /// The period's peaks must have been added before.
    fn raise_kill(&mut self, period: u64, bytes: u64) -> bool {
        if self.has_kill(period, bytes) {
            return false;
        }
        self.kills.insert(period, bytes);
        true
    }

    fn raise(&mut self, period: u64, (cpu, memory): (u64, u64)) -> bool {
        if self.has(period, (cpu, memory)) {
            return false;
        }
        let held = self.periods.entry(period).or_default();
        *held = (held.0.max(cpu), held.1.max(memory));
        if self.periods.len() > PERIODS_MAX
            && let Some((oldest, _)) = self.periods.pop_first()
        {
            self.kills.remove(&oldest);
        }
        true
    }
}

/// Rounds up to a number with at most this many significant bits.
fn round_up(amount: u64, bits: u32) -> u64 {
    amount.next_multiple_of(1 << (u64::BITS - amount.leading_zeros()).saturating_sub(bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A summary of up to 40 scattered measurements over 15 days.
    fn scattered(seed: u64) -> Summary {
        let mut summary = Summary::default();
        for step in 0..seed * 5 {
            let noise = (seed * 1_000 + step).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 16;
            summary.observe(noise % (60 * PERIOD_MS), Some(noise % 997), Some(noise % 1_009 * MIB));
            if step % 4 == 0 {
                summary.observe_kill(noise % (60 * PERIOD_MS), noise % 13 * MIB);
            }
        }
        summary
    }

    fn merged(one: &Summary, other: &Summary) -> Summary {
        let mut both = one.clone();
        both.merge(other);
        both
    }

    #[test]
    fn merging_is_a_semilattice() {
        let all: Vec<Summary> = (0..9).map(scattered).collect();
        for (a, b) in all.iter().flat_map(|a| all.iter().map(move |b| (a, b))) {
            let both = merged(a, b);
            assert_eq!((&both, &merged(&both, a)), (&merged(b, a), &both));
            assert!(both.is_valid() && both.covers(a) && both.covers(b));
            assert_eq!(a.covers(b), both.periods == a.periods && both.kills == a.kills);
            all.iter().for_each(|c| assert_eq!(merged(&both, c), merged(a, &merged(b, c))));
        }
    }

    #[test]
    fn a_peak_lasts_a_week_and_the_size_stays_constant() {
        let mut summary = Summary::default();
        summary.observe(0, Some(u64::MAX), Some(u64::MAX));
        summary.observe_kill(0, u64::MAX);
        for period in 1..1_000 {
            summary.observe(period * PERIOD_MS, Some(0), Some(1));
            assert!(summary.is_valid());
            assert_eq!(summary.peak() == Size::new(CPU_MILLIS_MIN, MIB), period > 28, "period {period}");
            assert_eq!(summary.killed_with().is_none(), period > 28, "period {period}");
        }
    }

    #[test]
    fn periods_in_the_future_are_dropped() {
        let mut summary = Summary::default();
        summary.observe(PERIOD_MS, Some(16), Some(MIB));
        summary.observe(u64::MAX, Some(64), Some(9 * MIB));
        assert_eq!(summary.until(0).peak(), Size::new(16, MIB));
    }
}
