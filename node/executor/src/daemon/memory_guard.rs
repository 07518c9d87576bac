//! Watches the machine's memory while it has spare tasks.
//!
//! The guard asks for a sample whenever the headroom has fallen, and the brain then evicts spare tasks. A surge can be
//! faster than that, so below a lower threshold the guard kills them itself. The kernel's OOM killer is the last resort.
//!
//! # Invariants
//!
//! - A spare task runs only below the idle cgroup `rialto-spare`. The memory guard kills only spare tasks, and marks
//!   each before it does, so the brain hears of the eviction before the exit.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use nix::libc;
use rialto_data::base::ids::ClaimId;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::sys::memory::{Headroom, MemoryMeter};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_runner::{Failure, Name, succeeded, supervise_thread};
use rialto_node_task::eviction;
use tokio::sync::Notify;
use tracing::{info, warn};

use super::sessions::Sessions;
use super::supervisor::Supervisor;

/// The guard kills spare tasks while less than one in this many bytes is available.
const FLOOR_PARTS: u64 = 20;
/// While the headroom falls, the guard also keeps what this time would take, up to one in `LEAD_PARTS` bytes.
const LEAD: Duration = Duration::from_millis(50);
const LEAD_PARTS: u64 = 10;
/// A fall of the headroom by one in this many bytes causes a sample.
const STEP_PARTS: u64 = 50;
/// How fast one core can fill memory. The guard looks again before all cores together could reach the floor.
const CORE_BYTES_PER_MS: u64 = 2 << 20;
const PAUSE_MS_MIN: u64 = 5;
const PAUSE_MS_MAX: u64 = 250;
/// How long the memory of a killed task counts as free, unless a surge goes on. A tmpfs is freed only after the exit.
const RELEASE_TIME: Duration = Duration::from_millis(250);
/// The interval at which the guard looks for tasks of which the kernel has killed only a part.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The `nice` value of the guard's thread, where it cannot have real-time priority.
const NICE: libc::c_int = -20;

#[derive(Default)]
pub(super) struct MemoryGuard {
    /// The memory that the machine offers, in bytes.
    capacity: OnceLock<u64>,
    state: Mutex<State>,
    fell: Notify,
}

#[derive(Default)]
struct State {
    tasks: BTreeMap<ClaimId, SpareTask>,
    has_thread: bool,
}

#[derive(Clone)]
struct SpareTask {
    cgroup: String,
    /// Wall-clock time in milliseconds.
    started_at: u64,
    killed_at: Option<Instant>,
}

