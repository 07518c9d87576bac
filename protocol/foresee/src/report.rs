//! The forecast: the tasks that move, the tasks that stay pending, and the reasons.

use std::collections::BTreeMap;

use rialto_protocol::api::{Explanation, TaskRow, listed};
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::{TaskFilter, View};
use serde::Serialize;

use super::names;
use super::simulation::read_view;
use crate::engine::Driver;
use crate::world::World;

/// The predicted effect of the changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Forecast {
    pub seed: u64,
    /// The time of the ledger snapshot, in RFC 3339 format.
    pub as_of: String,
    /// The number of live machines before the changes.
    pub machines: usize,
    pub lost: Vec<String>,
    pub added: Vec<String>,
    pub deployed: Vec<String>,
    /// The moves that would happen even without the changes.
    pub under_way: Vec<Move>,
    /// The tasks that move, start or stop because of the changes.
    pub moves: Vec<Move>,
    /// The number of tasks that stay on their machine.
    pub unmoved: usize,
    /// The tasks that are pending afterwards. `waited_before` lists those of them that were already pending.
    pub waiting: Vec<String>,
    pub waited_before: Vec<String>,
    /// The stewards' explanations for the pending tasks.
    pub why: Vec<Explanation>,
    /// Notes on the final state, such as replacements that are held back.
    pub remarks: Vec<String>,
    /// The time from the loss, or else from the first change, to the last task's start. `None` if no task moved.
    pub settled_ms: Option<u64>,
    /// The total simulated time.
    pub simulated_ms: u64,
}

/// A change in the placement of one task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Move {
    /// `app.service.slot`, after `NAMESPACE/` outside the default namespace.
    pub task: String,
    /// The previous machine, or `None` if the task was not running.
    pub from: Option<String>,
    /// The new machine, or `None` if the task no longer runs.
    pub to: Option<String>,
}

/// The machine of every task.
#[derive(Clone, Debug, Default)]
pub struct Placement {
    pub at: BTreeMap<String, String>,
    pub waiting: Vec<String>,
    /// The number of desired tasks, including finished ones.
    pub wanted: usize,
    machines: usize,
}

impl Placement {
    /// Reads the placement from one peer's view.
    pub fn of(view: View<'_>) -> Self {
        let mut placement = Self { machines: view.members_seen() as usize, ..Self::default() };
        let services = names::all_apps(view).into_values().flat_map(|spec| spec.services.into_values());
        placement.wanted = services.map(|service| service.replicas as usize).sum();
        let rows = view.namespaces().flat_map(|namespace| {
            let rows = view.in_namespace(&namespace.name).tasks(&TaskFilter::default()).into_iter();
            rows.map(|row| TaskRow { task: names::in_namespace(&namespace.name, &row.task), ..row })
        });
        for row in rows {
            match (row.state.as_str(), row.machine) {
                // The task is placed but waits for the lock group.
                ("accepted", _) if row.reason.is_some() => placement.waiting.push(row.task),
                ("accepted" | "starting" | "running", Some(machine)) => drop(placement.at.insert(row.task, machine)),
                ("pending", _) => placement.waiting.push(row.task),
                _ => {}
            }
        }
        placement
    }
}

/// Lists the tasks whose machine differs between two placements.
pub fn differences(before: &Placement, after: &Placement) -> Vec<Move> {
    let gone = before.at.keys().filter(|task| !after.at.contains_key(*task));
    let all = after.at.keys().chain(gone);
    let moved = all.filter_map(|task| {
        let (from, to) = (before.at.get(task).cloned(), after.at.get(task).cloned());
        (from != to).then(|| Move { task: task.clone(), from, to })
    });
    let mut moved: Vec<Move> = moved.collect();
    moved.sort_by_cached_key(|one| in_order(&one.task));
    moved
}

/// Returns a sort key that orders slots numerically.
fn in_order(task: &str) -> (String, u64) {
    let (service, slot) = task.rsplit_once('.').unwrap_or((task, ""));
    (service.to_string(), slot.parse().unwrap_or(u64::MAX))
}

/// Builds the forecast from a simulation that has settled.
pub fn forecast(world: &World, before: &Placement, after: Placement, under_way: Vec<Move>) -> Forecast {
    let moves = differences(before, &after);
    let unmoved = after.at.iter().filter(|(task, machine)| before.at.get(*task) == Some(machine)).count();
    let waited_before = after.waiting.iter().filter(|task| before.waiting.contains(task)).cloned().collect();
    let mut apps: Vec<&str> = after.waiting.iter().filter_map(|task| task.split('.').next()).collect();
    apps.dedup();
    Forecast {
        machines: before.machines,
        under_way,
        moves,
        unmoved,
        waited_before,
        why: apps.into_iter().filter_map(|app| explanation(world, app)).collect(),
        remarks: read_view(world, |view| [view.cluster_remarks(), view.budget_waits(), sleep_remarks(view)].concat())
            .unwrap_or_default(),
        waiting: after.waiting,
        ..Forecast::default()
    }
}

/// Names the services that sleep. The simulation has no requests, so none of them wakes.
fn sleep_remarks(view: View<'_>) -> Vec<String> {
    let names = view.sleeping_services();
    let remark = |names: Vec<String>| format!("sleeping, so not placed until a request arrives: {}", listed(names));
    (!names.is_empty()).then(|| remark(names)).into_iter().collect()
}

/// Returns the steward's explanation for an app's pending tasks.
pub(super) fn explanation(world: &World, app: &str) -> Option<Explanation> {
    let (namespace, name) = names::split(app);
    let steward = read_view(world, |view| view.in_namespace(namespace).steward(name)).flatten()?;
    let machine = &world.machines[world.machine_of(&steward)?];
    let view = machine.brain.as_ref()?.view(machine.now(world.now_us));
    let mut result = view.in_namespace(namespace).explain(&Subject::of(name)).ok()?;
    result.app = app.into();
    result.services.retain(|service| service.waiting > 0);
    Some(result)
}
