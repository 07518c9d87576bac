//! P4: the cluster settles. After the faults end, each desired task runs exactly once, no other task runs, and every
//! batch has finished.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::{App, TaskRow};
use rialto_protocol::base::ids::{AppId, TaskId};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::schedule::instant_of;
use rialto_protocol::model::{Guard, Mode, Restart, ServiceSpec};
use rialto_protocol::view::{TaskFilter, View};
use rialto_protocol::wire::GANG_BROKEN;

use super::history::Run;
use super::rollout_ends;
use crate::World;
use crate::executor::{Container, Phase};

/// The maximum number of differences in a report.
pub const DIFFERENCES_MAX: usize = 12;

/// Returns the desired apps in one peer's view.
pub fn wanted(view: &View<'_>) -> Vec<App> {
    let mut apps = view.apps();
    for app in &mut apps {
        // The steward is each peer's own opinion, and not part of the desired state.
        app.steward = None;
    }
    apps
}

/// Lists the differences between the containers and the desired state. This check is cheap, because it needs only one
/// view. `drained` is a machine that must be empty.
pub fn unsettled_work(world: &World, drained: Option<usize>) -> Vec<String> {
    let Some(reader) = honest(world).next() else { return vec!["no machine is running".into()] };
    let absent = |at: &usize| world.machines[*at].belongs() && !world.machines[*at].joined;
    if let Some(at) = (0..world.machines.len()).find(absent) {
        return vec![format!("m{at} has not joined")];
    }
    let mut found = containers(world, reader, drained);
    if let Some(at) = drained
        && !world.machines[at].executor.live.is_empty()
    {
        found.push(format!("m{at} is draining but still has {} containers", world.machines[at].executor.live.len()));
    }
    found
}

/// Lists all differences from the desired state, including unfinished batches. It is empty once the cluster has
/// settled.
pub fn differences(world: &World, drained: Option<usize>) -> Vec<String> {
    let mut found = unsettled_work(world, drained);
    if found.is_empty() {
        found = batches(world);
    }
    if found.is_empty() {
        return found;
    }
    found.truncate(DIFFERENCES_MAX);
    found.push(stewards(world));
    found
}

/// Iterates over the running honest members, to which the invariants apply.
pub fn honest(world: &World) -> impl Iterator<Item = usize> {
    (0..world.machines.len()).filter(|at| world.machines[*at].serves() && world.machines[*at].belongs())
}

/// Returns the view of the first honest member.
pub fn reader(world: &World) -> Option<View<'_>> {
    honest(world).next().and_then(|at| look(world, at))
}

/// Returns the desired apps of all namespaces in the view of the first honest member.
pub fn wanted_apps(world: &World) -> Option<BTreeSet<AppId>> {
    let view = reader(world)?;
    let apps = view.namespaces().flat_map(|namespace| {
        let apps = view.in_namespace(&namespace.name).apps();
        apps.into_iter().map(|app| AppId { namespace: namespace.name.clone(), ..app_id(&app) })
    });
    Some(apps.collect())
}

/// Returns a machine's view, if its daemon is running.
pub fn look(world: &World, at: usize) -> Option<View<'_>> {
    let machine = &world.machines[at];
    machine.brain.as_ref().map(|brain| brain.view(machine.now(world.now_us)))
}

