//! The output directories of jobs: what machines report about them, and which one is each task's result.
//!
//! A machine keeps one directory for each attempt, and the ledger has no record of it. While the ledger has the run,
//! it names each task's last attempt. Afterwards, the machines' own notes decide.
//!
//! # Invariants
//!
//! - An attempt that was lost with its machine is never a result, and no earlier attempt stands in for a missing one.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::{TaskRow, has_ended, listed};
use rialto_protocol::base::ids::AppId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::limits::REPLICAS_MAX;
use rialto_protocol::model::slot::parts;
use rialto_protocol::view::AppAttempts;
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
    /// Whether the attempt has ended by itself with the exit code 0.
    pub succeeded: bool,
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

/// What is known of the attempts of one task.
#[derive(Default)]
struct Attempts<'a> {
    rows: Vec<&'a TaskRow>,
    stored: Vec<&'a StoredOutput>,
}

/// Chooses the output of each task of the latest run that `name` covers. `stored` is what the machines have reported,
/// and `unanswered` names the other machines.
#[doc(hidden)]
pub fn choose(
    name: Selector<'_>,
    app: Option<&AppAttempts>,
    stored: &[StoredOutput],
    unanswered: &[String],
) -> Result<Vec<TaskOutput>, NoRun> {
    // An earlier app with the same name may have left outputs too.
    let newest = stored.iter().max_by_key(|output| output.created_at);
    let generation = app.map(|app| app.generation).or(newest.map(|output| output.generation));
    let mut stored: Vec<&StoredOutput> = stored.iter().filter(|output| Some(output.generation) == generation).collect();
    stored.retain(|output| name.covers(&output.service, &output.slot));

    let service = only_service(name, app, &stored)?;
    stored.retain(|output| output.service == service);
    let mut rows: Vec<&TaskRow> = app.into_iter().flat_map(|app| &app.rows).collect();
    rows.retain(|row| row.service == service && name.covers(&row.service, &row.slot));

    let run = latest_run(&rows, &stored).ok_or(NoRun::Unknown)?;
    rows.retain(|row| parts(&row.slot).0 == run);
    stored.retain(|output| parts(&output.slot).0 == run);

    // The size of a run shows the tasks of which no trace is left. A stopped job has 0 replicas.
    let replicas = app.and_then(|app| app.spec.services.get(&service)).map(|spec| spec.replicas);
    let noted = stored.iter().max_by_key(|output| output.created_at).map(|output| output.count);
    let count = replicas.filter(|replicas| run.is_none() && *replicas > 0).or(noted);

    let mut tasks: BTreeMap<(u32, String), Attempts<'_>> = BTreeMap::new();
    let key = |slot: &str| (parts(slot).1, slot.to_string());
    for row in rows {
        tasks.entry(key(&row.slot)).or_default().rows.push(row);
    }
    for output in stored {
        tasks.entry(key(&output.slot)).or_default().stored.push(output);
    }

    // The slots of a global job are machines, and have no index.
    let is_numbered = tasks.keys().all(|(index, _)| *index > 0);
    if let Some(count) = count.filter(|_| is_numbered) {
        let slots = rialto_protocol::steward::array::slots(run, count.min(REPLICAS_MAX));
        let mut expected = BTreeMap::new();
        for slot in slots.filter(|slot| name.covers(&service, slot)) {
            expected.insert(key(&slot), tasks.remove(&key(&slot)).unwrap_or_default());
        }
        tasks = expected;
    }
    if tasks.is_empty() {
        return Err(NoRun::Unknown);
    }

    let describe = |((index, slot), attempts): ((u32, String), Attempts<'_>)| {
        let task = format!("{}.{service}.{slot}", name.app);
        let index = if index > 0 { index.to_string() } else { slot };
        let chosen = match last_row(&attempts.rows) {
            Some(row) => by_ledger(row, &attempts.stored, unanswered),
            None => by_notes(&attempts.stored, unanswered),
        };
        match chosen {
            Ok((output, succeeded)) => TaskOutput { task, index, output: Some(output.clone()), succeeded, error: None },
            Err(error) => TaskOutput { task, index, output: None, succeeded: false, error: Some(error) },
        }
    };
    Ok(tasks.into_iter().map(describe).collect())
}

/// The one service with outputs that a name covers.
fn only_service(name: Selector<'_>, app: Option<&AppAttempts>, stored: &[&StoredOutput]) -> Result<String, NoRun> {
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

/// The run that has begun last. The inner `None` stands for the service's own slots.
fn latest_run<'a>(rows: &[&'a TaskRow], stored: &[&'a StoredOutput]) -> Option<Option<&'a str>> {
    // A task that still waits will start after all others. Times in this format sort as text.
    let mut starts: Vec<(bool, String, Option<&'a str>)> = Vec::new();
    for &row in rows {
        let at = row.accepted_at.as_ref().or(row.ended_at.as_ref()).cloned().unwrap_or_default();
        starts.push((row.state == "pending", at, parts(&row.slot).0));
    }
    for &output in stored {
        starts.push((false, rfc3339(output.created_at), parts(&output.slot).0));
    }
    starts.into_iter().max().map(|(.., run)| run)
}

/// The row that stands for a task: one that has not ended, or else that of its outcome, or else the last attempt.
fn last_row<'a>(rows: &[&'a TaskRow]) -> Option<&'a TaskRow> {
    rows.iter().copied().max_by_key(|row| (!has_ended(row), row.done, row.state != "superseded", row.attempt))
}

