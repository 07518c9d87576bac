//! The result of a query. The results of several machines merge into that of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::line::Stored;
use crate::{MINUTE_MS, Query};

/// The number of kills in a series. The latest ones stay.
const KILLS_MAX: usize = 200;

/// What tasks used in one minute.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SampledUsage")]
pub struct Usage {
    /// The mean of all tasks together, in thousandths of a core.
    pub cpu_millis: u64,
    /// The sum of their limits. It is absent if a task has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu_limit_millis: Option<u64>,
    /// The peak of all tasks together, as the sum of each machine's peak.
    pub memory_bytes: u64,
    /// The peak of the task that used the most.
    pub task_memory_bytes: u64,
    /// The limit of that task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task_memory_limit_bytes: Option<u64>,
}

impl Usage {
    /// Adds other tasks that ran at the same time.
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            cpu_millis: self.cpu_millis.saturating_add(other.cpu_millis),
            cpu_limit_millis: self.cpu_limit_millis.zip(other.cpu_limit_millis).map(|(a, b)| a.saturating_add(b)),
            memory_bytes: self.memory_bytes.saturating_add(other.memory_bytes),
            ..self.peak_with(other)
        }
    }

    /// Combines two measurements of the same tasks.
    pub(crate) fn peak_with(self, other: Self) -> Self {
        let largest = if other.task_memory_bytes >= self.task_memory_bytes { other } else { self };
        Self {
            cpu_millis: self.cpu_millis.max(other.cpu_millis),
            cpu_limit_millis: self.cpu_limit_millis.max(other.cpu_limit_millis),
            memory_bytes: self.memory_bytes.max(other.memory_bytes),
            ..largest
        }
    }
}

/// One minute of a service or a task.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SamplePoint")]
pub struct Point {
    /// The start of the minute, in ms since the Unix epoch.
    pub at: u64,
    /// It is absent if no task was measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub used: Option<Usage>,
    /// The responses of the service's routes. It is 0 for a task.
    pub requests: u64,
    /// Those with a status of 500 or more.
    pub errors: u64,
}

/// Why a task or one of its processes has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum KillCause {
    /// The kernel killed the task for lack of memory.
    OutOfMemory,
    /// The kernel killed one of its processes for lack of memory, and the task kept running.
    ProcessOutOfMemory,
    /// The task failed, or it ended although it should keep running.
    Crash,
    /// The task was replaced because its health check failed.
    FailedHealthCheck,
}

/// An unwanted end of a task or of one of its processes.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "SampledKill")]
pub struct Kill {
    /// In ms since the Unix epoch.
    pub at: u64,
    pub slot: String,
    pub cause: KillCause,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
}

/// The samples of one service or task.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// By their times.
    pub points: BTreeMap<u64, Point>,
    pub kills: BTreeSet<Kill>,
}

impl Series {
    /// Adds the samples of another machine, as far as they lie in the period of the query.
    pub fn add_machine(&mut self, query: &Query, points: Vec<Point>, kills: impl IntoIterator<Item = Kill>) {
        for point in points {
            self.add_point(query, point, Usage::plus);
        }
        self.add_kills(query, kills);
    }

    fn add_point(&mut self, query: &Query, point: Point, combine: fn(Usage, Usage) -> Usage) {
        let minute = point.at / MINUTE_MS;
        if !query.covers(minute) {
            return;
        }

        let at = minute * MINUTE_MS;
        let sum = self.points.entry(at).or_insert_with(|| Point { at, ..Point::default() });
        sum.used = sum.used.into_iter().chain(point.used).reduce(combine);
        sum.requests = sum.requests.saturating_add(point.requests);
        sum.errors = sum.errors.saturating_add(point.errors);
    }

    fn add_kills(&mut self, query: &Query, kills: impl IntoIterator<Item = Kill>) {
        self.kills.extend(kills.into_iter().filter(|kill| query.covers(kill.at / MINUTE_MS)));
        while self.kills.len() > KILLS_MAX {
            self.kills.pop_first();
        }
    }
}

/// What one machine has for a query.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// By the names of the services.
    pub services: BTreeMap<String, Series>,
    /// Whether the machine has dropped samples of the namespace during the period, because they did not fit.
    pub has_dropped: bool,
}

impl Found {
    pub(crate) fn add_stored(&mut self, query: &Query, service: &str, stored: Stored) {
        let Stored { minute, mut used, tasks, mut requests, mut kills } = stored;
        if let Some(slot) = &query.slot {
            used = tasks.get(slot).copied();
            requests = None;
            kills.retain(|kill| kill.slot == *slot);
        }

        let series = self.services.entry(service.into()).or_default();
        series.add_kills(query, kills);
        if used.is_none() && requests.is_none() {
            return;
        }

        // A restart or a step of the clock can store a minute twice. Both lines describe the same tasks.
        let (requests, errors) = requests.unwrap_or_default();
        let point = Point { at: minute.saturating_mul(MINUTE_MS), used: used.map(Usage::from), requests, errors };
        series.add_point(query, point, Usage::peak_with);
    }
}
