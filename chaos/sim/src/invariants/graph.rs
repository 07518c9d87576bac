//! No task starts before its `depends_on` conditions have been met. In a pipeline, they must be met in the task's own
//! run.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::TaskId;
use rialto_protocol::model::{AppSpec, Condition};
use rialto_protocol::steward::array;

use super::history::History;

/// The dependencies of each service, by app and service name.
#[derive(Debug, Default)]
pub struct Graph(BTreeMap<(String, String), Vec<Wait>>);

/// A dependency: the other service, its number of tasks, the condition, and whether it is a step of a pipeline.
type Wait = (String, u32, Condition, bool);

impl Graph {
    /// Registers an app's dependencies. The app must be deployed only once, and its tasks never rerun.
    pub fn expect(&mut self, app: &str, spec: &AppSpec) {
        for (name, service) in spec.services.iter().filter(|(_, service)| !service.depends_on.is_empty()) {
            let of = |(other, condition): (&String, &Condition)| {
                let dependency = spec.services.get(other)?;
                Some((other.clone(), dependency.replicas, *condition, dependency.schedule.is_some()))
            };
            self.0.insert((app.into(), name.clone()), service.depends_on.iter().filter_map(of).collect());
        }
    }

    /// Checks a new container. Tasks that a hostile machine claimed count as done, because their state is unknowable.
    pub fn made(&self, task: &TaskId, history: &History, forged: &BTreeSet<TaskId>) -> Result<(), String> {
        let Some(waits) = self.0.get(&(super::key(&task.app), task.service.clone())) else { return Ok(()) };
        for (service, tasks, condition, is_step) in waits {
            let held = |slot: &str| {
                let other = TaskId { app: task.app.clone(), service: service.clone(), slot: slot.to_string() };
                let runs = history.of(&other);
                if forged.contains(&other) {
                    return true;
                }
                match condition {
                    Condition::ServiceCompletedSuccessfully => {
                        runs.iter().any(|run| matches!(run.ended, Some((_, Some(0)))))
                    }
                    Condition::ServiceStarted | Condition::ServiceHealthy => !runs.is_empty(),
                }
            };
            let run = if *is_step { array::parts(&task.slot).0 } else { None };
            if let Some(slot) = array::slots(run, *tasks).find(|slot| !held(slot)) {
                return Err(format!("{task} started before its dependency {service}.{slot} was ready"));
            }
        }
        Ok(())
    }
}
