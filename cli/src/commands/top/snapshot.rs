//! Fetches the machines, the tasks and their resource usage, and joins them.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures::{StreamExt, TryStreamExt, stream};
use rialto_client::{Client, Error};
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{CountedTasks, Envelope, ErrorCode, MachineRow, Stats, StatsRow, TaskRow};
use rialto_protocol::model::options::Tier;
use serde::Serialize;

use crate::args::{Top, TopOrder};
use crate::commands::stats::rate;
use crate::name::Name;

/// The number of namespaces that are queried at once.
const QUERIES_MAX: usize = 8;
/// The states of the tasks that are listed.
const LIVE_STATES: [&str; 5] = ["pending", "accepted", "starting", "running", "stopping"];

/// The cluster at one moment. This is also the command's JSON output.
#[derive(Debug, Default, Serialize)]
pub struct Snapshot {
    /// The peer's time, in ms since the Unix epoch.
    pub as_of: u64,
    pub machines: Vec<Machine>,
    pub tasks: Vec<Task>,
    /// The reasons why data is missing or out of date.
    pub warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
pub struct Machine {
    #[serde(flatten)]
    pub row: MachineRow,
    /// The totals of the listed tasks on this machine.
    pub used: Used,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Used {
    pub tasks: u64,
    pub cpu_millis: u64,
    pub memory_bytes: u64,
}

#[derive(Debug, Serialize)]
pub struct Task {
    /// Present if all namespaces are listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    #[serde(flatten)]
    pub row: TaskRow,
    /// Present for a spare task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tier: Option<Tier>,
    /// How often the task was started again after an exit or a failure.
    pub restarts: u32,
    /// `None` unless the container runs and its machine has responded.
    pub stats: Option<StatsRow>,
    /// The bytes per second that the task has received and sent since the previous sample.
    pub network_rates: Option<(u64, u64)>,
}

impl Snapshot {
    /// Sorts by usage, highest first, and then by name.
    pub fn sort(&mut self, order: TopOrder) {
        let pick = |cpu_millis: u64, memory_bytes: u64| match order {
            TopOrder::Cpu => Reverse(cpu_millis),
            TopOrder::Memory => Reverse(memory_bytes),
            TopOrder::Name => Reverse(0),
        };
        // The screen may have room for few machines, so those with a problem come first.
        self.machines.sort_by_cached_key(|Machine { row, used }| {
            let is_up = !matches!(row.state.as_str(), "down" | "suspect");
            (is_up, pick(used.cpu_millis, used.memory_bytes), row.name.clone())
        });
        self.tasks.sort_by_cached_key(|Task { namespace, row, stats, .. }| {
            let usage = stats.as_ref().map_or(Reverse(0), |stats| pick(stats.cpu_millis, stats.memory_bytes));
            let number = row.slot.parse::<u64>().unwrap_or(u64::MAX);
            (usage, namespace.clone(), row.app.clone(), row.service.clone(), number, row.slot.clone())
        });
    }
}

/// The responses for one namespace.
type Responses = (Option<String>, Envelope<CountedTasks>, Envelope<Gathered<Stats>>);

/// Takes snapshots, and computes rates from consecutive ones.
pub struct Sampler<'a> {
    client: &'a Client,
    options: &'a Top,
    /// The previous sample of each claim.
    earlier: BTreeMap<String, StatsRow>,
}

impl<'a> Sampler<'a> {
    pub fn new(client: &'a Client, options: &'a Top) -> Self {
        Self { client, options, earlier: BTreeMap::new() }
    }

