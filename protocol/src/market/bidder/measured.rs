//! The measured use of this machine's tasks, and the capacity that bids must leave because of it.
//!
//! It exists only in memory. A task without a measurement counts with its whole reservation.

use std::collections::BTreeMap;

use super::Bidder;
use crate::base::ids::ClaimId;
use crate::base::time::Now;
use crate::model::Resources;
use crate::model::resources::{CPU_MILLIS, MEMORY_BYTES, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES};
use crate::model::sample::MachineSample;
use crate::wire::market::full;

/// A task counts with at least its reservation for this long after its start, in ms.
const WARM_UP_MS: u64 = 10_000;
/// The time constant with which the estimate of a task's CPU follows its use, in ms.
const CPU_FOLLOWS_MS: u64 = 10_000;
/// The time constant with which the estimate of its memory falls after a peak, in ms. It rises at once.
const PEAK_FADES_MS: u64 = 60_000;
/// The CPU of ordinary tasks counts with a margin of one part in this many.
const CPU_MARGIN: u64 = 10;
/// A machine's memory is exhausted when less than one part in this many is left, and less than [`EXHAUSTED_BYTES`].
const EXHAUSTED_SHARE: u64 = 20;
const EXHAUSTED_BYTES: u64 = 256 << 20;
/// The largest value that a measurement counts for, so that no total overflows.
const VALUE_MAX: u64 = 1 << 50;

/// What is known of one task's use.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TaskUse {
    /// The latest measurement.
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    mean_cpu_millis: u64,
    peak_bytes: u64,
    /// The reservation at the time of that measurement.
    reserved_millis: u64,
    reserved_bytes: u64,
    is_spare: bool,
    is_warm: bool,
}

/// Sums over the measured tasks.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    /// Of ordinary tasks: their reservations, the estimates of their use, and their memory now.
    reserved_millis: u64,
    reserved_bytes: u64,
    cpu_millis: u64,
    peak_bytes: u64,
    memory_bytes: u64,
    /// Of spare tasks: their memory, and the part of it beyond their reservations.
    spare_bytes: u64,
    spare_excess_bytes: u64,
}

/// The latest measurement of the machine.
#[derive(Debug, Default)]
pub(crate) struct Measured {
    tasks: BTreeMap<ClaimId, TaskUse>,
    totals: Totals,
    /// The free memory, including that of the tasks that have ended since.
    pub available_bytes: Option<u64>,
    /// The memory that is neither free nor used by a measured task.
    host_bytes: u64,
    /// In monotonic ms.
    pub at_ms: u64,
}

impl Measured {
    pub(crate) fn of(&self, claim: &ClaimId) -> Option<&TaskUse> {
        self.tasks.get(claim)
    }

    pub(super) fn remove(&mut self, claim: &ClaimId) {
        if let Some(task) = self.tasks.remove(claim) {
            self.available_bytes = self.available_bytes.map(|bytes| bytes + task.memory_bytes);
            self.sum();
        }
    }

    fn sum(&mut self) {
        let mut totals = Totals::default();
        for task in self.tasks.values() {
            if task.is_spare {
                totals.spare_bytes += task.memory_bytes;
                totals.spare_excess_bytes += task.memory_bytes.saturating_sub(task.reserved_bytes);
                continue;
            }
            let (millis, bytes) = if task.is_warm { (0, 0) } else { (task.reserved_millis, task.reserved_bytes) };
            totals.reserved_millis += task.reserved_millis;
            totals.reserved_bytes += task.reserved_bytes;
            totals.cpu_millis += millis.max(task.mean_cpu_millis + task.mean_cpu_millis / CPU_MARGIN);
            totals.peak_bytes += bytes.max(task.peak_bytes);
            totals.memory_bytes += bytes.max(task.memory_bytes);
        }
        self.totals = totals;
    }
}

/// Moves an estimate towards a measurement, as an exponential average with the time constant `within_ms` does.
fn follow(estimate: u64, measured: u64, passed_ms: u64, within_ms: u64) -> u64 {
    let sum = u128::from(estimate) * u128::from(within_ms) + u128::from(measured) * u128::from(passed_ms);
    (sum / (u128::from(within_ms) + u128::from(passed_ms))) as u64
}