/// Finds the output of the attempt that the ledger names. Also returns whether the attempt has succeeded.
fn by_ledger<'a>(
    row: &TaskRow,
    stored: &[&'a StoredOutput],
    unanswered: &[String],
) -> Result<(&'a StoredOutput, bool), String> {
    let machine = row.machine.as_deref().unwrap_or("its machine");
    if !has_ended(row) {
        return Err(format!("the task is still {}", row.state));
    }
    if row.machine.is_none() {
        return Err("the task has not run".into());
    }
    if row.lost || row.exit_code.is_none() {
        return Err(format!("the task was lost with {machine}, or never started there"));
    }

    // An outcome outlasts its claim.
    let is_it = |output: &&StoredOutput| match &row.claim {
        Some(claim) => output.claim == *claim,
        None => output.attempt == row.attempt && output.machine == machine,
    };
    match stored.iter().copied().find(is_it) {
        Some(output) => Ok((output, row.state == "exited" && row.exit_code == Some(0))),
        None if unanswered.iter().any(|name| name == machine) => {
            Err(format!("its output is on {machine}, which does not answer"))
        }
        None => Err(format!("its output is no longer on {machine}")),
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

    use serde_json::json;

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

    fn row(slot: &str, attempt: u32, machine: &str, state: &str) -> TaskRow {
        let row = json!({
            "task": format!("sweep.run.{slot}"), "app": "sweep", "service": "run", "slot": slot, "state": state, "ports": [],
            "attempt": attempt, "machine": machine, "exit_code": (state == "exited").then_some(0),
        });
        serde_json::from_value(row).unwrap()
    }

    fn app(rows: Vec<TaskRow>) -> AppAttempts {
        let service =
            json!({"image": "host", "replicas": 2, "container": {"network": {"task": {"output_dir": "out"}}}});
        let spec = serde_json::from_value(json!({"services": {"run": service}})).unwrap();
        AppAttempts { generation: 1, spec: Arc::new(spec), rows }
    }

    /// For each task, the chosen claim or the error.
    fn chosen(name: &str, app: Option<&AppAttempts>, stored: &[StoredOutput], unanswered: &[&str]) -> Vec<String> {
        let unanswered: Vec<String> = unanswered.iter().map(|name| name.to_string()).collect();
        let tasks = choose(Selector::of(name), app, stored, &unanswered).unwrap();
        tasks.into_iter().map(|task| task.output.map(|output| output.claim).or(task.error).unwrap()).collect()
    }

    #[test]
    fn the_ledger_names_the_attempt_and_its_machine() {
        let app = app(vec![row("1", 2, "m2", "exited"), row("1", 1, "m1", "failed"), row("2", 1, "m1", "running")]);
        let all = [stored("1", 1, "m1", None), stored("2", 1, "m1", None), stored("1", 2, "m2", Some(0))];

        assert_eq!(chosen("sweep", Some(&app), &all, &[]), ["1/2", "the task is still running"]);
        assert_eq!(chosen("sweep.run.1", Some(&app), &all[..2], &[]), ["its output is no longer on m2"]);
        assert_eq!(
            chosen("sweep.run.1", Some(&app), &all[..2], &["m2"]),
            ["its output is on m2, which does not answer"]
        );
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

        let runs = [stored("rbbbbbbb-2", 1, "m1", Some(0)), stored("raaaaaaa-1", 2, "m1", Some(0))];
        let found = chosen("sweep.run", None, &runs, &[]);
        assert!(found[0] == "raaaaaaa-1/2" && found[1].starts_with("no machine has"), "{found:?}");
        assert_eq!(chosen("sweep.run.rbbbbbbb", None, &runs, &[])[1], "rbbbbbbb-2/1");
    }

    #[test]
    fn a_name_must_cover_one_service_with_outputs() {
        let other = StoredOutput { service: "other".into(), ..stored("1", 1, "m1", Some(0)) };
        let both = [stored("1", 1, "m1", Some(0)), other];
        let refusal = |name, app: Option<&AppAttempts>| choose(Selector::of(name), app, &both, &[]).unwrap_err();

        assert_eq!(refusal("sweep", None), NoRun::Ambiguous(vec!["other".into(), "run".into()]));
        assert_eq!(refusal("sweep.web", None), NoRun::Unknown);
        assert_eq!(refusal("sweep.web", Some(&app(Vec::new()))), NoRun::Undeclared);
    }
}