    pub async fn sample(&mut self) -> Result<Snapshot, Error> {
        let (machines, responses) = tokio::try_join!(self.client.machines(), self.fetch_all())?;
        let mut snapshot = Snapshot { as_of: machines.as_of, ..Snapshot::default() };
        let mut current: BTreeMap<String, StatsRow> = BTreeMap::new();
        for (namespace, tasks, stats) in responses {
            let Gathered { found, unanswered, .. } = stats.data;
            if !unanswered.is_empty() {
                snapshot.warnings.push(format!("the use lacks the tasks of {}", unanswered.join(", ")));
            }
            snapshot.warnings.extend(found.remarks);
            current.extend(found.stats.into_iter().map(|row| (row.claim.clone(), row)));
            let CountedTasks { list, restarts, spare, .. } = tasks.data;
            let restarts = restarts.unwrap_or_else(|| earlier_attempts(&list.tasks));
            for row in list.tasks.into_iter().filter(|row| LIVE_STATES.contains(&row.state.as_str())) {
                let mut stats = row.claim.as_ref().and_then(|claim| current.get(claim)).cloned();
                let earlier = row.claim.as_ref().and_then(|claim| self.earlier.get(claim));
                stats.iter_mut().for_each(|stats| rate(stats, earlier));
                let network_rates = stats.as_ref().zip(earlier).and_then(|(now, earlier)| network_rates(now, earlier));
                let restarts = restarts.get(&row.task).copied().unwrap_or(0);
                let tier = spare.contains(&row.task).then_some(Tier::Spare);
                snapshot.tasks.push(Task { namespace: namespace.clone(), row, tier, restarts, stats, network_rates });
            }
        }
        self.earlier = current;
        snapshot.warnings.sort();
        snapshot.warnings.dedup();
        snapshot.machines = with_totals(machines.data.machines, &snapshot.tasks);
        Ok(snapshot)
    }

    async fn fetch_all(&self) -> Result<Vec<Responses>, Error> {
        if !self.options.all_namespaces {
            return Ok(vec![self.fetch(None).await?]);
        }
        let namespaces = self.client.namespaces().await?.data.namespaces;
        let queries = namespaces.into_iter().map(|namespace| async move {
            match self.fetch(Some(namespace.name)).await {
                // The namespace was removed in the meantime.
                Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
                responses => responses.map(Some),
            }
        });
        let all: Vec<Option<Responses>> = stream::iter(queries).buffered(QUERIES_MAX).try_collect().await?;
        Ok(all.into_iter().flatten().collect())
    }

    async fn fetch(&self, namespace: Option<String>) -> Result<Responses, Error> {
        let client = namespace.iter().fold(self.client.clone(), |client, name| client.with_namespace(name));
        let whole = self.options.name.as_deref();
        let (app, service) = whole.map(Name::of).map_or((None, None), |name| (Some(name.app), name.service));
        let (tasks, stats) = tokio::try_join!(client.counted_tasks(whole, false), client.stats_gathered(app, service))?;
        Ok((namespace, tasks, stats))
    }
}

/// Stands in for the numbers of restarts, which a peer of protocol 3 does not report.
fn earlier_attempts(rows: &[TaskRow]) -> BTreeMap<String, u32> {
    let mut counts: BTreeMap<String, u32> = BTreeMap::new();
    for row in rows {
        let count = counts.entry(row.task.clone()).or_default();
        *count = row.attempt.saturating_sub(1).max(*count);
    }
    counts
}

fn network_rates(now: &StatsRow, earlier: &StatsRow) -> Option<(u64, u64)> {
    let elapsed_ms = now.at.checked_sub(earlier.at).filter(|ms| *ms > 0)?;
    let per_second = |now: Option<u64>, earlier: Option<u64>| Some(now?.saturating_sub(earlier?) * 1_000 / elapsed_ms);
    per_second(now.received_bytes, earlier.received_bytes).zip(per_second(now.sent_bytes, earlier.sent_bytes))
}

/// Adds up the tasks of each machine, and leaves out the machines that were removed.
fn with_totals(machines: Vec<MachineRow>, tasks: &[Task]) -> Vec<Machine> {
    let mut totals: BTreeMap<&str, Used> = BTreeMap::new();
    for task in tasks {
        let Some(machine) = &task.row.machine else { continue };
        let used = totals.entry(machine).or_default();
        used.tasks += 1;
        if let Some(stats) = &task.stats {
            used.cpu_millis += stats.cpu_millis;
            used.memory_bytes += stats.memory_bytes;
        }
    }
    let members = machines.into_iter().filter(|row| row.state != "left");
    members.map(|row| Machine { used: totals.get(row.name.as_str()).copied().unwrap_or_default(), row }).collect()
}
