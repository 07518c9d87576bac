//! Condenses the readings of one service on this machine during one minute.

use std::collections::BTreeMap;

use crate::Reading;
use crate::line::Stored;
use crate::series::{Kill, Usage};

/// The number of tasks that get samples of their own. Further ones count only for their service.
const TASKS_MAX: usize = 64;
/// The number of kills that a minute keeps. A chart cannot show more.
const KILLS_MAX: usize = 8;

#[derive(Default)]
pub struct Minute {
    service: Meter,
    /// By slot.
    tasks: BTreeMap<String, Meter>,
    requests: u64,
    errors: u64,
    kills: Vec<Kill>,
}

impl Minute {
    pub fn add_usage(&mut self, tasks: &[Reading]) {
        // The tasks are summed at each reading. The sum of their peaks would count those that ran one after another.
        if let Some(total) = tasks.iter().map(usage_of).reduce(Usage::plus) {
            self.service.add(total);
        }

        for task in tasks {
            if self.tasks.len() < TASKS_MAX || self.tasks.contains_key(&task.slot) {
                self.tasks.entry(task.slot.clone()).or_default().add(usage_of(task));
            }
        }
    }

    pub fn add_requests(&mut self, requests: u64, errors: u64) {
        self.requests = self.requests.saturating_add(requests);
        self.errors = self.errors.saturating_add(errors);
    }

    pub fn add_kill(&mut self, kill: Kill) {
        if self.kills.len() < KILLS_MAX {
            self.kills.push(kill);
        }
    }

    pub fn to_stored(&self, minute: u64) -> Stored {
        let tasks = self.tasks.iter().filter_map(|(slot, meter)| Some((slot.clone(), meter.usage()?.into())));
        Stored {
            minute,
            used: self.service.usage().map(Usage::into),
            tasks: tasks.collect(),
            requests: (self.requests > 0).then_some((self.requests, self.errors)),
            kills: self.kills.clone(),
        }
    }
}

fn usage_of(task: &Reading) -> Usage {
    Usage {
        cpu_millis: task.cpu_millis,
        cpu_limit_millis: task.cpu_limit_millis,
        memory_bytes: task.memory_bytes,
        task_memory_bytes: task.memory_bytes,
        task_memory_limit_bytes: task.memory_limit_bytes,
    }
}

/// Keeps the mean of the CPU and the peak of the memory.
#[derive(Default)]
struct Meter {
    peak: Option<Usage>,
    cpu_millis_sum: u64,
    readings: u64,
}

impl Meter {
    fn add(&mut self, usage: Usage) {
        self.peak = Some(self.peak.map_or(usage, |peak| peak.peak_with(usage)));
        self.cpu_millis_sum = self.cpu_millis_sum.saturating_add(usage.cpu_millis);
        self.readings += 1;
    }

    fn usage(&self) -> Option<Usage> {
        self.peak.map(|peak| Usage { cpu_millis: self.cpu_millis_sum / self.readings, ..peak })
    }
}
