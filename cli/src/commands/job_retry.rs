//! `rialto job retry`, and the restart of a job's task that has ended.

use std::time::Duration;

use rialto_client::{Client, Wait, new_change};
use rialto_protocol::api::{JobRun, JobState, Retried, RetryBody, TaskRow, listed};
use tokio::time::sleep;

use super::deadline::{Deadline, follow_within};
use super::job_result::report_runs;
use super::wait::{self, explained};
use crate::args::Retry;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::name::Name;
use crate::output::{Output, report};

/// The first and the longest interval between two looks at a run.
const POLL_MIN: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(2);
/// A task that cannot run usually exits within this time.
const START_TIME: Duration = Duration::from_secs(1);

pub async fn retry(client: &Client, out: Output, retry: Retry) -> Result<Exit, Failure> {
    let name = Name::of(&retry.name);
    let mut body = RetryBody::default();
    body.memory_bytes = retry.memory;
    body.deadline_ms = retry.deadline.map(|deadline| u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX));

    let listing = format!("rialto ps {}", name.without_slot().whole);
    follow_within(retry.timeout, &listing, async {
        let retried = submit(client, name, body).await?;
        if retried.tasks.is_empty() {
            let has_limits = retry.memory.is_some() || retry.deadline.is_some();
            let limits = if has_limits { ", so its limits stay as they were" } else { "" };
            report(format!("{} has no failed task to start again{limits}", name.whole));
        } else {
            report(format!("retrying {}", listed(retried.tasks.iter().cloned())));
        }
        out.data(&retried, String::new)?;
        if retry.detach {
            return Ok(Exit::Done);
        }

        let settled = wait_until(client, name, &retried, |run| run.state.has_ended() || run.blocked);
        let runs = explained(client, name.without_slot().whole, Wait::Finished, settled).await?;
        for run in runs.iter().filter(|run| run.state == JobState::Succeeded) {
            report(format!("{} has succeeded", run.name));
        }
        Ok(report_runs(&runs))
    })
    .await
}

/// Whether a name means a task of a job that has ended. An older peer cannot tell.
pub async fn has_ended(client: &Client, task: Name<'_>) -> bool {
    let Ok(answer) = client.runs(task.whole, false).await else { return false };
    let mut tasks = answer.data.runs.iter().flat_map(|run| &run.tasks);
    tasks.any(|found| found.task == task.whole && found.state.has_ended())
}

/// Runs a task that has ended again. Like any restart, it waits only until the task runs.
pub async fn restart(client: &Client, task: Name<'_>, detach: bool, deadline: &Deadline) -> Result<TaskRow, Failure> {
    let mut body = RetryBody::default();
    body.with_succeeded = true;
    let retried = submit(client, task, body).await?;
    report(format!("restarting {}", task.whole));

    if !detach {
        let has_started = |run: &JobRun| run.state.has_ended() || run.blocked || run.started_at_ms.is_some();
        let started = async {
            let mut runs = wait_until(client, task, &retried, has_started).await?;
            if runs.iter().any(|run| !run.state.has_ended()) {
                sleep(START_TIME).await;
                runs = wait_until(client, task, &retried, has_started).await?;
            }
            runs.retain(|run| run.state.has_ended() || run.blocked);
            match report_runs(&runs) {
                Exit::Done => Ok(()),
                _ => Err(Failure::new(Exit::Failed, format!("the restart of {} has failed", task.whole))
                    .hint(format!("see `rialto logs {}`", task.whole))),
            }
        };
        follow_within(Some(deadline.left()), &format!("rialto ps {}", task.whole), started).await?;
    }

    // The restart of a running task prints its row too.
    Ok(client.task(task.whole, None).await?.data)
}

async fn submit(client: &Client, name: Name<'_>, mut body: RetryBody) -> Result<Retried, Failure> {
    body.change = new_change().hex();
    body.name = name.whole.split_once('.').map(|(_, rest)| rest.to_string());

    match client.retry_run(name.app, &body).await {
        Ok(answer) => Ok(answer.data),
        Err(error) => Err(needing_upgrade(error, "this peer's version cannot retry tasks", "upgrade the cluster")),
    }
}

/// Returns the runs of a retry once each has reached a state.
async fn wait_until(
    client: &Client,
    name: Name<'_>,
    retried: &Retried,
    is_reached: impl Fn(&JobRun) -> bool,
) -> Result<Vec<JobRun>, Failure> {
    let mut pause = POLL_MIN;
    loop {
        // A later run of the job must not stand in for the retried one.
        let mut runs = wait::retry(async || client.runs(name.whole, true).await).await?.data.runs;
        runs.retain(|run| retried.runs.contains(&run.id));
        if runs.is_empty() || retried.runs.iter().any(|id| runs.iter().all(|run| run.id != *id)) {
            let message = format!("{} was changed or removed before it had a result", name.whole);
            return Err(Failure::new(Exit::Failed, message).hint(format!("see `rialto history {}`", name.app)));
        }
        if runs.iter().all(&is_reached) {
            return Ok(runs);
        }

        sleep(pause).await;
        pause = POLL_MAX.min(pause * 2);
    }
}