/// Compares the containers on all machines with the desired tasks.
fn containers(world: &World, reader: usize, drained: Option<usize>) -> Vec<String> {
    let mut found = Vec::new();
    let Some(view) = look(world, reader) else { return found };
    let mut live: BTreeMap<TaskId, Vec<(usize, &Container)>> = BTreeMap::new();
    for (at, machine) in world.machines.iter().enumerate().filter(|(_, machine)| !machine.dead) {
        // The tasks of other namespaces may wait because of their quota, so the tenants have their own checks.
        for container in machine.executor.live.values().filter(|one| one.spec.task.app.namespace == NAMESPACE) {
            live.entry(container.spec.task.clone()).or_default().push((at, container));
        }
    }
    let mut expected = BTreeSet::new();
    let mut come_and_go = BTreeSet::new();
    let grants = world.grants_leases();
    for app in wanted(&view) {
        let id = app_id(&app);
        for (name, service) in &app.spec.services {
            if service.schedule.is_some() {
                // The cron invariant checks scheduled services.
                come_and_go.insert((id.clone(), name.clone()));
                continue;
            }
            if service.mode == Mode::Global {
                found.extend(everywhere(world, &id, name, service, drained, &mut live));
                continue;
            }
            let phase = rollout_ends::phase(&view, &id.name, name).filter(|_| !service.is_batch());
            let rests = rollout_ends::rests(service, phase.as_deref());
            let (mut may_be_missing, may_be_older) = rests.unwrap_or((0, true));
            for slot in 1..=service.replicas {
                let task = TaskId { app: id.clone(), service: name.clone(), slot: slot.to_string() };
                let containers = live.get(&task).map_or(&[][..], Vec::as_slice);
                if containers.is_empty() && service.guard() == Some(Guard::Lease) && !grants {
                    // Without a quorum, no lease can be granted.
                } else if !service.is_batch() {
                    if containers.is_empty() && may_be_missing > 0 {
                        may_be_missing -= 1;
                    } else if let Some(what) = kept_up(containers) {
                        found.push(format!("{task} (generation {}) {what}", id.generation));
                    } else if !may_be_older && !containers.iter().all(|(_, one)| rollout_ends::is_newest(one, service))
                    {
                        found.push(format!("{task} (generation {}) runs an old revision", id.generation));
                    }
                } else if !containers.is_empty() {
                    found.push(format!("{task} is a batch task and still has the containers {}", describe(containers)));
                }
                expected.insert(task);
            }
        }
    }
    let comes_and_goes = |task: &TaskId| {
        let run = task.slot.split('-').next().unwrap_or_default();
        come_and_go.contains(&(task.app.clone(), task.service.clone())) && instant_of(run).is_some()
    };
    for (task, containers) in live.iter().filter(|(task, _)| !expected.contains(task) && !comes_and_goes(task)) {
        let generation = task.app.generation;
        found.push(format!("{task} (generation {generation}) is not desired but runs on {}", describe(containers)));
    }
    found
}

/// Checks that a global service has one task on each machine. Removes its containers from `live`.
fn everywhere(
    world: &World,
    app: &AppId,
    name: &str,
    service: &ServiceSpec,
    drained: Option<usize>,
    live: &mut BTreeMap<TaskId, Vec<(usize, &Container)>>,
) -> Vec<String> {
    let is_of = |task: &TaskId| task.app == *app && task.service == name;
    let mut on: BTreeMap<usize, Vec<(usize, &Container)>> = BTreeMap::new();
    live.retain(|task, containers| {
        if is_of(task) {
            std::mem::take(containers).into_iter().for_each(|(at, one)| on.entry(at).or_default().push((at, one)));
        }
        !is_of(task)
    });
    let mut found = Vec::new();
    for at in honest(world).filter(|at| drained != Some(*at)) {
        let containers = on.remove(&at).unwrap_or_default();
        if let Some(what) = kept_up(&containers) {
            found.push(format!("{app}.{name} on m{at} {what}"));
        } else if !containers.iter().all(|(_, one)| rollout_ends::is_newest(one, service)) {
            found.push(format!("{app}.{name} on m{at} runs an old revision"));
        }
    }
    // A global task outlasts the tasks that finish in place on a draining machine.
    let runs_in_place = |at: &usize| {
        let containers = world.machines[*at].executor.live.values();
        containers.map(|one| &one.spec.task).any(|task| {
            let spec = look(world, *at).and_then(|view| view.app(&task.app.name)).map(|app| app.spec);
            spec.is_some_and(|spec| spec.services.get(&task.service).is_some_and(ServiceSpec::is_batch))
        })
    };
    on.retain(|at, _| drained != Some(*at) || !runs_in_place(at));
    // The remaining containers are on machines that must have none.
    found.extend(
        on.values().map(|containers| format!("{app}.{name} is not desired but runs on {}", describe(containers))),
    );
    found
}

