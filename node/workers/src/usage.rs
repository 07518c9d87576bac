//! Samples the capacity, allocation and measured use of the last hour.
//!
//! Once a minute, each peer records the cluster's capacity and allocation from its ledger, and the use of its own
//! tasks and host. Nothing is sent until a client asks. The samples are in memory, so a restart discards them.
//! The same round writes the [samples of services](crate::samples), so those need no timer of their own.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use rialto_node_base::sys::load::{CpuMeter, memory_used};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_executor::UsageSample;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_protocol::api::MachineRow;
use rialto_protocol::model::Resources;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Context;
use crate::http::error::Problem;

pub const MINUTE_MS: u64 = 60_000;
/// The age, in minutes, at which a sample is dropped.
const MINUTES_MAX: u64 = 61;

/// The measured use, by namespace.
pub type Used = BTreeMap<String, Resources>;

/// The CPU and the memory of a machine at one time.
#[derive(Serialize, JsonSchema)]
#[doc(hidden)]
pub struct MachinePoint {
    /// In ms since 1970.
    pub at: u64,
    /// The reservations of all its tasks.
    pub allocated: Resources,
    /// The use of the tasks in the caller's namespaces.
    pub used: Resources,
    /// The use of all its processes. Only a cluster administrator gets it.
    pub host: Option<Resources>,
}

/// The CPU and the memory at one minute since 1970.
#[derive(Clone, Copy)]
struct Sample {
    minute: u64,
    cpu_millis: u64,
    memory_bytes: u64,
}

/// Samples by namespace, oldest first.
#[derive(Default)]
struct Series(BTreeMap<String, VecDeque<Sample>>);

impl Series {
    /// Adds the samples of one minute, and drops those that are too old or from before a step of the clock.
    fn record(&mut self, minute: u64, amounts: Used) {
        for samples in self.0.values_mut() {
            samples.retain(|sample| sample.minute < minute && minute - sample.minute < MINUTES_MAX);
        }
        for (name, amounts) in amounts {
            let sample =
                Sample { minute, cpu_millis: amounts.get(CPU_MILLIS), memory_bytes: amounts.get(MEMORY_BYTES) };
            self.0.entry(name).or_default().push_back(sample);
        }
        self.0.retain(|_, samples| !samples.is_empty());
    }

    /// The sum over some namespaces, by minute.
    fn sum(&self, selection: &Selection) -> BTreeMap<u64, Resources> {
        let mut sums: BTreeMap<u64, Resources> = BTreeMap::new();
        for sample in self.0.iter().filter(|(name, _)| selection.has(name)).flat_map(|(_, samples)| samples) {
            sums.entry(sample.minute).or_default().add(&Resources::of(sample.cpu_millis, sample.memory_bytes));
        }
        sums
    }
}

#[derive(Default)]
struct Samples {
    /// It has one series, without a name.
    capacity: Series,
    allocated: Series,
    /// The use of this machine's tasks.
    used: Series,
    /// The reservations on this machine, and the use of all its processes. Each has one series, without a name.
    allocated_here: Series,
    host: Series,
}

/// This peer's samples.
#[derive(Default)]
pub struct History(Mutex<Samples>);

impl History {
    fn samples(&self) -> MutexGuard<'_, Samples> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cluster's past capacity, by minute since 1970.
    pub fn capacity(&self) -> BTreeMap<u64, Resources> {
        self.samples().capacity.sum(&Selection::default())
    }

    /// The cluster's past reservations, by minute since 1970.
    pub fn allocated(&self, selection: &Selection) -> BTreeMap<u64, Resources> {
        self.samples().allocated.sum(selection)
    }

    /// The past use of this machine's tasks. The keys are minutes since 1970.
    pub fn used(&self, selection: &Selection) -> Used {
        let sums = self.samples().used.sum(selection);
        sums.into_iter().map(|(minute, amounts)| (minute.to_string(), amounts)).collect()
    }

    /// The past of this machine.
    pub fn of_machine(&self, selection: &Selection, with_host: bool) -> Vec<MachinePoint> {
        let (samples, all) = (self.samples(), Selection::default());
        let (mut used, mut host) = (samples.used.sum(selection), samples.host.sum(&all));
        let points = samples.allocated_here.sum(&all).into_iter().map(|(minute, allocated)| MachinePoint {
            at: minute * MINUTE_MS,
            allocated,
            used: used.remove(&minute).unwrap_or_default(),
            host: host.remove(&minute).filter(|_| with_host),
        });
        points.collect()
    }
}

/// The namespaces that a history covers.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "HistorySelection")]
#[doc(hidden)]
pub struct Selection {
    /// `null` selects all.
    pub namespaces: Option<BTreeSet<String>>,
}

impl Selection {
    pub fn has(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.contains(namespace))
    }
}

pub(crate) fn start(context: &Arc<Context>) {
    supervise(Name::UsageHistory, &context.closing, Arc::downgrade(context), |context| {
        Box::pin(sample_every_minute(context))
    });
}

