//! `rialto wait`, and the helpers that retry requests while a peer restarts.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use rialto_client::{Client, Error, Wait as Until, new_change};
use rialto_protocol::api::{ChangeState, ErrorCode, JobRun, JobState, SLEEPING, TaskRow, has_ended, present};
use rialto_protocol::model::{AppSpec, ServiceSpec};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::change::{ARRIVAL_MAX, Awaited, Before, Subject};
use super::deadline::Deadline;
use super::deploy::progress::is_up;
use super::job_result::{current_runs, report_runs, settled};
use super::ps::state;
use crate::args::{self, Wait};
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::peer;

/// The maximum duration of one long poll. Longer waits repeat the request.
const POLL_MAX: Duration = Duration::from_secs(600);
/// How long to keep retrying while no peer is reachable.
const OUTAGE_MAX: Duration = Duration::from_secs(30);
/// The interval between those retries.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// A request that stayed open this long did reach a peer. Connection and proxy failures are faster.
const REACHED_AFTER: Duration = OUTAGE_MAX;
/// The time after which a wait or an outage is explained to the user, and the interval at which a wait is looked at.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of tasks in one explanation.
const EXPLAINED_MAX: usize = 3;

pub async fn wait(client: &Client, out: Output, wait: Wait, deadline: &Deadline) -> Result<Exit, Failure> {
    peer::skip_removed(client).await;
    if let Some(id) = &wait.change {
        return for_change(client, out, wait.name.as_deref(), id, deadline).await.map(|()| Exit::Done);
    }
    let name = Name::of(wait.name.as_deref().unwrap_or_default());
    let app = client.app(name.app).await?.data;
    name.check(&app)?;
    let mut meant = app.spec.services.iter().filter(|(service, _)| name.means(service));
    let until = match wait.until {
        Some(args::Until::Running) => Until::Running,
        Some(args::Until::Finished) => Until::Finished,
        None if meant.all(|(_, service)| service.may_end()) => Until::Finished,
        None => Until::Running,
    };

    let services = app.spec.services.iter().filter(|(service, _)| name.means(service));
    let services: Vec<&ServiceSpec> = services.map(|(_, service)| service).collect();
    let has_jobs = services.iter().any(|service| service.is_batch());
    let has_only_jobs = has_jobs && services.iter().all(|service| service.is_batch());

    // The peer judges the runs of jobs. The rows of their tasks decide only if it is too old for that.
    let mut runs = if has_jobs { current_runs(client, name.whole, false).await? } else { None };
    let is_judged = runs.is_some();
    if let Some(runs) = runs.take_if(|runs| until == Until::Finished && has_only_jobs && !runs.is_empty()) {
        let runs = settled(client, name.whole, runs, Some(deadline.left())).await?;
        out.data(&rows_of(client, name, &runs).await?, String::new)?;
        return Ok(report_runs(&runs));
    }

    let mut rows = reached(client, name, until, deadline).await?;
    if is_judged && name.slot.is_some() && rows.is_empty() {
        let failure = Failure::new(Exit::NotFound, format!("{} not found, so its result is unknown", name.whole));
        return Err(failure.hint(format!("see `rialto ps {}`", name.app)));
    }
    let unstarted = unstarted_jobs(&app.spec, &rows);
    if name.slot.is_none() && !unstarted.is_empty() {
        explained(client, name.whole, until, until_started(client, name.app, &unstarted, deadline)).await?;
        rows = reached(client, name, until, deadline).await?;
    }
    out.data(&rows, String::new)?;
    let asleep: BTreeSet<&String> = rows.iter().filter(|row| row.state == SLEEPING).map(|row| &row.service).collect();
    asleep.iter().for_each(|service| report(format!("{}.{service} is sleeping", name.app)));
    // Only the latest attempt of each task counts.
    let last = present(&rows).into_values();
    // For a running app or service, the failures of other tasks do not matter.
    let is_job = |row: &TaskRow| {
        app.spec
            .services
            .get(&row.service)
            .is_some_and(|one| one.may_end() && one.schedule.is_none() && one.replicas > 0)
    };
    let counts =
        until == Until::Finished || name.slot.is_some() || rows.iter().all(|row| has_ended(row) && is_job(row));
    let was_cut_short = |row: &TaskRow| {
        !is_judged && row.state == "stopped" && app.spec.services.get(&row.service).is_some_and(ServiceSpec::is_batch)
    };
    let failed: Vec<&TaskRow> = last.filter(|row| counts && (is_failed(row) || was_cut_short(row))).collect();
    failed.iter().for_each(|row| report(format!("{} {}", row.task, state(row))));
    if !failed.is_empty() {
        return Ok(Exit::Failed);
    }

    // A job that was stopped while it was queued has no row. Beside servers that run, it does not matter.
    let are_unscheduled_jobs = has_only_jobs && services.iter().all(|service| service.schedule.is_none());
    if is_judged && (until == Until::Finished || are_unscheduled_jobs) {
        let mut runs = client.runs(name.whole, false).await?.data.runs;
        runs.retain(|run| run.state == JobState::Cancelled);
        return Ok(report_runs(&runs));
    }
    if are_unscheduled_jobs && rows.is_empty() && services.iter().all(|service| service.replicas == 0) {
        return Err(Failure::new(Exit::Failed, format!("{} is stopped, and none of its tasks has run", name.whole)));
    }
    Ok(Exit::Done)
}