/// Lists the batch tasks that have not finished or are not shown as finished.
pub fn batches(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    let Some(view) = reader(world) else { return found };
    let mut rows: BTreeMap<String, Vec<TaskRow>> = BTreeMap::new();
    for row in view.tasks(&TaskFilter { all: true, ..TaskFilter::default() }) {
        rows.entry(row.task.clone()).or_default().push(row);
    }
    for (task, service) in batch_tasks(&view) {
        if service.gang && has_ended_with_gang(&task, &rows) {
            continue;
        }
        let rows = rows.get(&task.to_string()).map_or(&[][..], Vec::as_slice);
        found.extend(unfinished(world, &task, &service, rows).map(|what| format!("batch task {task} {what}")));
    }
    found
}

/// Whether a task was ended because another member of its gang has failed for good. That failure is checked like any.
fn has_ended_with_gang(task: &TaskId, rows: &BTreeMap<String, Vec<TaskRow>>) -> bool {
    let follows = |row: &TaskRow| row.reason.as_deref() == Some(GANG_BROKEN);
    let of_gang = || rows.values().flatten().filter(|row| row.app == task.app.name && row.service == task.service);

    of_gang().any(|row| row.done && row.slot == task.slot && follows(row))
        && of_gang().any(|row| row.done && row.exit_code != Some(0) && !follows(row))
}

/// Lists the tasks of all desired batches.
pub fn batch_tasks(view: &View<'_>) -> Vec<(TaskId, ServiceSpec)> {
    let mut tasks = Vec::new();
    for app in wanted(view) {
        let id = app_id(&app);
        for (name, service) in
            app.spec.services.iter().filter(|(_, service)| service.is_batch() && service.schedule.is_none())
        {
            for slot in 1..=service.replicas {
                let task = TaskId { app: id.clone(), service: name.clone(), slot: slot.to_string() };
                tasks.push((task, service.clone()));
            }
        }
    }
    tasks
}

fn app_id(app: &App) -> AppId {
    AppId { namespace: NAMESPACE.into(), name: app.app.clone(), generation: app.generation }
}

/// Describes each machine's view of the stewards and the tasks that are not running, to help debug a violation.
pub fn stewards(world: &World) -> String {
    let mut opinions: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for at in 0..world.machines.len() {
        let Some(view) = look(world, at) else { continue };
        let apps: Vec<String> =
            view.apps().iter().map(|app| format!("{} {}", app.app, app.steward.as_deref().unwrap_or("-"))).collect();
        let odd: Vec<String> = view
            .tasks(&TaskFilter::default())
            .into_iter()
            .filter(|row| row.ended_at.is_none() && row.state != "running")
            .map(|row| format!("{} {} {}", row.task, row.state, row.reason.unwrap_or_default()))
            .take(10)
            .collect();
        let opinion = format!("{} | {} | {:?}", apps.join(", "), odd.join(", "), view.remarks());
        opinions.entry(opinion).or_default().push(format!("m{at}"));
    }
    let lines = opinions.into_iter().map(|(opinion, of)| format!("\n    {}: {opinion}", of.join(" ")));
    format!("stewards:{}", lines.collect::<String>())
}

fn kept_up(containers: &[(usize, &Container)]) -> Option<String> {
    match containers {
        [(_, one)] if one.phase == Phase::Running => None,
        [] => Some("is not running".into()),
        other => Some(format!("should run once but has the containers {}", describe(other))),
    }
}

fn describe(containers: &[(usize, &Container)]) -> String {
    let all: Vec<(usize, Phase)> = containers.iter().map(|(at, one)| (*at, one.phase)).collect();
    format!("{all:?}")
}

