//! Words the end of a wait: what runs now, or which task has failed.

use std::collections::BTreeSet;

use rialto_protocol::api::{SLEEPING, TaskRow, listed, present};
use rialto_protocol::model::app::RESTARTED_AFTER_SUCCESS;
use rialto_protocol::model::{AppSpec, Mode, ServiceSpec};

use super::readiness::Readiness;
use crate::commands::ps::state;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};

/// Fails if a job has failed for good since the change.
pub fn check_jobs(readiness: &Readiness, rows: &[TaskRow]) -> Result<(), Failure> {
    match rows.iter().find(|row| readiness.is_failed_job(row) && !readiness.is_old(row)) {
        Some(row) => Err(failed_job(row, "has failed")),
        None => Ok(()),
    }
}

/// Fails if a task has been in a crash loop since the change.
pub fn check_crashes(readiness: &Readiness, rows: &[TaskRow]) -> Result<(), Failure> {
    let Some(crash) = readiness.crash(rows) else { return Ok(()) };
    let hint = match crash.succeeds {
        true => RESTARTED_AFTER_SUCCESS.to_string(),
        false => {
            format!(
                "see `rialto logs {}`; the app stays deployed and the cluster keeps restarting the task",
                crash.task
            )
        }
    };
    Err(Failure::new(Exit::Failed, format!("{crash}{}", other_failed_starts(readiness, rows, &crash.task))).hint(hint))
}

/// Describes the other services that have no running task and could not start one, as a missing image causes.
fn other_failed_starts(readiness: &Readiness, rows: &[TaskRow], task: &str) -> String {
    let is_covered = |row: &&TaskRow| row.task == task || (row.state == "running" && !row.outdated);
    let mut covered: BTreeSet<&String> = rows.iter().filter(is_covered).map(|row| &row.service).collect();
    let failed = rows.iter().filter(|row| row.state == "failed" && !readiness.is_old_failure(row));
    let failed = failed.filter_map(|row| Some((row, row.reason.as_ref()?)));
    let first = failed.filter(|(row, _)| covered.insert(&row.service));
    first.map(|(row, reason)| format!("\n  {} has failed too: {}", row.task, one_line(reason))).collect()
}

/// Describes services whose wait has ended, as the predicate of a sentence. Fails if all are jobs that failed earlier.
pub fn describe(spec: &AppSpec, readiness: &Readiness, rows: &[TaskRow], seconds: f64) -> Result<String, Failure> {
    let active: Vec<(&String, &ServiceSpec)> = spec.services.iter().filter(|(_, one)| one.replicas > 0).collect();
    let is_active = |row: &TaskRow| spec.services.get(&row.service).is_some_and(|one| one.replicas > 0);
    let current: Vec<&TaskRow> = present(rows).into_values().filter(|row| is_active(row)).collect();
    let failed: Vec<&TaskRow> = current.iter().copied().filter(|row| readiness.is_failed_job(row)).collect();
    let jobs: BTreeSet<(&String, &String)> = failed.iter().map(|row| (&row.app, &row.service)).collect();
    if let Some(row) = failed.first().filter(|_| jobs.len() == active.len()) {
        return Err(failed_job(row, "is unchanged and had already failed"));
    }
    for (app, job) in &jobs {
        report(format!("note: the job {app}.{job} is unchanged, so its unsuccessful earlier run is not repeated"));
    }
    let has = |is_meant: fn(&ServiceSpec) -> bool| active.iter().any(|(_, service)| is_meant(service));
    let runs = current.iter().any(|row| row.state == "running");
    let asleep: BTreeSet<&String> =
        current.iter().filter(|row| row.state == SLEEPING).map(|row| &row.service).collect();
    Ok(if !asleep.is_empty() && !runs {
        "is sleeping".into()
    } else if !asleep.is_empty() {
        format!("is running after {seconds:.1} s; sleeping: {}", listed(asleep.into_iter().cloned()))
    } else if runs || has(|service| !service.is_batch() && service.mode == Mode::Replicated) {
        format!("is running after {seconds:.1} s")
    } else if has(|service| service.schedule.is_some()) {
        "waits for its next scheduled run".into()
    } else if current.iter().any(|row| row.exit_code == Some(0)) {
        format!("has finished after {seconds:.1} s")
    } else if has(|service| service.mode == Mode::Global) {
        "has no tasks, because no machine meets its constraints".into()
    } else {
        "has no tasks, because it is scaled to 0".into()
    })
}

fn failed_job(row: &TaskRow, predicate: &str) -> Failure {
    let TaskRow { app, service, task, .. } = row;
    let end = match (row.exit_code, &row.reason) {
        (None, Some(reason)) => one_line(reason),
        _ => state(row),
    };
    Failure::new(Exit::Failed, format!("the job {task} {predicate}: {end}")).hint(format!(
        "see `rialto logs {task}`; the app stays deployed, and the job runs again when it changes, or after `rialto \
         restart {app}.{service}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crash_names_every_service_that_cannot_start() {
        let row = |service: &str, state: &str| -> TaskRow {
            let row = serde_json::json!({
                "task": format!("shop.{service}.1"), "app": "shop", "service": service, "slot": "1", "state": state,
                "ports": [], "attempt": 1, "reason": format!("no image {service}"),
            });
            serde_json::from_value(row).unwrap()
        };
        let services = ["a", "b", "c"].map(|name| (name.to_string(), ServiceSpec::default())).into();
        let readiness = Readiness::new(&AppSpec { services, single_run: false });
        let mut rows = ["a", "a", "a", "b", "b", "c"].map(|service| row(service, "failed")).to_vec();
        rows.push(row("c", "running"));
        let message = check_crashes(&readiness, &rows).unwrap_err().message;
        assert!(message.ends_with("no image a\n  shop.b.1 has failed too: no image b"), "{message}");
    }
}