/// The rows of the tasks of some runs.
async fn rows_of(client: &Client, name: Name<'_>, runs: &[JobRun]) -> Result<Vec<TaskRow>, Error> {
    let tasks: BTreeSet<&String> = runs.iter().flat_map(|run| &run.tasks).map(|task| &task.task).collect();
    let mut rows = retry(async || client.tasks(Some(name.without_slot().whole), true).await).await?.data.tasks;
    rows.retain(|row| tasks.contains(&row.task));

    // The name of a task means only its latest attempt.
    Ok(if name.slot.is_some() { present(&rows).into_values().cloned().collect() } else { rows })
}

/// Returns the named tasks once they have reached a state.
async fn reached(client: &Client, name: Name<'_>, until: Until, deadline: &Deadline) -> Result<Vec<TaskRow>, Error> {
    let rows = long_poll(deadline.left(), async |at_most| request(client, name, until, at_most).await);
    explained(client, name.whole, until, rows).await
}

/// Waits for a change that any client has made at any peer.
async fn for_change(
    client: &Client,
    out: Output,
    name: Option<&str>,
    id: &str,
    deadline: &Deadline,
) -> Result<(), Failure> {
    if id.is_empty() {
        return Err(Failure::usage("--change needs the ID of a change"));
    }
    let app = name.map(|name| Name::of(name).app);
    let id = match app {
        Some(app) => full_id(client, app, id).await?,
        None => id.to_string(),
    };

    // The first answer names the app. The change may still be on its way to this peer.
    let end = Instant::now() + deadline.left().min(ARRIVAL_MAX);
    let first = loop {
        match retry(async || client.change_result(&id, Duration::ZERO).await).await {
            Ok(answer) => break answer.data,
            Err(error)
                if error.code() == Some(ErrorCode::NotFound) && !error.is_unknown_route() && Instant::now() < end =>
            {
                sleep(RETRY_INTERVAL).await;
            }
            Err(error) => {
                let hint = "use an upgraded peer, or `rialto wait APP`";
                return Err(needing_upgrade(error, "this peer's version has no results of changes", hint));
            }
        }
    };
    if let Some(app) = app.filter(|app| first.app.as_deref() != Some(*app)) {
        return Err(Failure::new(Exit::NotFound, format!("{app} has no change {id}")));
    }

    // What runs now may have nothing to do with a change that has succeeded earlier.
    if first.state == ChangeState::Succeeded {
        first.warnings.iter().for_each(|warning| report(format!("warning: {}", one_line(warning))));
        let object = first.app.as_deref().or(first.machine.as_deref()).unwrap_or_default();
        report(one_line(&format!("the {} of {object} has succeeded", first.kind)));
        return out.data(&first, String::new);
    }

    let names = Vec::from_iter(first.app);
    let before = Before::default();
    let awaited = Awaited { subject: Subject::Change(&first.id), names: &names, before: &before };
    let verdict = awaited.wait(client, deadline).await;
    verdict.end.map_err(|failure| failure.with(json!(verdict.result)))?;
    out.data(&verdict.result, String::new)
}