impl Bidder {
    /// Takes over a measurement.
    pub(crate) fn measure(&mut self, now: Now, sample: &MachineSample) {
        let before = std::mem::take(&mut self.measured);
        let passed_ms = now.ms.saturating_sub(before.at_ms);
        let mut measured = Measured { at_ms: now.ms, ..Measured::default() };
        let mut available = sample.memory_available.map(|bytes| bytes.min(VALUE_MAX));
        for task in &sample.tasks {
            let (cpu_millis, memory_bytes) = (task.cpu_millis.min(VALUE_MAX), task.memory_bytes.min(VALUE_MAX));
            let Some(claim) = self.claims.get(&task.claim).map(|mine| &mine.claim) else { continue };
            if claim.state.has_ended() {
                available = available.map(|bytes| bytes + memory_bytes);
                continue;
            }
            let (need, earlier) = (claim.need.as_ordinary(), before.tasks.get(&task.claim));
            let mean = earlier.map(|one| follow(one.mean_cpu_millis, cpu_millis, passed_ms, CPU_FOLLOWS_MS));
            let peak = earlier.map(|one| follow(one.peak_bytes, memory_bytes, passed_ms, PEAK_FADES_MS));
            let one = TaskUse {
                cpu_millis,
                memory_bytes,
                mean_cpu_millis: mean.unwrap_or(cpu_millis),
                peak_bytes: peak.unwrap_or(0).max(memory_bytes),
                reserved_millis: need.get(CPU_MILLIS).min(VALUE_MAX),
                reserved_bytes: need.get(MEMORY_BYTES).min(VALUE_MAX),
                is_spare: claim.need.is_spare(),
                // The distance counts, because the clock may have been set back.
                is_warm: claim.started_at.is_some_and(|at| now.wall.abs_diff(at) >= WARM_UP_MS),
            };
            measured.tasks.insert(task.claim, one);
        }
        let of_tasks: u64 = measured.tasks.values().map(|task| task.memory_bytes).sum();
        let capacity = self.capacity.get(MEMORY_BYTES);
        measured.host_bytes = available.map_or(0, |bytes| capacity.saturating_sub(bytes).saturating_sub(of_tasks));
        measured.available_bytes = available;
        measured.sum();
        self.measured = measured;
    }

    /// The CPU that ordinary tasks are measured to leave, in thousandths of a core.
    pub(crate) fn cpu_left(&self) -> u64 {
        let ordinary = self.measured.tasks.values().filter(|task| !task.is_spare);
        let used: u64 = ordinary.map(|task| task.mean_cpu_millis).sum();
        self.capacity.get(CPU_MILLIS).saturating_sub(used + used / CPU_MARGIN)
    }

    /// The unreserved memory that ordinary tasks or the host use all the same. That of spare tasks counts as free.
    pub(crate) fn memory_in_use(&self) -> u64 {
        let Measured { totals, available_bytes, .. } = &self.measured;
        let capacity = self.capacity.get(MEMORY_BYTES);
        let floor = EXHAUSTED_BYTES.min(capacity / EXHAUSTED_SHARE);
        // A working set includes active pages of the cache, which are available all the same.
        let unavailable = available_bytes.map_or(u64::MAX, |bytes| capacity.saturating_sub(bytes));
        let excess = totals.memory_bytes.min(unavailable).saturating_sub(totals.reserved_bytes);
        let is_exhausted = available_bytes.is_some_and(|bytes| bytes + totals.spare_bytes < floor);
        match if is_exhausted { capacity } else { excess + excess.min(floor) } {
            0 => 0,
            bytes => bytes.min(self.unreserved_memory()),
        }
    }

    /// The memory that no claim reserves, in bytes.
    fn unreserved_memory(&self) -> u64 {
        self.capacity.get(MEMORY_BYTES).saturating_sub(self.used_amount(MEMORY_BYTES))
    }

    /// The capacity that no claim reserves, and that bids must leave because it is in use.
    pub(crate) fn withheld(&self) -> Resources {
        let totals = &self.measured.totals;
        let cpu = self.used_amount(CPU_MILLIS).saturating_sub(totals.reserved_millis).saturating_add(totals.cpu_millis);
        let unmeasured = self.used_amount(MEMORY_BYTES).saturating_sub(totals.reserved_bytes);
        let memory =
            unmeasured.saturating_add(totals.peak_bytes + totals.spare_excess_bytes + self.measured.host_bytes);
        let all = [(SPARE_CPU_MILLIS, cpu), (SPARE_MEMORY_BYTES, memory), (MEMORY_BYTES, self.memory_in_use())];
        Resources(
            all.into_iter().filter(|(_, amount)| *amount > 0).map(|(name, amount)| (name.into(), amount)).collect(),
        )
    }

