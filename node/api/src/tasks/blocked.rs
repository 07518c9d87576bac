//! Finds a service that cannot start because a job that it depends on has failed for good, or was stopped.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::api::{ErrorCode, FAILED_DEPENDENCY, TaskRow};
use rialto_protocol::model::{AppSpec, Condition};
use rialto_protocol::steward::array;

use crate::http::error::Problem;

/// Returns the error for a wait on one service of an app, or on all. `claims` are the rows of the app's claims, also
/// of those on machines that are down.
pub fn blocked<'a>(
    app: &AppSpec,
    only: Option<&str>,
    rows: &'a [TaskRow],
    claims: impl Iterator<Item = &'a TaskRow>,
) -> Option<Problem> {
    let has_succeeded = |row: &TaskRow| row.exit_code == Some(0) && row.state != "stopped";
    let has_failed = |row: &&TaskRow| row.done && !has_succeeded(row) && array::parts(&row.slot).0.is_none();
    let failed: BTreeMap<&str, &TaskRow> = rows.iter().filter(has_failed).map(|row| (&*row.service, row)).collect();
    if failed.is_empty() {
        return None;
    }
    // A dependency delays only the first start of a revision.
    let begun = claims.chain(rows.iter().filter(|row| row.done)).filter(|row| !row.outdated);
    let begun: BTreeSet<&str> = begun.map(|row| row.service.as_str()).collect();
    let mut dependents: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut open: Vec<(&str, &TaskRow)> = Vec::new();
    for (name, service) in app.services.iter().filter(|(name, one)| one.replicas > 0 && !begun.contains(name.as_str()))
    {
        for (other, condition) in &service.depends_on {
            dependents.entry(other.as_str()).or_default().push(name.as_str());
            let job = failed.get(other.as_str()).filter(|_| *condition != Condition::ServiceStarted);
            open.extend(job.map(|job| (name.as_str(), *job)));
        }
    }
    while let Some((name, job)) = open.pop() {
        if only.is_none_or(|only| only == name) && app.services[name].schedule.is_none() {
            return Some(problem(name, job));
        }
        open.extend(dependents.remove(name).into_iter().flatten().map(|dependent| (dependent, job)));
    }
    None
}

/// Like [`blocked`], for the services that wait for a stopped job. `waiting` has each of them with that job.
pub fn by_stop(app: &str, only: Option<&str>, waiting: &BTreeMap<String, String>) -> Option<Problem> {
    let (service, job) = waiting.iter().find(|(service, _)| only.is_none_or(|only| only == service.as_str()))?;

    let message = format!("{app}.{service} cannot start, because the job {app}.{job} was stopped without a success");
    let hint = format!("resume it with `rialto start {app}.{job}`, deploy it with replicas, or remove the dependency");
    Some(Problem::new(ErrorCode::Unplaceable, message).at(FAILED_DEPENDENCY).hint(hint))
}

fn problem(service: &str, job: &TaskRow) -> Problem {
    let TaskRow { app, task, .. } = job;
    let verb = if job.state == "stopped" { "was stopped" } else { "has failed" };
    let end = match (job.exit_code, &job.reason) {
        (_, Some(reason)) if job.state == "stopped" => reason.clone(),
        (Some(code), _) => format!("it exited with code {code}"),
        (None, reason) => reason.clone().unwrap_or_else(|| "it did not finish".into()),
    };
    let message = format!("{app}.{service} cannot start, because the job {task} {verb}: {end}");
    Problem::new(ErrorCode::Unplaceable, message).at(FAILED_DEPENDENCY).hint(format!(
        "see `rialto logs {task}`; the job runs again when it changes, or after `rialto restart {app}.{0}`; \
         `rialto job retry {app}.{0}` repeats only its failed tasks",
        job.service
    ))
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::ServiceSpec;

    use super::*;
    use crate::tasks::progress::tests::row;

    #[test]
    fn only_a_final_failure_blocks_and_only_a_service_that_has_not_begun() {
        let after = |other: &str, condition| ServiceSpec {
            replicas: 1,
            depends_on: [(other.to_string(), condition)].into(),
            ..ServiceSpec::default()
        };
        let services = [
            ("migrate", ServiceSpec { replicas: 1, ..ServiceSpec::default() }),
            ("web", after("migrate", Condition::ServiceCompletedSuccessfully)),
            ("proxy", after("web", Condition::ServiceStarted)),
            ("other", after("migrate", Condition::ServiceStarted)),
        ];
        let app = AppSpec { services: services.map(|(name, one)| (name.to_string(), one)).into(), single_run: false };
        let job =
            |slot, done| TaskRow { service: "migrate".into(), exit_code: Some(1), done, ..row(slot, "exited", 1) };
        let web = |outdated| TaskRow { outdated, ..row("1", "running", 1) };
        for (only, rows, expected) in [
            (None, [job("1", true), web(true)], true),
            (Some("proxy"), [job("1", true), web(true)], true),
            (Some("other"), [job("1", true), web(true)], false),
            (None, [job("1", false), web(true)], false),
            (None, [job("r1234567", true), web(true)], false),
            (None, [job("1", true), web(false)], false),
        ] {
            assert_eq!(blocked(&app, only, &rows, rows.iter()).is_some(), expected, "{only:?} {rows:?}");
        }
    }
}