/// Completes the last digits of a revision, as `rialto history` shows them. An unknown ID stays as it is.
async fn full_id(client: &Client, app: &str, digits: &str) -> Result<String, Failure> {
    let revisions = match retry(async || client.history(app, true).await).await {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Vec::new(),
        answer => answer?.data.revisions,
    };
    let ids = revisions.into_iter().map(|row| row.revision);
    let mut meant: BTreeSet<String> = ids.filter(|id| id.ends_with(digits)).collect();
    if meant.len() > 1 {
        let message = format!("{digits} matches several revisions of {app}");
        return Err(Failure::new(Exit::Refused, message).hint("give more digits"));
    }
    Ok(meant.pop_first().unwrap_or_else(|| digits.into()))
}

/// The jobs whose tasks are all of an earlier revision. What those have done says nothing about the present one.
fn unstarted_jobs(spec: &AppSpec, rows: &[TaskRow]) -> Vec<String> {
    let jobs = spec.services.iter().filter(|(_, one)| one.is_batch() && one.schedule.is_none() && one.replicas > 0);
    let is_unstarted = |name: &&String| {
        let mut own = rows.iter().filter(|row| row.service == **name).peekable();
        own.peek().is_some() && own.all(|row| row.outdated)
    };
    jobs.map(|(name, _)| name).filter(is_unstarted).cloned().collect()
}

