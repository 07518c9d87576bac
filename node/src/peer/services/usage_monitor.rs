//! Measures the CPU and the memory that this machine's tasks use, and reports them to the brain and to the samples
//! of the last day.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use rialto_node_executor::{Sessions, Usage, UsageSample};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_node_samples::Samples;
use rialto_node_workers::samples::record_usage;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::sample::{MachineSample, TaskSample};
use rialto_protocol::{Event, Input};
use tokio::time::{Instant, sleep, sleep_until};

use crate::peer::context::Context;

/// The interval between measurements of autoscaled tasks.
const AUTOSCALE_INTERVAL: Duration = Duration::from_secs(3);
/// An autoscaled task is measured once it has run for this long, in ms. The work of starting a program is not load.
const WARM_UP_MS: u64 = 5_000;
/// The shortest time over which CPU use is averaged, in ms. A shorter one would report every burst as a peak.
const WINDOW_MS_MIN: u64 = 1_000;
/// The least time between two questions to the brain about which measurements it needs.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);
/// The least time between two samples that falling memory causes.
const FALL_PAUSE: Duration = Duration::from_millis(100);

/// Measures until the brain stops. While the machine has no task, it waits for a change.
pub fn start(cx: &Context, sessions: Sessions, samples: Arc<Samples>) {
    cx.lasting()
        .supervise(Name::Usage, (sessions, samples), |cx, (sessions, samples)| Box::pin(run(cx, sessions, samples)));
}

async fn run(cx: &Context, sessions: &Sessions, samples: &Samples) -> Result<(), Failure> {
    let mut changes = cx.handle.changes();
    let (mut machine, mut autoscaled) = (MachineMeter::default(), AutoscaleMeter::default());
    let (mut sampled_at, mut has_fallen) = (None::<Instant>, false);
    loop {
        changes.mark_unchanged();
        let needs = cx.read(|view| (view.sample_interval_ms().map(Duration::from_millis), view.own_autoscaled_tasks()));
        let (interval, claims) = needs.await?;
        let now = Instant::now();
        let mut due = None;
        if let Some(interval) = interval {
            if has_fallen || sampled_at.is_none_or(|at| at + interval <= now) {
                let usage = sessions.usage().await;
                let mut sample = machine.sample(&usage, sessions.memory_available().await, now);
                let kills = sessions.review_memory().await;
                for task in &mut sample.tasks {
                    task.oom_kills = kills.get(&task.claim).copied().unwrap_or(0);
                }

                // The brain comes first, because it may have to evict a task.
                let tasks = sample.tasks.clone();
                cx.send(Input::Sample(Box::new(sample))).await?;
                record_usage(samples, &cx.handle, tasks, &usage).await?;
                sampled_at = Some(now);
            }
            due = sampled_at.map(|at| at + interval);
        }
        if let Some(event) = autoscaled.measure(sessions, claims, now).await {
            cx.send(event.into()).await?;
        }
        succeeded();
        let due = due.into_iter().chain(autoscaled.due()).min();
        has_fallen = tokio::select! {
            () = sleep_until(due.unwrap_or(now)), if due.is_some() => false,
            () = async { sleep(FALL_PAUSE).await; sessions.memory_fell().await } => true,
            changed = async { sleep(CHANGE_PAUSE).await; changes.changed().await } => {
                changed.or_closed()?;
                false
            }
        };
    }
}

/// Derives samples from the counters of all tasks.
#[derive(Default)]
struct MachineMeter {
    windows: BTreeMap<ClaimId, Window>,
}

/// The start of the time over which a task's CPU use is being averaged, and the mean over the time before.
#[derive(Clone, Copy)]
struct Window {
    since: Instant,
    cpu_us: u64,
    last_millis: u64,
}

impl MachineMeter {
    fn sample(&mut self, usage: &[Usage], memory_available: Option<u64>, now: Instant) -> MachineSample {
        let (earlier, mut tasks) = (std::mem::take(&mut self.windows), Vec::new());
        for task in usage {
            let next = |last_millis| Window { since: now, cpu_us: task.cpu_us, last_millis };
            let window = match earlier.get(&task.claim) {
                Some(window) => match now.duration_since(window.since).as_millis() as u64 {
                    ..WINDOW_MS_MIN => *window,
                    elapsed_ms => next(task.cpu_us.saturating_sub(window.cpu_us) / elapsed_ms),
                },
                None if task.ran_ms < WINDOW_MS_MIN => continue,
                None => next(task.cpu_us / task.ran_ms),
            };
            self.windows.insert(task.claim, window);
            tasks.push(TaskSample::new(task.claim, window.last_millis, task.memory_bytes));
        }
        MachineSample::new(tasks, memory_available)
    }
}

/// Measures the CPU use of autoscaled tasks, on a schedule of its own.
#[derive(Default)]
struct AutoscaleMeter {
    earlier: Option<(Instant, UsageSample)>,
}

impl AutoscaleMeter {
    fn due(&self) -> Option<Instant> {
        self.earlier.as_ref().map(|(at, _)| *at + AUTOSCALE_INTERVAL)
    }

    async fn measure(&mut self, sessions: &Sessions, claims: BTreeSet<ClaimId>, now: Instant) -> Option<Event> {
        if claims.is_empty() {
            self.earlier = None;
            return None;
        }
        if self.due().is_some_and(|due| now < due) {
            return None;
        }
        let mut usage = sessions.usage_of(claims).await;
        usage.retain(|task| task.ran_ms >= WARM_UP_MS);
        let sample = UsageSample::new(usage);
        let event = self.earlier.as_ref().map(|(_, earlier)| Event::CpuMeasured {
            tasks: sample.since(earlier).filter_map(|(task, millis)| Some((task.claim, millis?))).collect(),
        });
        self.earlier = Some((now, sample));
        event
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_use_is_a_mean_over_at_least_a_second_and_memory_is_current() {
        let (mut meter, start) = (MachineMeter::default(), Instant::now());
        let mut sample = |ran_ms, cpu_ms: u64, memory_bytes| {
            let usage = Usage { ran_ms, cpu_us: cpu_ms * 1_000, memory_bytes, ..Usage::default() };
            let sample = meter.sample(&[usage], None, start + Duration::from_millis(ran_ms));
            sample.tasks.first().map(|task| (task.cpu_millis, task.memory_bytes))
        };
        assert_eq!(sample(100, 100, 1), None, "the task has just started");
        assert_eq!(sample(2_000, 500, 2), Some((250, 2)));
        assert_eq!(sample(2_100, 700, 3), Some((250, 3)), "a burst is no mean");
        assert_eq!(sample(4_000, 700, 4), Some((100, 4)));
    }
}