impl MemoryGuard {
    pub fn forget(&self, claim: ClaimId) {
        self.state().tasks.remove(&claim);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Supervisor {
    /// Adds a spare task, and starts the guard's thread for the first one.
    pub fn guard_against(self: &Arc<Self>, claim: ClaimId, cgroup: String) {
        let started_at = self.dir(claim).read_shim_info().ok().and_then(|shim_info| shim_info.started_at);
        let task = SpareTask { cgroup, started_at: started_at.unwrap_or_else(wall_ms), killed_at: None };
        let mut state = self.memory_guard.state();
        state.tasks.insert(claim, task);
        if !state.has_thread
            && let Some(meter) = MemoryMeter::of(&self.hierarchies)
        {
            let supervisor = Arc::downgrade(self);
            let thread = supervise_thread(Name::MemoryGuard, move || run(&supervisor, &meter));
            state.has_thread = thread.inspect_err(|error| warn!(%error, "cannot watch the machine's memory")).is_ok();
        }
    }

    /// Kills a spare task and frees its memory. Does nothing for another task. Blocks.
    pub fn kill_spare(&self, claim: ClaimId) {
        let Some(cgroup) = self.memory_guard.state().tasks.get(&claim).map(|task| task.cgroup.clone()) else { return };
        eviction::kill(&self.dir(claim), &self.hierarchies, &cgroup);
        // Until now the guard could choose this task too, in case the calling thread waited for a CPU.
        if let Some(task) = self.memory_guard.state().tasks.get_mut(&claim) {
            task.killed_at = Some(Instant::now());
        }
    }

    fn headroom(&self, meter: &MemoryMeter) -> Option<Headroom> {
        meter.headroom(&self.cgroup_parents, self.memory_guard.capacity.get().copied().unwrap_or(u64::MAX))
    }

    /// Completes the kernel's evictions. Under cgroup v1 it kills one process, and the rest of the task would run on.
    fn finish_kernel_kills(&self) {
        let tasks = self.memory_guard.state().tasks.clone();
        for (claim, task) in tasks {
            if task.killed_at.is_none() && eviction::has_lost_process(&self.hierarchies, &task.cgroup) {
                eviction::mark(&self.dir(claim));
                self.kill_spare(claim);
            }
        }
    }

    /// Kills spare tasks that together hold `missing` bytes. If `can_wait`, those that were just killed count too.
    fn free(&self, meter: &MemoryMeter, mut missing: u64, can_wait: bool) {
        let (tasks, now, mut candidates) = (self.memory_guard.state().tasks.clone(), wall_ms(), Vec::new());
        for (claim, task) in tasks {
            let bytes = meter.held(&task.cgroup);
            match task.killed_at {
                Some(at) if can_wait && at.elapsed() < RELEASE_TIME => missing = missing.saturating_sub(bytes),
                // It has not let go of its memory, so other tasks must.
                Some(_) => {}
                None => candidates.push(Candidate { claim, bytes, ran_ms: now.saturating_sub(task.started_at) }),
            }
        }
        for Candidate { claim, bytes, .. } in victims(candidates, missing) {
            eviction::mark(&self.dir(claim));
            self.kill_spare(claim);
            info!(%claim, bytes, "killed a spare task because the machine is short of memory");
        }
    }
}

#[derive(Debug)]
struct Candidate {
    claim: ClaimId,
    bytes: u64,
    ran_ms: u64,
}

/// Chooses tasks that hold `missing` bytes. Those that lose the least time for each byte go first.
fn victims(mut candidates: Vec<Candidate>, mut missing: u64) -> Vec<Candidate> {
    candidates.retain(|task| task.bytes > 0);
    let cost = |task: &Candidate, other: &Candidate| u128::from(task.ran_ms) * u128::from(other.bytes);
    candidates.sort_by(|a, b| cost(a, b).cmp(&cost(b, a)));
    candidates.retain(|task| {
        let is_needed = missing > 0;
        missing = missing.saturating_sub(task.bytes);
        is_needed
    });
    candidates
}

/// The bytes that a surge would take within [`LEAD`], if it has taken `fall` bytes in `time`.
fn lead(total: u64, fall: u64, time: Duration) -> u64 {
    let bytes = u128::from(fall) * LEAD.as_micros() / time.as_micros().max(1);
    u64::try_from(bytes).unwrap_or(u64::MAX).min(total / LEAD_PARTS)
}

/// The guard's thread. It ends with the last spare task.
fn run(supervisor: &Weak<Supervisor>, meter: &MemoryMeter) -> Result<(), Failure> {
    raise_priority();
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    let (mut highest, mut reviewed_at, mut last) = (0, Instant::now(), (0_u64, Instant::now()));
    while let Some(supervisor) = supervisor.upgrade().filter(|supervisor| !supervisor.quit.is_cancelled()) {
        let mut state = supervisor.memory_guard.state();
        if state.tasks.is_empty() {
            state.has_thread = false;
            break;
        }
        drop(state);
        if !supervisor.hierarchies.is_unified() && reviewed_at.elapsed() >= REVIEW_INTERVAL {
            supervisor.finish_kernel_kills();
            reviewed_at = Instant::now();
        }
        let mut pause_ms = PAUSE_MS_MAX;
        if let Some(Headroom { total, available }) = supervisor.headroom(meter) {
            let (least, lead) = (total / FLOOR_PARTS, lead(total, last.0.saturating_sub(available), last.1.elapsed()));
            let floor = least + lead;
            last = (available, Instant::now());
            if available < floor {
                // At this pace, what is left must outlast the lead.
                supervisor.free(meter, floor - available, available > lead + least / 2);
                last = (supervisor.headroom(meter).map_or(available, |after| after.available), Instant::now());
            }
            highest = available.max(highest);
            if highest - available > total / STEP_PARTS {
                highest = available;
                supervisor.memory_guard.fell.notify_one();
            }
            pause_ms = available.saturating_sub(floor) / (cores * CORE_BYTES_PER_MS);
        }
        drop(supervisor);
        succeeded();
        std::thread::sleep(Duration::from_millis(pause_ms.clamp(PAUSE_MS_MIN, PAUSE_MS_MAX)));
    }
    Ok(())
}

/// Lets the calling thread run as soon as it wakes. On a busy machine, a surge would otherwise outrun it.
fn raise_priority() {
    let lowest: libc::c_int = 1;
    // SAFETY: the kernel's `sched_param` is one integer. Both calls affect only this thread, and a refusal is harmless.
    unsafe {
        if libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_FIFO, &raw const lowest) != 0 {
            libc::setpriority(libc::PRIO_PROCESS, 0, NICE);
        }
    }
}

impl Sessions {
    /// Sets the memory that the machine offers, in bytes. Without it, only the host and its cgroups limit the tasks.
    #[doc(hidden)]
    pub fn offer_memory(&self, bytes: u64) {
        let _ = self.0.memory_guard.capacity.set(bytes);
    }

    /// The bytes that tasks can still take.
    #[doc(hidden)]
    pub async fn memory_available(&self) -> Option<u64> {
        let supervisor = self.0.clone();
        let measure = move || supervisor.headroom(&MemoryMeter::of(&supervisor.hierarchies)?);
        Some(spawn_blocking(measure).await.ok()??.available)
    }

    /// Completes when the available memory has fallen while spare tasks run. Only one caller may wait.
    #[doc(hidden)]
    pub async fn memory_fell(&self) {
        self.0.memory_guard.fell.notified().await;
    }

    /// Whether the guard or the kernel has killed this spare task because the machine was short of memory.
    #[doc(hidden)]
    pub fn was_evicted(&self, claim: ClaimId) -> bool {
        eviction::is_marked(&self.0.dir(claim))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lead_follows_the_pace_of_a_surge_up_to_its_limit() {
        let after_10_ms = |fall| lead(10_000, fall, Duration::from_millis(10));
        assert_eq!([0, 20, 5_000].map(after_10_ms), [0, 100, 1_000]);
    }

    #[test]
    fn victims_lose_the_least_time_for_each_byte() {
        let chosen = |missing| {
            let tasks = [(1, 100, 9_000), (2, 0, 0), (3, 100, 1_000), (4, 1_000, 20_000)];
            let tasks = tasks.map(|(id, bytes, ran_ms)| Candidate { claim: ClaimId([id; 16]), bytes, ran_ms });
            victims(tasks.into(), missing).iter().map(|task| task.claim.0[0]).collect::<Vec<_>>()
        };
        assert!(chosen(0).is_empty());
        assert_eq!(chosen(100), [3]);
        assert_eq!(chosen(101), [3, 4]);
        assert_eq!(chosen(u64::MAX), [3, 4, 1]);
    }
}
