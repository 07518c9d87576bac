//! The output directories of jobs: what machines report about them, and which one is each task's result.
//!
//! A machine keeps one directory for each attempt, and the ledger has no record of it. While the ledger has the run,
//! the judge of runs names each task's attempt and result. Afterwards, the machines' own notes decide.
//!
//! # Invariants
//!
//! - An attempt that was lost with its machine is never a result, and no earlier attempt stands in for a missing one.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::{JobRun, JobState, JobTask, listed};
use rialto_protocol::base::ids::AppId;
use rialto_protocol::model::limits::REPLICAS_MAX;
use rialto_protocol::model::schedule::instant_of;
use rialto_protocol::model::slot::parts;
use rialto_protocol::steward::array;
use rialto_protocol::view::AppRuns;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The response of `GET /v1/outputs/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskOutputs {
    /// The tasks of the run, in the order of their indexes.
    pub tasks: Vec<TaskOutput>,
    /// The machines that are down or failed to answer.
    pub unanswered: Vec<String>,
    /// Whether one of those machines may have a later run with this name.
    pub may_be_outdated: bool,
}

/// The output directory of one task's last attempt, or the reason why it cannot be fetched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskOutput {
    pub task: String,
    /// The task's index in its run, or its machine for a global job.
    pub index: String,
    pub output: Option<StoredOutput>,
    /// Whether the task has succeeded. The output of any other task may be incomplete.
    pub succeeded: bool,
    /// While the ledger has the run, it identifies the attempt that has succeeded, even if `output` is absent.
    pub success_id: Option<String>,
    /// Why `output` is absent.
    pub error: Option<String>,
}

/// The output directory of one attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct StoredOutput {
    /// The ID of the attempt.
    pub claim: String,
    pub machine: String,
    pub machine_id: String,
    /// Tells apps with the same name apart.
    pub generation: u32,
    /// Tells the runs of successive deploys apart.
    pub revision: String,
    pub service: String,
    pub slot: String,
    pub attempt: u32,
    /// The number of tasks in the run.
    pub count: u32,
    /// The directory's path in the container.
    pub path: String,
    /// In ms since the Unix epoch.
    pub created_at: u64,
    /// Absent while the attempt runs, and if it was lost or never ran.
    pub exit_code: Option<i32>,
    /// Whether Rialto or a user has stopped the attempt.
    pub stopped: bool,
}

/// The response of `DELETE /v1/outputs/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct DiscardedOutputs {
    /// The number of deleted directories.
    pub deleted: u64,
    /// The number of directories that stay, because their tasks still run.
    pub in_use: u64,
    /// The machines that are down or failed to answer. They keep their directories.
    pub unanswered: Vec<String>,
}

impl StoredOutput {
    fn has_succeeded(&self) -> bool {
        self.exit_code == Some(0) && !self.stopped
    }
}

/// A name of the form `APP`, `APP.SERVICE`, `APP.SERVICE.RUN` or `APP.SERVICE.SLOT`.
#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Selector<'a> {
    pub app: &'a str,
    service: Option<&'a str>,
    run_or_slot: Option<&'a str>,
}

impl<'a> Selector<'a> {
    pub fn of(name: &'a str) -> Self {
        let mut names = name.splitn(3, '.');
        Self { app: names.next().unwrap_or_default(), service: names.next(), run_or_slot: names.next() }
    }

    /// Whether the name covers this task of its app.
    pub fn covers(&self, service: &str, slot: &str) -> bool {
        self.service.is_none_or(|wanted| wanted == service)
            && self.run_or_slot.is_none_or(|wanted| wanted == slot || Some(wanted) == parts(slot).0)
    }
}

/// Why a name stands for no run with outputs.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum NoRun {
    /// Neither the ledger nor a machine knows of one.
    Unknown,
    /// The app exists, but the name covers no service with an output directory.
    Undeclared,
    /// The name covers these services.
    Ambiguous(Vec<String>),
}

/// What is known of one task.
#[derive(Default)]
struct Attempts<'a> {
    judged: Option<&'a JobTask>,
    stored: Vec<&'a StoredOutput>,
}

