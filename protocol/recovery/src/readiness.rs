//! Explains why the copy of a drill does not work yet, and decides how long it may take.

use rialto_data::api::{TaskRow, present};
use rialto_data::model::AppSpec;

/// The time for a copy to become healthy, in addition to the start periods of its health checks, in ms.
const TIMEOUT_MS: u64 = 300_000;

/// How long a drill waits for the copy of an app, and for each command, in ms.
pub fn timeout_ms(spec: &AppSpec) -> u64 {
    let stated = spec.drill_policies().filter_map(|(_, policy)| policy.timeout_ms).max();
    let checks = spec.services.values().filter_map(|service| service.container.health.as_ref());
    let start_ms = checks.filter_map(|check| check.start_period_ms).max().unwrap_or(0);
    stated.unwrap_or(TIMEOUT_MS.saturating_add(start_ms))
}

/// The jobs whose end a drill awaits. A service that is only presumed to be a job need not end if it is stopped, if the
/// live app runs it now, or if the drill's command is for it. `live` are the tasks of the live app.
#[doc(hidden)]
pub fn awaited_jobs(spec: &AppSpec, live: &[TaskRow], named: Option<&str>) -> Vec<String> {
    let mut jobs = Vec::new();
    for (name, service) in spec.services.iter().filter(|(_, service)| service.is_batch()) {
        let is_running = live.iter().any(|row| row.service == *name && row.state == "running");
        let may_last = is_running || service.replicas == 0 || named == Some(name);
        if !(may_last && spec.is_presumed_job(name)) {
            jobs.push(name.clone());
        }
    }
    jobs
}

/// Describes a job that has failed for good. Waiting cannot help then.
pub fn failed_job(rows: &[TaskRow]) -> Option<String> {
    let job = present(rows).into_values().find(|row| row.done && row.exit_code != Some(0))?;
    Some(format!("the job {} {}", job.service, ending(job)))
}

/// Describes the task that most probably keeps a copy from being healthy.
pub fn obstacle(rows: &[TaskRow]) -> Option<String> {
    let describe = |row: &TaskRow| {
        let service = &row.service;
        match (row.state.as_str(), row.health.as_deref()) {
            _ if row.done => None,
            ("running", None | Some("healthy")) => None,
            ("running", Some("unhealthy")) => Some((0, format!("{service} is unhealthy"))),
            ("exited" | "failed", _) => Some((1, format!("{service} {}", ending(row)))),
            _ if row.attempt > 1 => Some((1, format!("{service} keeps ending, and is at attempt {}", row.attempt))),
            ("running", _) => Some((2, format!("{service} has not passed its health check"))),
            (state, _) => {
                let reason = row.reason.as_ref().map(|reason| format!(" ({reason})")).unwrap_or_default();
                Some((3, format!("{service} is {state}{reason}")))
            }
        }
    };
    present(rows).into_values().filter_map(describe).min().map(|(_, text)| text)
}

fn ending(row: &TaskRow) -> String {
    match (row.exit_code, &row.reason) {
        _ if row.oom_killed => "ran out of memory".into(),
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(reason)) => format!("failed ({reason})"),
        (None, None) => "failed".into(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(service: &str, state: &str, more: serde_json::Value) -> TaskRow {
        let mut row = json!({
            "task": format!("a.{service}.1"), "app": "a", "service": service, "slot": "1", "state": state, "ports": [],
            "attempt": 1,
        });
        row.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn a_crash_is_named_before_the_service_that_waits_for_it() {
        let waiting = row("api", "pending", json!({"reason": "waiting for db"}));
        let rows = [waiting.clone(), row("db", "exited", json!({"exit_code": 1})), row("web", "running", json!({}))];
        assert_eq!(obstacle(&rows).unwrap(), "db exited with code 1");
        assert_eq!(obstacle(&[waiting]).unwrap(), "api is pending (waiting for db)");
        assert_eq!((obstacle(&rows[2..]), failed_job(&rows)), (None, None));
    }

    #[test]
    fn a_drill_does_not_await_the_end_of_a_worker_without_a_port() {
        let services = json!({
            "import": {"image": "a", "replicas": 1, "restart": "no"},
            "migrate": {"image": "a", "replicas": 1, "restart": "no"},
            "web": {"image": "a", "replicas": 1, "depends_on": {"migrate": "service_completed_successfully"}},
            "worker": {"image": "a", "replicas": 1, "restart": "on-failure"},
        });
        let spec: AppSpec = serde_json::from_value(json!({ "services": services })).unwrap();
        let live = [row("migrate", "running", json!({})), row("worker", "running", json!({}))];

        assert_eq!(awaited_jobs(&spec, &live, None), ["import", "migrate"]);
        assert_eq!(awaited_jobs(&spec, &[], Some("import")), ["migrate", "worker"]);
    }

    #[test]
    fn only_a_job_that_is_done_has_failed() {
        let rows = [row("migrate", "exited", json!({"exit_code": 3, "done": true}))];
        assert_eq!(failed_job(&rows).unwrap(), "the job migrate exited with code 3");
        assert_eq!(failed_job(&[row("migrate", "exited", json!({"exit_code": 0, "done": true}))]), None);
    }
}
