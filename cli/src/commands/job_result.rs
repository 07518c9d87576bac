//! Waits for the runs of jobs, and prints the results that the peer has found.

use std::time::Duration;

use rialto_client::{Client, Error, Wait};
use rialto_protocol::api::{ErrorCode, JobRun, JobState, JobTask};
use tokio::time::Instant;

use super::wait::{explained, retry};
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{one_line, report};

/// The maximum duration of one long poll. Longer waits repeat the request.
const POLL_MAX: Duration = Duration::from_secs(600);
/// The maximum number of tasks that the report of one run names.
const TASKS_MAX: usize = 10;

/// The runs that a name means. `None` if the peer cannot tell, because it is older or does not know the app.
pub async fn current_runs(client: &Client, name: &str, all: bool) -> Result<Option<Vec<JobRun>>, Error> {
    match retry(async || client.runs(name, all).await).await {
        Ok(answer) => Ok(Some(answer.data.runs)),
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Waits without a limit for the runs that a name means, and reports those that have not succeeded. `None` if the peer
/// cannot tell.
pub async fn wait_for_runs(client: &Client, name: &str) -> Result<Option<Exit>, Failure> {
    let Some(runs) = current_runs(client, name, false).await? else { return Ok(None) };
    let runs = settled(client, name, runs, None).await?;
    Ok(Some(report_runs(&runs)))
}

/// Waits until each of `runs`, which `name` means, has ended or is blocked.
pub async fn settled(
    client: &Client,
    name: &str,
    mut runs: Vec<JobRun>,
    limit: Option<Duration>,
) -> Result<Vec<JobRun>, Failure> {
    let end = limit.map(|limit| Instant::now() + limit);
    let left = || end.map_or(POLL_MAX, |end| end.saturating_duration_since(Instant::now()).min(POLL_MAX));
    let is_settled = |run: &JobRun| run.state.has_ended() || run.blocked;

    // Only this route knows whether no machine could ever run the job. It lists all tasks, so ask only if one is queued.
    let service = Name::of(name).without_slot().whole;
    if runs.iter().any(|run| !is_settled(run) && run.counts.queued > 0)
        && let Err(error) = client.wait(service, Wait::Finished, Duration::ZERO).await
        && error.code() == Some(ErrorCode::Unplaceable)
    {
        return Err(error.into());
    }

    // The first poll is never skipped, because it also waits for a restore of the app.
    loop {
        let at_most = || left().max(Duration::from_millis(1));
        let poll = retry(async || client.wait_for_runs(name, at_most()).await);
        runs = match explained(client, service, Wait::Finished, poll).await {
            Err(error) if error.code() == Some(ErrorCode::TimedOut) && !left().is_zero() => continue,
            answer => answer?.data.runs,
        };
        if runs.is_empty() {
            return Err(Failure::new(Exit::NotFound, format!("run {name} not found")));
        }

        let Some(open) = runs.iter().find(|run| !is_settled(run)) else { return Ok(runs) };
        if left().is_zero() {
            let message = format!("timed out: {} is {} ({})", open.name, open.state.name(), open.counts);
            return Err(Failure::new(Exit::TimedOut, one_line(&message)));
        }
    }
}

/// Reports the runs that have not succeeded, and returns the exit code for all of them.
pub fn report_runs(runs: &[JobRun]) -> Exit {
    let lines: Vec<String> = runs.iter().filter(|run| run.state != JobState::Succeeded).flat_map(describe).collect();
    lines.iter().for_each(|line| report(one_line(line)));
    for run in runs.iter().filter(|run| run.state == JobState::Failed) {
        report(one_line(&format!("to run only the failed tasks again, use `rialto job retry {}`", run.name)));
    }
    if lines.is_empty() { Exit::Done } else { Exit::Failed }
}

/// The lines that say why a run has not succeeded.
fn describe(run: &JobRun) -> Vec<String> {
    let cause = |reason: &Option<String>| reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    if !run.state.has_ended() {
        return vec![format!("{} cannot start{}", run.name, cause(&run.reason))];
    }

    let verb = |state: JobState| if state == JobState::Cancelled { "was cancelled" } else { "has failed" };
    let of_task = |task: &JobTask| format!("{} {}{}", task.task, verb(task.state), cause(&task.reason));
    let blamed = run.tasks.iter().filter(|task| task.state != JobState::Succeeded);

    let mut lines: Vec<String> = blamed.take(TASKS_MAX).map(of_task).collect();
    if run.tasks.len() != 1 {
        lines.push(format!("{} {}: {}", run.name, verb(run.state), run.counts));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn run(fields: Value) -> JobRun {
        serde_json::from_value(fields).unwrap()
    }

    #[test]
    fn a_report_names_the_tasks_to_blame_and_counts_all() {
        let array = run(json!({
            "name": "etl.split", "state": "failed", "counts": { "succeeded": 1, "failed": 1 },
            "tasks": [
                { "task": "etl.split.1", "state": "succeeded" },
                { "task": "etl.split.2", "state": "failed", "reason": "exit code 3" },
            ],
        }));
        let expected = ["etl.split.2 has failed: exit code 3", "etl.split has failed: 1 succeeded, 1 failed"];
        assert_eq!(describe(&array), expected);
    }

    #[test]
    fn only_a_success_exits_with_0() {
        for (state, exit) in [
            ("succeeded", Exit::Done),
            ("failed", Exit::Failed),
            ("cancelled", Exit::Failed),
            ("queued", Exit::Failed),
            ("of_a_later_version", Exit::Failed),
        ] {
            assert_eq!(report_runs(&[run(json!({ "name": "a", "state": state }))]), exit, "{state}");
        }
    }
}