/// Chooses the output of each task of the latest run that `name` covers. `stored` is what the machines have reported,
/// and `unanswered` names the other machines.
#[doc(hidden)]
pub fn choose(
    name: Selector<'_>,
    app: Option<&AppRuns>,
    stored: &[StoredOutput],
    unanswered: &[String],
) -> Result<TaskOutputs, NoRun> {
    // An earlier app with the same name may have left outputs too.
    let newest = stored.iter().max_by_key(|output| output.created_at);
    let generation = app.map(|app| app.generation).or(newest.map(|output| output.generation));
    let mut stored: Vec<&StoredOutput> = stored.iter().filter(|output| Some(output.generation) == generation).collect();
    stored.retain(|output| name.covers(&output.service, &output.slot));

    let service = only_service(name, app, &stored)?;
    stored.retain(|output| output.service == service);
    let runs: Vec<&JobRun> = app.into_iter().flat_map(|app| &app.runs).filter(|run| run.service == service).collect();

    let run = latest_run(&runs, &stored).ok_or(NoRun::Unknown)?;
    let judged = runs.iter().copied().find(|found| found.run.as_deref() == run);
    stored.retain(|output| parts(&output.slot).0 == run);

    // The run of an earlier deploy has the same slots.
    if judged.is_none()
        && let Some(last) = stored.iter().copied().max_by_key(|output| output.created_at)
    {
        stored.retain(|output| output.revision == last.revision);
    }

    let mut tasks: BTreeMap<(u32, String), Attempts<'_>> = BTreeMap::new();
    let key = |slot: &str| (parts(slot).1, slot.to_string());
    for task in judged.into_iter().flat_map(|run| &run.tasks) {
        tasks.entry(key(&task.slot)).or_default().judged = Some(task);
    }

    // The ledger forgets a scheduled run task by task. The noted size shows the tasks of which no trace is left.
    let is_whole = judged.is_some() && run.and_then(instant_of).is_none();
    if let Some(last) = stored.iter().max_by_key(|output| output.created_at).filter(|_| !is_whole) {
        let slots: Vec<String> = match parts(&last.slot).1 {
            // The slots of a global job are machines, and have no index.
            0 => stored.iter().map(|output| output.slot.clone()).collect(),
            _ => array::slots(run, last.count.min(REPLICAS_MAX)).collect(),
        };
        for slot in slots.iter().filter(|slot| name.covers(&service, slot)) {
            tasks.entry(key(slot)).or_default();
        }
    }
    for output in stored {
        if let Some(task) = tasks.get_mut(&key(&output.slot)) {
            task.stored.push(output);
        }
    }
    if tasks.is_empty() {
        return Err(NoRun::Unknown);
    }

    let describe = |((index, slot), attempts): ((u32, String), Attempts<'_>)| {
        let task = format!("{}.{service}.{slot}", name.app);
        let index = if index > 0 { index.to_string() } else { slot };
        let chosen = match attempts.judged {
            Some(judged) => by_ledger(judged, &attempts.stored, unanswered),
            None => by_notes(&attempts.stored, unanswered),
        };
        let success = judged.zip(attempts.judged).filter(|(_, one)| one.state == JobState::Succeeded);
        let success_id = success.map(|(run, one)| format!("{}/{task}/{}", run.id, one.attempt));

        let found = TaskOutput { task, index, success_id, ..TaskOutput::default() };
        match chosen {
            Ok((output, succeeded)) => TaskOutput { output: Some(output.clone()), succeeded, ..found },
            Err(error) => TaskOutput { error: Some(error), ..found },
        }
    };

    // The name of a scheduled or requested run is never used again.
    let is_certain = is_whole || run.is_some() && name.run_or_slot.is_some();
    Ok(TaskOutputs {
        tasks: tasks.into_iter().map(describe).collect(),
        unanswered: unanswered.to_vec(),
        may_be_outdated: !is_certain && !unanswered.is_empty(),
    })
}

