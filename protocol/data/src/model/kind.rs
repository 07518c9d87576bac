//! Kinds of workload: replicated or global services, batch jobs, and the dependencies between services.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::placement::TIME_MS_MAX;
use crate::base::codec::is_default;

/// `deploy.mode`: how the number and location of a service's tasks are determined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// A fixed number of tasks, on any machines with capacity.
    #[default]
    Replicated,
    /// One task on each machine that meets the constraints, including machines that join later.
    Global,
}

/// The `x-rialto` options of a batch job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Batch {
    /// The maximum number of tasks that run at once. 0 means no limit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub parallelism: u32,
    /// The number of times that a failed task is retried. If `None`, the `restart` policy decides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retries: Option<u32>,
    /// The time after which a running attempt fails, in ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadline_ms: Option<u64>,
}

impl Batch {
    /// Whether every option has its default value.
    pub fn is_usual(&self) -> bool {
        *self == Batch::default()
    }

    /// Returns an error message if the options are invalid.
    pub fn fault(&self) -> Option<String> {
        match self.deadline_ms {
            Some(0) => Some("the deadline must be greater than 0".into()),
            Some(ms) if ms > TIME_MS_MAX => Some("the deadline cannot exceed 30 days".into()),
            _ => None,
        }
    }
}

/// A run that a user requested. Its size is fixed at the time of the request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RequestedRun {
    /// The time of the request, in ms since the Unix epoch.
    pub at: u64,
    /// The number of tasks.
    pub size: u32,
}

/// The state that a dependency must reach before a dependent task starts for the first time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// All its tasks have been started.
    #[default]
    ServiceStarted,
    /// All its tasks are running, and are healthy if they have a health check.
    ServiceHealthy,
    /// All its tasks have exited with code 0.
    ServiceCompletedSuccessfully,
}

impl Condition {
    /// Every condition, with its name in app files.
    pub const ALL: [(&str, Condition); 3] = [
        ("service_started", Condition::ServiceStarted),
        ("service_healthy", Condition::ServiceHealthy),
        ("service_completed_successfully", Condition::ServiceCompletedSuccessfully),
    ];
}

/// The dependencies of a service: the required condition, by service name.
pub type Dependencies = BTreeMap<String, Condition>;

/// Finds a dependency cycle. Returns its services in order, with the first repeated at the end.
pub fn cycle<'a>(depends_on: impl Fn(&str) -> Option<&'a Dependencies>, services: &[&'a str]) -> Option<Vec<String>> {
    // The services from which no cycle can be reached.
    let mut cleared: BTreeSet<&str> = BTreeSet::new();
    for start in services {
        // An iterative depth-first search. This is the current path, with the edges still to follow from each node.
        let mut path: Vec<(&str, Vec<&str>)> = Vec::new();
        // The same names as a set. Searching the path at every step would take quadratic time on a long chain.
        let mut on_path: BTreeSet<&str> = BTreeSet::new();
        let mut next = Some(*start);
        loop {
            if let Some(name) = next.take() {
                if on_path.contains(name) {
                    let circle = path.iter().map(|(service, _)| *service).skip_while(|service| *service != name);
                    return Some(circle.chain([name]).map(str::to_string).collect());
                }
                if !cleared.contains(name) {
                    let dependencies = depends_on(name).into_iter().flat_map(|all| all.keys().map(String::as_str));
                    path.push((name, dependencies.collect()));
                    on_path.insert(name);
                }
            }

            let Some((name, unvisited)) = path.last_mut() else { break };
            match unvisited.pop() {
                Some(dependency) => next = Some(dependency),
                None => {
                    on_path.remove(*name);
                    cleared.insert(*name);
                    path.pop();
                }
            }
        }
    }
    None
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::RequestedRun as Asked;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cycle_is_found_with_its_path() {
        let graph = |edges: &[(&str, &str)]| {
            let mut all: BTreeMap<String, Dependencies> = BTreeMap::new();
            for (from, to) in edges {
                all.entry(from.to_string()).or_default().insert(to.to_string(), Condition::default());
            }
            all
        };
        let find = |edges: &[(&str, &str)]| {
            let all = graph(edges);
            let names: Vec<&str> = all.keys().map(String::as_str).collect();
            cycle(|name| all.get(name), &names).map(|path| path.join(" → "))
        };
        assert_eq!(find(&[("a", "b"), ("a", "c"), ("b", "d"), ("c", "d")]), None);
        assert_eq!(find(&[("a", "b"), ("b", "c"), ("c", "b")]).as_deref(), Some("b → c → b"));
        assert_eq!(find(&[("a", "a")]).as_deref(), Some("a → a"));
    }

    #[test]
    fn a_long_chain_does_not_overflow_the_stack() {
        let name = |n: u32| format!("s{n}");
        let all: BTreeMap<String, Dependencies> =
            (0..50_000).map(|n| (name(n), Dependencies::from([(name(n + 1), Condition::default())]))).collect();
        let names: Vec<&str> = all.keys().map(String::as_str).collect();
        assert_eq!(cycle(|name| all.get(name), &names), None);
    }
}
