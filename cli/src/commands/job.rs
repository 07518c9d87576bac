//! `rialto job`: lists schedules, and starts and cancels the runs of jobs.

use std::time::Duration;

use rialto_client::{Client, new_change};
use rialto_protocol::api::{TaskRow, has_ended, present};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::steward::array;
use tokio::time::sleep;

use super::deadline::follow_within;
use super::ps::state;
use super::schedules;
use super::wait::{is_failed, retry};
use crate::args::{Dispatch, Job};
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, report};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub async fn job(client: &Client, out: Output, job: Job) -> Result<Exit, Failure> {
    match job {
        Job::Fetch(fetch) => super::fetch::fetch(client, out, &fetch.name, fetch.dir, fetch.partial).await,
        Job::Discard { name } => super::fetch::discard(client, out, &name).await,
        Job::Ls { name, all_namespaces, since: Some(since), user } => {
            super::past::runs(client, out, name.as_deref(), all_namespaces, since, user).await.map(|()| Exit::Done)
        }
        Job::Ls { name, all_namespaces, .. } => {
            schedules::list(client, out, name.as_deref(), all_namespaces).await.map(|()| Exit::Done)
        }
        Job::Dispatch(dispatch) => run_now(client, out, dispatch).await,
        Job::Cancel(cancel) => super::job_cancel::cancel(client, out, cancel).await,
        Job::Retry(retry) => super::job_retry::retry(client, out, retry).await,
    }
}

async fn run_now(client: &Client, out: Output, dispatch: Dispatch) -> Result<Exit, Failure> {
    let Some((app, service)) = dispatch.name.split_once('.') else {
        return Err(Failure::usage(format!("'{}' is not a service", dispatch.name)).hint("expected APP.SERVICE"));
    };
    let change = new_run();
    let run = array::run_name(&change);
    let changed = client.dispatch(app, service, change).await?.data;
    report(format!("dispatched {app}.{service}.{run}; see `rialto logs {app}.{service}`"));
    out.data(&changed, String::new)?;
    let Some(limit) = dispatch.waiting.limit() else { return Ok(Exit::Done) };
    let listing = format!("rialto ps {app}.{service}");
    follow_within(Some(limit), &listing, wait_for(client, Name::of(&dispatch.name), &run)).await
}

/// Generates the ID of a run. The peer names the run after the ID's start, so that must be random, and not the time.
fn new_run() -> ChangeId {
    let ChangeId(mut id) = new_change();
    id.copy_within(12.., 0);
    // Version 4 marks a UUID as random.
    id[6] = id[6] & 0x0f | 0x40;
    ChangeId(id)
}

/// Waits until the tasks of one run have ended. The service's other runs do not matter.
async fn wait_for(client: &Client, name: Name<'_>, run: &str) -> Result<Exit, Failure> {
    let run_name = format!("{}.{run}", name.whole);
    if let Some(exit) = super::job_result::wait_for_runs(client, &run_name).await? {
        if exit == Exit::Done {
            report(format!("{run_name} has succeeded"));
        }
        return Ok(exit);
    }

    // An older peer does not judge runs.
    loop {
        let rows = retry(async || client.tasks(Some(name.whole), true).await).await?.data.tasks;
        let is_of_run = |row: &&TaskRow| array::parts(&row.slot).0 == Some(run);
        let tasks: Vec<&TaskRow> = present(&rows).into_values().filter(is_of_run).collect();
        if !tasks.is_empty() && tasks.iter().all(|row| has_ended(row)) {
            tasks.iter().for_each(|row| report(format!("{} {}", row.task, state(row))));
            return Ok(if tasks.iter().any(|row| is_failed(row) || row.state != "exited") {
                Exit::Failed
            } else {
                Exit::Done
            });
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_that_follow_each_other_have_different_names() {
        let runs = [new_run(), new_run()];
        assert_ne!(array::run_name(&runs[0]), array::run_name(&runs[1]));
    }
}