    /// The CPU and the memory that are left for further spare tasks.
    pub(crate) fn spare_free(&self) -> Resources {
        let taken = self.taken(&Resources::default());
        Resources::of(self.capacity.free(&taken, SPARE_CPU_MILLIS), self.capacity.free(&taken, SPARE_MEMORY_BYTES))
    }

    /// The reason why `need` does not fit next to `taken`, for [`crate::wire::market::DeclineReason::Full`].
    pub(super) fn shortage(&self, taken: &Resources, need: &Resources) -> String {
        let name = self.capacity.lacks(taken, need).unwrap_or_default();
        let is_unreserved = || self.unreserved_memory() >= need.get(MEMORY_BYTES);
        if name == MEMORY_BYTES && self.memory_in_use() > 0 && is_unreserved() {
            full::MEMORY_IN_USE.into()
        } else {
            name
        }
    }

    /// The share of the scarcer spare dimension that stays free after one more spare task, in thousandths.
    pub(super) fn spare_score(&self, need: &Resources, taken: &Resources) -> i64 {
        let share = |name: &str| {
            let left = self.capacity.free(taken, name).saturating_sub(need.get(name));
            left.saturating_mul(1000) / self.capacity.free(&Resources::default(), name).max(1)
        };
        share(SPARE_CPU_MILLIS).min(share(SPARE_MEMORY_BYTES)) as i64
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::sample::TaskSample;
    use crate::model::{Claim, ClaimState};

    const ID: ClaimId = ClaimId([1; 16]);

    /// A machine of 1,000 units each, with one task that started at the time 0.
    fn machine(need: Resources) -> Bidder {
        let mut bidder = Bidder { capacity: Resources::of(1_000, 1_000), ..Bidder::default() };
        bidder
            .restore(Claim { id: ID, need, state: ClaimState::Running, started_at: Some(0), ..Claim::default() }, None);
        bidder
    }

    fn measure(bidder: &mut Bidder, ms: u64, (cpu, memory): (u64, u64), available: u64) {
        let sample = MachineSample::new(vec![TaskSample::new(ID, cpu, memory)], Some(available));
        bidder.measure(Now { ms, wall: ms }, &sample);
    }

    /// The spare CPU, the spare memory and the ordinary memory that are left for bids.
    fn free(bidder: &Bidder) -> [u64; 3] {
        [SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES, MEMORY_BYTES]
            .map(|name| bidder.capacity.free(&bidder.taken(&Resources::default()), name))
    }

    #[test]
    fn a_reservation_is_lent_once_its_task_has_been_measured_after_its_start() {
        let mut bidder = machine(Resources::of(1_000, 1_000));
        assert_eq!(free(&bidder), [0, 0, 0]);
        measure(&mut bidder, 2_000, (200, 200), 800);
        assert_eq!(free(&bidder), [0, 0, 0]);
        measure(&mut bidder, 12_000, (200, 200), 750);
        assert_eq!(free(&bidder), [780, 600, 0]);
        bidder.ended(&ID);
        assert_eq!(free(&bidder), [1_000, 800, 1_000], "the host still uses 50");
    }

    #[test]
    fn a_peak_of_memory_counts_at_once_and_fades_slowly() {
        let mut bidder = machine(Resources::of(1_000, 1_000));
        for (seconds, memory, spare) in [(10, 100, 750), (11, 700, 150), (71, 100, 450)] {
            measure(&mut bidder, seconds * 1_000, (0, memory), 1_000 - memory);
            assert_eq!(free(&bidder)[1], spare, "at {seconds} s");
        }
    }

    #[test]
    fn only_memory_that_ordinary_tasks_or_the_host_use_stops_ordinary_bids() {
        let ordinary = Resources::of(100, 100);
        for (need, memory, available, left) in [
            (ordinary.clone(), 100, 500, 900),
            (ordinary.clone(), 600, 400, 350),
            (ordinary.clone(), 600, 950, 900),
            (ordinary.clone(), 100, 40, 0),
            (ordinary.into_spare(), 990, 10, 1_000),
        ] {
            let mut bidder = machine(need);
            measure(&mut bidder, 60_000, (0, memory), available);
            assert_eq!(free(&bidder)[2], left, "{memory} in use, {available} available");
        }
    }
}