/// Waits until the present revision of these jobs has started or failed. An older peer cannot tell.
async fn until_started(client: &Client, app: &str, jobs: &[String], deadline: &Deadline) -> Result<(), Failure> {
    let watch = new_change();
    loop {
        let at_most = deadline.left().min(EXPLAIN_AFTER);
        let result = match retry(async || client.app_result(app, jobs, watch, at_most).await).await {
            Err(error) if error.is_unknown_route() => return Ok(()),
            answer => answer?.data,
        };
        if result.state != ChangeState::Open {
            return Ok(());
        }
        if deadline.left().is_zero() {
            let message = format!("timed out: the present revision of {app} has not started");
            return Err(Failure::new(Exit::TimedOut, message));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Runs a wait for the tasks of `name`. If it takes long, reports the tasks that hold it up whenever they change.
pub async fn explained<T>(client: &Client, name: &str, until: Until, wait: impl Future<Output = T>) -> T {
    tokio::select! {
        biased;
        result = wait => result,
        never = explain(client, name, until) => match never {},
    }
}

async fn explain(client: &Client, name: &str, until: Until) -> Infallible {
    let mut shown = String::new();
    loop {
        sleep(EXPLAIN_AFTER).await;
        let Ok(answer) = client.tasks(Some(name), false).await else { continue };
        let is_awaited = |row: &&TaskRow| !has_ended(row) && !row.lost && (until == Until::Finished || !is_up(row));
        let describe = |row: &TaskRow| match &row.reason {
            Some(reason) => format!("{} is {} ({})", row.task, state(row), one_line(reason)),
            None if row.outdated => format!("{} is {} at an earlier revision", row.task, state(row)),
            None => format!("{} is {}", row.task, state(row)),
        };
        let mut awaited = present(&answer.data.tasks).into_values().filter(is_awaited);
        let mut parts: Vec<String> = awaited.by_ref().take(EXPLAINED_MAX).map(describe).collect();
        if let more @ 1.. = awaited.count() {
            parts.push(format!("and {more} more"));
        }
        let text = parts.join(", ");
        if !text.is_empty() && text != shown {
            report(format!("waiting for {name}: {text}"));
            shown = text;
        }
    }
}

/// Warns if the tasks of an app or a service can never run. A command that does not wait calls it after its change.
pub async fn warn_if_stuck(client: &Client, name: &str) {
    if let Err(error) = client.wait(name, Until::Running, Duration::ZERO).await
        && error.code() == Some(ErrorCode::Unplaceable)
    {
        report(format!("warning: {}", one_line(&Failure::from(error).message)));
    }
}

/// Repeats a long poll until it completes or `timeout` expires.
pub async fn long_poll<T>(timeout: Duration, request: impl AsyncFn(Duration) -> Result<T, Error>) -> Result<T, Error> {
    let end = Instant::now() + timeout;
    let left = || end.saturating_duration_since(Instant::now());
    loop {
        let is_last = left() <= POLL_MAX;
        match retry(async || request(left().min(POLL_MAX)).await).await {
            Err(error) if error.code() == Some(ErrorCode::TimedOut) && !is_last => {}
            answer => return answer,
        }
    }
}

/// Retries a request while the peer is restarting or unreachable, for up to [`OUTAGE_MAX`].
pub async fn retry<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T, Error> {
    let mut outage: Option<Instant> = None;
    let mut is_reported = false;
    loop {
        let sent = Instant::now();
        match request().await {
            Err(error) if matches!(error.code(), None | Some(ErrorCode::Busy)) => {
                let since = outage_start(outage, &error, sent, Instant::now());
                if since.elapsed() >= OUTAGE_MAX {
                    return Err(error);
                }
                if since.elapsed() >= EXPLAIN_AFTER && !std::mem::replace(&mut is_reported, true) {
                    report(format!("retrying for up to {} s: {error}", OUTAGE_MAX.as_secs()));
                }
                outage = Some(since);
                sleep(RETRY_INTERVAL).await;
            }
            answer => return answer,
        }
    }
}

/// Returns the start of the current outage, given a request that was sent at `sent` and failed at `now`.
fn outage_start(before: Option<Instant>, error: &Error, sent: Instant, now: Instant) -> Instant {
    let was_there = matches!(error, Error::BrokeOff { .. } | Error::Refused(_)) && now - sent >= REACHED_AFTER;
    before.filter(|_| !was_there).unwrap_or(now)
}

async fn request(client: &Client, name: Name<'_>, until: Until, at_most: Duration) -> Result<Vec<TaskRow>, Error> {
    if name.slot.is_none() {
        return Ok(client.wait(name.whole, until, at_most).await?.data.tasks);
    }
    match client.task(name.whole, Some((until, at_most))).await {
        Ok(answer) => Ok(vec![answer.data]),
        // A task that was garbage-collected has finished.
        Err(error) if error.code() == Some(ErrorCode::NotFound) && until == Until::Finished => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

pub fn is_failed(row: &TaskRow) -> bool {
    row.state == "failed" || row.exit_code.is_some_and(|code| code != 0)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test]
    async fn a_retry_does_not_extend_the_timeout() {
        let sent = RefCell::new(Vec::new());
        let answer = long_poll(Duration::from_secs(60), async |at_most| {
            sent.borrow_mut().push(at_most);
            if sent.borrow().len() == 1 { Err(Error::NoPeer(Vec::new())) } else { Ok(()) }
        });
        assert_eq!(answer.await, Ok(()));
        let sent = sent.into_inner();
        assert!(sent[1] <= sent[0] - RETRY_INTERVAL, "{sent:?}");
    }

    #[test]
    fn a_long_open_request_resets_the_outage() {
        let broke_off = Error::BrokeOff { peer: "m1".into(), why: "it went down".into() };
        let silent = Error::Silent { peer: "m1".into(), seconds: 30 };
        let before = Instant::now();
        let sent = before + RETRY_INTERVAL;
        for (error, kept, is_new_outage) in [
            (&broke_off, REACHED_AFTER, true),
            (&broke_off, Duration::ZERO, false),
            (&silent, OUTAGE_MAX, false),
            (&Error::NoPeer(Vec::new()), REACHED_AFTER, false),
        ] {
            let since = if is_new_outage { sent + kept } else { before };
            assert_eq!(outage_start(Some(before), error, sent, sent + kept), since, "{error:?}");
        }
    }
}
