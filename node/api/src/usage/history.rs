//! `GET /v1/usage/history`: the capacity, allocation and measured use of the last hour.
//!
//! Once a minute, each peer records the cluster's capacity and allocation from its ledger, and the use of its own
//! tasks and host. Nothing is sent until a client asks. The samples are in memory, so a restart discards them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use axum::Json;
use rialto_node_base::sys::load::{CpuMeter, memory_used};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_executor::UsageSample;
use rialto_protocol::api::Envelope;
use rialto_protocol::model::Resources;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::machine::{self, MachinePoint};
use super::meter::{Used, by_namespace};
use super::{COLLECT_TIMEOUT, measure_with, names_of, visible};
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};
use crate::{Api, Shared};

const MINUTE_MS: u64 = 60_000;
/// The age, in minutes, at which a sample is dropped.
const MINUTES_MAX: u64 = 61;
/// A newer sample is not reported, because other machines may not have taken theirs yet.
const SETTLE_MS: u64 = 2_000;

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

    /// The past use of this machine's tasks. The keys are minutes since 1970.
    pub(super) fn used(&self, selection: &Selection) -> Used {
        let sums = self.samples().used.sum(selection);
        sums.into_iter().map(|(minute, amounts)| (minute.to_string(), amounts)).collect()
    }

    /// The past of this machine.
    pub(super) fn of_machine(&self, selection: &Selection, with_host: bool) -> Vec<MachinePoint> {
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
pub struct Selection {
    /// `null` selects all.
    pub(super) namespaces: Option<BTreeSet<String>>,
}

impl Selection {
    pub(super) fn has(&self, namespace: &str) -> bool {
        self.namespaces.as_ref().is_none_or(|names| names.contains(namespace))
    }
}

/// Takes a sample at the start of each minute, for as long as the API exists.
pub(crate) async fn sample_every_minute(api: Weak<Api>) {
    let mut earlier = UsageSample::new(Vec::new());
    let mut cpu = CpuMeter::default();
    cpu.read();
    loop {
        tokio::time::sleep(Duration::from_millis(MINUTE_MS - wall_ms() % MINUTE_MS)).await;
        let Some(api) = api.upgrade() else { return };
        let current = UsageSample::new(api.containers.usage().await);
        let used = by_namespace(&api, &earlier, &current, MINUTE_MS).await;
        let me = api.me.hex();
        let seen = api.handle.read(move |brain, now| (brain.view(now).usage(|_| true), brain.view(now).machine(&me)));
        let (Ok(used), Some((usage, own))) = (used, seen.await) else { return };
        let host = Resources::of(cpu.read(), memory_used());
        earlier = current;
        let minute = (wall_ms() + MINUTE_MS / 2) / MINUTE_MS;
        let exists: BTreeSet<String> = usage.namespaces.iter().map(|row| row.namespace.clone()).collect();
        let allocating = usage.namespaces.into_iter().filter(|row| !row.allocated.0.is_empty());
        let mut samples = api.history.samples();
        samples.capacity.record(minute, [(String::new(), usage.capacity)].into());
        samples.allocated.record(minute, allocating.map(|row| (row.namespace, row.allocated)).collect());
        samples.used.record(minute, used);
        let allocated = own.map(|(_, row)| machine::allocated(&row)).unwrap_or_default();
        samples.allocated_here.record(minute, [(String::new(), allocated)].into());
        samples.host.record(minute, [(String::new(), host)].into());
        // A later namespace of the same name may belong to another tenant.
        samples.allocated.0.retain(|name, _| exists.contains(name));
        samples.used.0.retain(|name, _| exists.contains(name));
    }
}

/// The response of `GET /v1/usage/history`.
#[derive(Serialize, JsonSchema)]
pub struct UsageHistory {
    /// One point for each minute of the last hour in which the responding peer ran, oldest first.
    points: Vec<UsagePoint>,
    /// The machines that gave no samples. `used` lacks their tasks.
    unanswered: Vec<String>,
}

/// The CPU and the memory of the cluster at one time.
#[derive(Serialize, JsonSchema)]
struct UsagePoint {
    /// In ms since 1970.
    at: u64,
    capacity: Resources,
    allocated: Resources,
    /// The CPU use is the average of the minute before `at`.
    used: Resources,
}

pub async fn read(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<UsageHistory>>, Problem> {
    let selection = Selection { namespaces: visible(&api).await? };
    let _slot = api.follower()?;
    let (mut up, down) = api.read(|view| view.members_by_state()).await?;
    up.retain(|peer| *peer != api.me);
    let newest = wall_ms().saturating_sub(SETTLE_MS) / MINUTE_MS;
    let mut totals = measure_with(&api, &up, COLLECT_TIMEOUT, Some(&selection)).await?;
    let capacity = api.history.samples().capacity.sum(&Selection::default());
    let mut allocated = api.history.samples().allocated.sum(&selection);
    let points = capacity.into_iter().filter(|(minute, _)| *minute <= newest).map(|(minute, capacity)| UsagePoint {
        at: minute * MINUTE_MS,
        capacity,
        allocated: allocated.remove(&minute).unwrap_or_default(),
        used: totals.used.remove(&minute.to_string()).unwrap_or_default(),
    });
    let points: Vec<UsagePoint> = points.collect();
    api.answer(move |view| Ok(UsageHistory { points, unanswered: names_of(view, &totals.unanswered, down) })).await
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