/// The one service with outputs that a name covers.
fn only_service(name: Selector<'_>, app: Option<&AppRuns>, stored: &[&StoredOutput]) -> Result<String, NoRun> {
    let mut services: BTreeSet<String> = stored.iter().map(|output| output.service.clone()).collect();
    for (service, spec) in app.into_iter().flat_map(|app| &app.spec.services) {
        if spec.container.options().output_dir.is_some() && name.service.is_none_or(|wanted| wanted == service) {
            services.insert(service.clone());
        }
    }

    if services.len() > 1 {
        return Err(NoRun::Ambiguous(services.into_iter().collect()));
    }
    services.pop_first().ok_or(if app.is_some() { NoRun::Undeclared } else { NoRun::Unknown })
}

/// The run that was requested last. The inner `None` stands for the service's own slots.
fn latest_run<'a>(runs: &[&'a JobRun], stored: &[&'a StoredOutput]) -> Option<Option<&'a str>> {
    let mut times: BTreeMap<Option<&'a str>, u64> = BTreeMap::new();
    for &output in stored {
        let run = parts(&output.slot).0;
        let at = run.and_then(instant_of).unwrap_or(output.created_at);
        times.entry(run).and_modify(|first| *first = at.min(*first)).or_insert(at);
    }
    for &run in runs {
        times.insert(run.run.as_deref(), run.submitted_at_ms);
    }
    times.into_iter().max_by_key(|(_, at)| *at).map(|(run, _)| run)
}

/// Finds the output of the attempt that the judge names. Also returns whether the task has succeeded.
fn by_ledger<'a>(
    task: &JobTask,
    stored: &[&'a StoredOutput],
    unanswered: &[String],
) -> Result<(&'a StoredOutput, bool), String> {
    if !task.state.has_ended() {
        return Err(format!("the task is still {}", task.state.name()));
    }
    let Some(machine) = task.machine.as_deref() else { return Err("the task has not run".into()) };

    let has_succeeded = task.state == JobState::Succeeded;
    let attempts = stored.iter().copied().filter(|output| output.attempt == task.attempt && output.machine == machine);
    match attempts.max_by_key(|output| output.created_at) {
        Some(output) if has_succeeded || output.exit_code.is_some() => Ok((output, has_succeeded)),
        _ if task.exit_code.is_none() => Err(format!("the task was lost with {machine}, or never started there")),
        _ if unanswered.iter().any(|name| name == machine) => {
            Err(format!("its output is on {machine}, which does not answer"))
        }
        _ => Err(format!("its output is no longer on {machine}")),
    }
}

/// Finds the output of a task that the ledger has forgotten. Also returns whether the attempt has succeeded.
fn by_notes<'a>(stored: &[&'a StoredOutput], unanswered: &[String]) -> Result<(&'a StoredOutput, bool), String> {
    let silent = listed(unanswered.iter().cloned());
    let mut attempts = stored.to_vec();
    attempts.sort_by_key(|output| (output.attempt, output.has_succeeded(), output.created_at));
    let Some(last) = attempts.pop() else {
        return Err(match unanswered.is_empty() {
            true => "no machine has its output; the task never ran, or the output has expired".into(),
            false => format!("its output may be on a machine that does not answer: {silent}"),
        });
    };

    // After a partition, the later copy of a task is stopped in favour of the original. In a deployed job, an earlier
    // success may instead be that of another revision, or of a gang that has started again.
    let is_single_run = AppId { generation: last.generation, ..AppId::default() }.is_drawn();
    let original = attempts.last().copied().filter(|before| before.has_succeeded() && before.machine != last.machine);
    match original {
        _ if last.has_succeeded() => Ok((last, true)),
        Some(original) if last.stopped && is_single_run => Ok((original, true)),
        // A task that has not succeeded may have run again.
        _ if !unanswered.is_empty() => {
            Err(format!("its last attempt may be on a machine that does not answer: {silent}"))
        }
        _ if last.exit_code.is_none() => Err(format!("its attempt on {} was lost or has not ended", last.machine)),
        _ => Ok((last, false)),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;

    /// The output of an attempt of `sweep.run.SLOT`, in a run of two tasks.
    fn stored(slot: &str, attempt: u32, machine: &str, exit_code: Option<i32>) -> StoredOutput {
        StoredOutput {
            claim: format!("{slot}/{attempt}"),
            machine: machine.into(),
            generation: 1,
            service: "run".into(),
            slot: slot.into(),
            attempt,
            count: 2,
            created_at: attempt.into(),
            exit_code,
            ..StoredOutput::default()
        }
    }

    fn task(slot: &str, attempt: u32, machine: &str, state: &str) -> Value {
        json!({
            "task": format!("sweep.run.{slot}"), "slot": slot, "state": state, "attempt": attempt, "machine": machine,
            "exit_code": (state != "running").then_some(0),
        })
    }

    /// An app with one run of these tasks, which was requested at the time 0.
    fn app(run: Option<&str>, tasks: &[Value]) -> AppRuns {
        let service =
            json!({"image": "host", "replicas": 2, "container": {"network": {"task": {"output_dir": "out"}}}});
        let spec = serde_json::from_value(json!({"services": {"run": service}})).unwrap();
        let run = serde_json::from_value(json!({"service": "run", "run": run, "tasks": tasks})).unwrap();
        AppRuns { generation: 1, spec: Arc::new(spec), runs: vec![run] }
    }

    /// For each task, the chosen claim or the error.
    fn chosen(name: &str, app: Option<&AppRuns>, stored: &[StoredOutput], unanswered: &[&str]) -> Vec<String> {
        let unanswered: Vec<String> = unanswered.iter().map(|name| name.to_string()).collect();
        let tasks = choose(Selector::of(name), app, stored, &unanswered).unwrap().tasks;
        tasks.into_iter().map(|task| task.output.map(|output| output.claim).or(task.error).unwrap()).collect()
    }

    #[test]
    fn the_ledger_names_the_attempt_and_its_machine() {
        let app = app(None, &[task("1", 2, "m2", "succeeded"), task("2", 1, "m1", "running")]);
        let all = [stored("1", 1, "m1", None), stored("2", 1, "m1", None), stored("1", 2, "m2", Some(0))];

        assert_eq!(chosen("sweep", Some(&app), &all, &[]), ["1/2", "the task is still running"]);
        assert_eq!(chosen("sweep", Some(&app), &all[..2], &[])[0], "its output is no longer on m2");
        assert_eq!(chosen("sweep", Some(&app), &all[..2], &["m2"])[0], "its output is on m2, which does not answer");
    }

    #[test]
    fn a_success_keeps_its_id_without_its_output() {
        let id = |attempt: u32, state: &str, stored: &[StoredOutput]| {
            let app = app(None, &[task("1", attempt, "m1", state)]);
            choose(Selector::of("sweep"), Some(&app), stored, &[]).unwrap().tasks.remove(0).success_id
        };
        assert_eq!(id(1, "succeeded", &[]), id(1, "succeeded", &[stored("1", 1, "m1", Some(0))]));
        assert_ne!(id(1, "succeeded", &[]), id(2, "succeeded", &[]));
        assert_eq!(id(1, "failed", &[]), None);
    }

    #[test]
    fn the_judge_decides_whether_a_task_has_succeeded() {
        // The first task was stopped because its gang had succeeded. The second has exited with 0 on its cancellation.
        let app = app(None, &[task("1", 1, "m1", "succeeded"), task("2", 1, "m1", "cancelled")]);
        let all = [StoredOutput { stopped: true, ..stored("1", 1, "m1", Some(143)) }, stored("2", 1, "m1", Some(0))];

        let tasks = choose(Selector::of("sweep"), Some(&app), &all, &[]).unwrap().tasks;
        assert!(tasks[0].succeeded && !tasks[1].succeeded && tasks[1].output.is_some(), "{tasks:?}");
    }

    #[test]
    fn a_scheduled_run_that_the_ledger_has_forgotten_can_be_the_latest() {
        let old = app(Some("20260101t030000z"), &[task("20260101t030000z-1", 1, "m1", "failed")]);
        let all = [stored("20260101t030000z-2", 9, "m1", Some(0)), stored("20260102t030000z-1", 1, "m1", Some(0))];

        assert_eq!(chosen("sweep", Some(&old), &all, &[])[0], "20260102t030000z-1/1");
        assert_eq!(chosen("sweep.run.20260101t030000z", Some(&old), &all, &[])[1], "20260101t030000z-2/9");
    }

    #[test]
    fn only_the_ledger_or_a_full_name_rules_out_a_later_run_on_a_silent_machine() {
        let own = [stored("1", 1, "m1", Some(0))];
        let requested = [stored("raaaaaaa-1", 1, "m1", Some(0))];
        let is_doubted = |name: &str, app: Option<&AppRuns>, stored: &[StoredOutput]| {
            choose(Selector::of(name), app, stored, &["m2".to_string()]).unwrap().may_be_outdated
        };

        assert!(is_doubted("sweep", None, &own) && is_doubted("sweep.run.1", None, &own));
        assert!(!is_doubted("sweep", Some(&app(None, &[task("1", 1, "m1", "succeeded")])), &own));
        assert!(is_doubted("sweep.run", None, &requested) && !is_doubted("sweep.run.raaaaaaa", None, &requested));
    }

    #[test]
    fn without_the_ledger_a_stale_attempt_is_no_result() {
        let all = [
            stored("1", 1, "m1", None),
            stored("2", 1, "m1", Some(3)),
            stored("1", 2, "m2", Some(0)),
            stored("2", 2, "m2", Some(0)),
        ];
        assert_eq!(chosen("sweep", None, &all, &[]), ["1/2", "2/2"]);
        assert_eq!(chosen("sweep", None, &all[2..], &["m1"]), ["1/2", "2/2"]);
        assert!(chosen("sweep", None, &all[..2], &["m2"]).iter().all(|error| error.ends_with("does not answer: m2")));
        assert_eq!(chosen("sweep", None, &all[..2], &[]), ["its attempt on m1 was lost or has not ended", "2/1"]);
    }

    #[test]
    fn a_stopped_duplicate_does_not_hide_the_original() {
        let all = [stored("1", 1, "m1", Some(0)), StoredOutput { stopped: true, ..stored("1", 2, "m2", Some(0)) }];
        assert_eq!(chosen("sweep.run.1", None, &all, &[]), ["1/2"], "a deployed job may have changed");

        let of_single_run = all.map(|output| StoredOutput { generation: u32::MAX, ..output });
        assert_eq!(chosen("sweep.run.1", None, &of_single_run, &[]), ["1/1"]);
    }

    #[test]
    fn an_earlier_app_or_run_fills_no_gap() {
        let earlier = StoredOutput { generation: 7, created_at: 0, ..stored("2", 1, "m1", Some(0)) };
        let found = chosen("sweep", None, &[earlier, stored("1", 1, "m1", Some(0))], &[]);
        assert!(found[0] == "1/1" && found[1].starts_with("no machine has"), "{found:?}");

        let changed = StoredOutput { revision: "changed".into(), ..stored("1", 2, "m1", Some(0)) };
        let deploys = [stored("1", 1, "m1", Some(0)), stored("2", 1, "m1", Some(0)), changed];
        let found = chosen("sweep", None, &deploys, &[]);
        assert!(found[0] == "1/2" && found[1].starts_with("no machine has"), "{found:?}");

        let runs = [stored("rbbbbbbb-2", 1, "m1", Some(0)), stored("raaaaaaa-1", 2, "m1", Some(0))];
        let found = chosen("sweep.run", None, &runs, &[]);
        assert!(found[0] == "raaaaaaa-1/2" && found[1].starts_with("no machine has"), "{found:?}");
        assert_eq!(chosen("sweep.run.rbbbbbbb", None, &runs, &[])[1], "rbbbbbbb-2/1");
    }

    #[test]
    fn a_name_must_cover_one_service_with_outputs() {
        let other = StoredOutput { service: "other".into(), ..stored("1", 1, "m1", Some(0)) };
        let both = [stored("1", 1, "m1", Some(0)), other];
        let refusal = |name, app: Option<&AppRuns>| choose(Selector::of(name), app, &both, &[]).unwrap_err();

        assert_eq!(refusal("sweep", None), NoRun::Ambiguous(vec!["other".into(), "run".into()]));
        assert_eq!(refusal("sweep.web", None), NoRun::Unknown);
        assert_eq!(refusal("sweep.web", Some(&app(None, &[]))), NoRun::Undeclared);
    }
}
