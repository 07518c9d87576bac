//! `rialto job cancel`: cancels a run or one of its tasks.

use std::time::Duration;

use rialto_client::{Client, new_change};
use rialto_protocol::api::{Changed, JobRun, JobState, JobTask, listed};
use tokio::time::sleep;

use super::deadline::Deadline;
use super::wait::retry;
use crate::args::Cancel;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::output::{Output, one_line, report};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn cancel(client: &Client, out: Output, cancel: Cancel) -> Result<Exit, Failure> {
    Deadline::enforce(cancel.timeout, async |deadline| {
        let changed = request(client, &cancel.name).await?;
        if !cancel.detach {
            until_stopped(client, &cancel.name, deadline).await?;
        }
        report(format!("cancelled {}", cancel.name));
        out.data(&changed, String::new).map(|()| Exit::Done)
    })
    .await
}

/// Cancels the unfinished tasks under a name. It fails if they have all ended by themselves.
pub async fn request(client: &Client, name: &str) -> Result<Changed, Failure> {
    let changed = match client.cancel(name, new_change()).await {
        Ok(answer) => answer.data,
        Err(error) => return Err(needing_upgrade(error, "this peer's version cannot cancel runs", "upgrade it")),
    };
    if changed.changed {
        return Ok(changed);
    }

    // The jobs that depend on a run which has succeeded go on, and the user must learn that.
    let runs = client.runs(name, false).await?.data.runs;
    if let [run] = runs.as_slice()
        && run.tasks.is_empty()
    {
        let message = format!("nothing to cancel: {} has ended at an earlier step", run.name);
        return Err(Failure::new(Exit::Refused, one_line(&message)));
    }

    let has_own_result = |run: &JobRun| run.state.has_ended() && run.state != JobState::Cancelled;
    match runs.first().filter(|_| runs.iter().all(has_own_result)) {
        Some(run) => {
            let message = format!("nothing to cancel: {} has already {}", run.name, run.state.name());
            Err(Failure::new(Exit::Refused, one_line(&message)))
        }
        None => Ok(changed),
    }
}

/// Waits until the cancelled tasks under a name have ended.
pub async fn until_stopped(client: &Client, name: &str, deadline: &Deadline) -> Result<(), Failure> {
    let is_stopping = |task: &&JobTask| task.state == JobState::Running && task.reason.is_some();
    loop {
        let runs = retry(async || client.runs(name, true).await).await?.data.runs;
        let Some(task) = runs.iter().flat_map(|run| &run.tasks).find(is_stopping) else {
            return warn_of_unconfirmed(client, &runs).await;
        };

        if deadline.left().is_zero() {
            let message = format!("timed out: {} is cancelled, but has not stopped yet", task.task);
            return Err(Failure::new(Exit::TimedOut, one_line(&message)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Warns of the cancelled tasks whose machine is down. It may only be cut off, and still run them.
async fn warn_of_unconfirmed(client: &Client, runs: &[JobRun]) -> Result<(), Failure> {
    let mut tasks: Vec<&JobTask> = runs.iter().flat_map(|run| &run.tasks).collect();
    tasks.retain(|task| task.state == JobState::Cancelled && task.machine.is_some() && task.exit_code.is_none());
    if tasks.is_empty() {
        return Ok(());
    }

    let machines = retry(async || client.machines().await).await?.data.machines;
    for machine in machines.iter().filter(|machine| machine.state == "down") {
        let name = &machine.name;
        let there: Vec<&JobTask> = tasks.iter().copied().filter(|task| task.machine.as_ref() == Some(name)).collect();
        if !there.is_empty() {
            let there = listed(there.iter().map(|task| task.task.clone()));
            report(one_line(&format!("warning: {name} is down; if it is only cut off, {there} can still succeed")));
        }
    }
    Ok(())
}