/// Describes why a batch task is unfinished. An attempt must be shown as final, and a container must really have exited
/// that way.
fn unfinished(world: &World, task: &TaskId, service: &ServiceSpec, rows: &[TaskRow]) -> Option<String> {
    if world.promises.forged.contains(task) {
        return None;
    }
    let runs = world.promises.history.of(task);
    let ended = |code: i32| runs.iter().any(|run| run.ended.is_some_and(|(_, ended)| ended == Some(code)));
    let finishes = |row: &&TaskRow| match row.exit_code {
        Some(code) => row.state == "exited" && service.finishes(Some(code)) && ended(code),
        None => row.state == "failed" && service.finishes(None),
    };
    // A task with a retry limit is finished when its last attempt failed. An attempt that was stopped, or yielded to
    // another steward's duplicate, is not a failure, whatever its exit code.
    let most = service.batch.retries.filter(|_| service.restart == Restart::No);
    let gave_way = |row: &TaskRow| matches!(row.state.as_str(), "stopped" | "superseded" | "preempted");
    let was_ended = |run: &Run| rows.iter().any(|row| gave_way(row) && row.claim == Some(run.claim.hex()));
    let has_failed = |run: &&Run| run.ended.is_some_and(|(_, code)| code.is_some_and(|code| code != 0));
    let failed = runs.iter().filter(has_failed).filter(|run| !was_ended(run)).count();
    let unmade = rows.iter().filter(|row| row.state == "failed" && row.exit_code.is_none()).count();
    // A stopped attempt must be followed by another one.
    let ended_itself = |row: &TaskRow| matches!(row.state.as_str(), "exited" | "failed");
    let is_over = |row: &TaskRow| match row.state.as_str() {
        "stopped" => rows.iter().any(|later| later.attempt > row.attempt && ended_itself(later)),
        state => state == "superseded" || ended_itself(row),
    };
    if most.is_some_and(|most| failed + unmade > most as usize) && rows.iter().all(is_over) {
        return None;
    }
    if rows.iter().any(|row| finishes(&row)) {
        return None;
    }
    let shown: Vec<_> = rows.iter().map(|row| (row.state.as_str(), row.exit_code, row.attempt)).collect();
    let ran: Vec<_> = runs.iter().map(|run| (run.attempt, run.ended.map(|(_, code)| code))).collect();
    Some(format!("is shown as {shown:?} and ran {ran:?}"))
}

#[cfg(test)]
mod tests {
    use rialto_protocol::base::ids::ClaimId;
    use rialto_protocol::model::Batch;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_stopped_or_superseded_attempt_is_not_a_failure() {
        let task = TaskId::default();
        for (retries, tries, is_finished) in [
            (0, [("stopped", 143), ("exited", 3)], true),
            (1, [("stopped", 143), ("exited", 3)], false),
            (1, [("superseded", 143), ("exited", 3)], false),
            (0, [("exited", 3), ("stopped", 143)], false),
            (0, [("stopped", 143), ("running", 3)], false),
            // A program may exit with this code by itself.
            (1, [("exited", 143), ("exited", 3)], true),
        ] {
            let batch = Batch { retries: Some(retries), ..Batch::default() };
            let service = ServiceSpec { restart: Restart::No, batch, ..ServiceSpec::default() };
            let mut world = World::new(1, 1);
            let mut rows: Vec<TaskRow> = Vec::new();
            for (attempt, (state, code)) in (1u8..).zip(tries) {
                let claim = ClaimId([attempt; 16]);
                world.promises.history.made(0, 0, claim, task.clone(), attempt.into()).unwrap();
                world.promises.history.ended(claim, 0, code);
                let row = json!({
                    "task": "", "app": "", "service": "", "slot": "", "ports": [],
                    "state": state, "attempt": attempt, "exit_code": code, "claim": claim.hex(),
                });
                rows.push(serde_json::from_value(row).unwrap());
            }
            let reason = unfinished(&world, &task, &service, &rows);
            assert_eq!(reason.is_none(), is_finished, "{retries} retries, {tries:?}: {reason:?}");
        }
    }
}