/// Takes a sample at the start of each minute, for as long as the API exists.
async fn sample_every_minute(context: &Weak<Context>) -> Result<(), Failure> {
    let mut earlier = UsageSample::new(Vec::new());
    let mut cpu = CpuMeter::default();
    cpu.read();
    succeeded();
    loop {
        tokio::time::sleep(Duration::from_millis(MINUTE_MS - wall_ms() % MINUTE_MS)).await;
        let Some(context) = context.upgrade() else { return Ok(()) };
        let current = UsageSample::new(context.host()?.task_usage().await);
        let used = by_namespace(&context, &earlier, &current, MINUTE_MS).await;
        let me = context.me.hex();
        let seen = context.read(move |view| (view.usage(|_| true), view.machine(&me)));
        let (Ok(used), Ok((usage, own))) = (used, seen.await) else { return Ok(()) };
        let host = Resources::of(cpu.read(), memory_used());
        earlier = current;
        let minute = (wall_ms() + MINUTE_MS / 2) / MINUTE_MS;
        let exists: BTreeSet<String> = usage.namespaces.iter().map(|row| row.namespace.clone()).collect();
        let allocating = usage.namespaces.into_iter().filter(|row| !row.allocated.0.is_empty());
        crate::samples::close_minute(&context, minute * MINUTE_MS).await?;

        let mut samples = context.history.samples();
        samples.capacity.record(minute, [(String::new(), usage.capacity)].into());
        samples.allocated.record(minute, allocating.map(|row| (row.namespace, row.allocated)).collect());
        samples.used.record(minute, used);
        let allocated = own.map(|(_, row)| allocated(&row)).unwrap_or_default();
        samples.allocated_here.record(minute, [(String::new(), allocated)].into());
        samples.host.record(minute, [(String::new(), host)].into());
        // A later namespace of the same name may belong to another tenant.
        samples.allocated.0.retain(|name, _| exists.contains(name));
        samples.used.0.retain(|name, _| exists.contains(name));
    }
}

/// Sums the use between two samples that are `window_ms` apart.
pub async fn by_namespace(
    context: &Context,
    first: &UsageSample,
    second: &UsageSample,
    window_ms: u64,
) -> Result<Used, Problem> {
    let tasks = second.since(first).map(|(task, millis)| {
        // A task without a first sample started within the window.
        let millis = millis.unwrap_or(task.cpu_us / task.ran_ms.max(window_ms));
        (task.claim, Resources::of(millis, task.memory_bytes))
    });
    let tasks: Vec<_> = tasks.collect();
    let used = context.handle.view(move |view| {
        let mut used = Used::new();
        for (claim, amounts) in tasks {
            if let Some(task) = view.own_task(&claim) {
                used.entry(task.app.namespace.clone()).or_default().add(&amounts);
            }
        }
        used
    });
    used.await.ok_or_else(Problem::going_down)
}

/// The CPU and the memory that a machine's tasks reserve.
pub fn allocated(row: &MachineRow) -> Resources {
    let cpu_millis = row.cpu_millis.saturating_sub(row.cpu_millis_free);
    Resources::of(cpu_millis, row.memory_bytes.saturating_sub(row.memory_bytes_free))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn amounts(names: &[&str]) -> Used {
        names.iter().map(|name| (name.to_string(), Resources::of(1, 10))).collect()
    }

    #[test]
    fn a_series_keeps_one_hour_and_sums_the_selected_namespaces() {
        let mut series = Series::default();
        series.record(1, amounts(&["old"]));
        (2..200).for_each(|minute| series.record(minute, amounts(&["a", "b"])));
        assert_eq!(series.0.len(), 2);
        let all = series.sum(&Selection::default());
        assert_eq!((all.len() as u64, &all[&199]), (MINUTES_MAX, &Resources::of(2, 20)));
        assert_eq!(series.sum(&Selection { namespaces: Some(["a".to_string()].into()) })[&199], Resources::of(1, 10));
    }

    #[test]
    fn a_machines_history_has_only_the_selected_use() {
        let history = History::default();
        for minute in 1..100 {
            let mut samples = history.samples();
            samples.used.record(minute, amounts(&["a", "b"]));
            samples.allocated_here.record(minute, amounts(&[""]));
            samples.host.record(minute, amounts(&[""]));
        }
        let all = history.of_machine(&Selection::default(), true);
        assert_eq!((all.len() as u64, &all[0].used), (MINUTES_MAX, &Resources::of(2, 20)));
        assert_eq!(all[0].host, Some(Resources::of(1, 10)));
        let own = history.of_machine(&Selection { namespaces: Some(["a".to_string()].into()) }, false);
        assert!(own.iter().all(|point| point.used == Resources::of(1, 10) && point.host.is_none()));
    }

    #[test]
    fn a_clock_that_steps_back_counts_no_minute_twice() {
        let mut series = Series::default();
        for minute in [5, 6, 7, 6] {
            series.record(minute, amounts(&["a"]));
        }
        assert_eq!(series.sum(&Selection::default()), [(5, Resources::of(1, 10)), (6, Resources::of(1, 10))].into());
    }
}
