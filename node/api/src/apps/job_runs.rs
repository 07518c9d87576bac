//! Reads, awaits and cancels the runs of an app's jobs.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use rialto_protocol::api::{CancelBody, Changed, Envelope, ErrorCode, JobRun, JobRuns, JobState};
use rialto_protocol::event::ServiceAction;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep, sleep_until};

use super::no_such_app;
use super::validate::check_app_name;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options, Segment, change_id, switch};
use crate::tasks::{WAIT_MS, WAIT_MS_MAX};

/// The longest time between two looks at awaited runs. The loss of a machine can end a run without changing its app.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest such time. A large array changes all the time, and a look may judge all its tasks.
const LOOK_PAUSE: Duration = Duration::from_millis(25);

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RunsOptions {
    /// `SERVICE`, `SERVICE.RUN` or `SERVICE.SLOT`. The run of a slot has only that task. The default is every job.
    name: Option<String>,
    /// Lists the earlier runs of each job too.
    #[serde(default, deserialize_with = "switch")]
    all: bool,
    /// Waits this long for each run to end or to be blocked. Default: 0.
    timeout_ms: Option<u64>,
}

/// `GET /v1/apps/{app}/runs`.
pub async fn list(
    api: Shared,
    Segment(app): Segment,
    Options(RunsOptions { name, all, timeout_ms }): Options<RunsOptions>,
) -> Result<Json<Envelope<JobRuns>>, Problem> {
    check_app_name(&app)?;
    let name = full_name(&app, name.as_deref());

    let mut found = JobRuns::default();
    found.runs = match timeout_ms.filter(|ms| *ms > 0) {
        Some(timeout_ms) => await_runs(&api, &name, all, timeout_ms).await?,
        None => api.read(move |view| runs_of(view, &name, all)).await??,
    };
    api.answer_with(found).await
}

/// `POST /v1/apps/{app}/cancel`.
pub async fn cancel(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    extract::Json(body): extract::Json<CancelBody>,
) -> Result<Json<Envelope<Changed>>, Problem> {
    check_app_name(&app)?;
    let change = change_id(&body.change)?;
    let name = full_name(&app, body.name.as_deref());

    let tasks = api.read(move |view| view.tasks_to_cancel(&name).ok_or_else(|| no_such_run(view, &name))).await??;
    api.change_services(change, app, ServiceAction::Cancel { tasks }).await
}

/// Waits until the runs that a name means have succeeded. Any other result is an error.
pub async fn await_success(api: &Shared, name: &str, timeout_ms: Option<u64>) -> Result<(), Problem> {
    let runs = await_runs(api, name, false, timeout_ms.unwrap_or(WAIT_MS)).await?;
    if runs.is_empty() {
        let name = name.to_string();
        return Err(api.read(move |view| no_such_run(view, &name)).await?);
    }

    let mut others = runs.iter().filter(|run| run.state != JobState::Succeeded).peekable();
    if others.peek().is_none() {
        return Ok(());
    }
    let Some(run) = others.find(|run| is_settled(run)) else {
        return Err(Problem::new(ErrorCode::TimedOut, format!("timed out waiting for {name} to succeed")));
    };

    let state = if run.blocked { "blocked" } else { run.state.name() };
    let cause = run.reason.as_deref().map(|reason| format!(": {reason}")).unwrap_or_default();
    Err(Problem::new(ErrorCode::Conflict, format!("the run {} has not succeeded ({state}){cause}", run.name)))
}

/// Returns the runs that a name means now, once they are settled or the time has passed.
async fn await_runs(api: &Shared, name: &str, all: bool, timeout_ms: u64) -> Result<Vec<JobRun>, Problem> {
    // A restore stops the app's jobs only for a while.
    let timeout_ms = crate::restore_holds::until_released(api, app_of(name), Some(timeout_ms)).await?;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.unwrap_or(WAIT_MS).min(WAIT_MS_MAX));

    let _follower = api.follower()?;
    let mut signal = api.signal(app_of(name));
    let whole = name.to_string();
    let mut runs = api.read(move |view| runs_of(view, &whole, all)).await??;

    // The runs that begin later do not count, or the wait for a busy schedule would never end.
    let identify = |run: &JobRun| (run.service.clone(), run.run.clone());
    let awaited: BTreeSet<(String, Option<String>)> = runs.iter().map(identify).collect();
    let mut is_late = Instant::now() >= deadline;
    while !is_late && !runs.iter().all(is_settled) {
        tokio::select! {
            is_open = signal.changed() => if !is_open { return Err(Problem::going_down()) },
            () = sleep_until(deadline.min(Instant::now() + LOOK_INTERVAL)) => {}
            () = api.closing.cancelled() => return Err(Problem::going_down()),
        }
        sleep(LOOK_PAUSE).await;

        // Only the answer needs the present state of every task.
        is_late = Instant::now() >= deadline;
        let whole = name.to_string();
        let look = move |view: View<'_>| {
            let goes_on = !is_late && runs.iter().all(|run| is_settled(run) || view.is_still_open(run));
            if goes_on { Ok(runs) } else { runs_of(view, &whole, true) }
        };
        runs = api.reread(look).await??;
        runs.retain(|run| awaited.contains(&identify(run)));
        if runs.len() < awaited.len() {
            return Err(Problem::new(ErrorCode::Conflict, format!("a run of {name} was removed before its end")));
        }
    }
    Ok(runs)
}

/// Whether a run stays as it is unless a user acts.
fn is_settled(run: &JobRun) -> bool {
    run.state.has_ended() || run.blocked
}

fn runs_of(view: View<'_>, name: &str, all: bool) -> Result<Vec<JobRun>, Problem> {
    if view.app_spec(app_of(name)).is_none() {
        return Err(no_such_app(app_of(name)));
    }
    Ok(if all { view.runs_under(name) } else { view.runs_named(name) })
}

fn no_such_run(view: View<'_>, name: &str) -> Problem {
    let app = app_of(name);
    if view.app_spec(app).is_none() {
        return no_such_app(app);
    }
    let hint = format!("only jobs have runs; `rialto ps {app}` lists their tasks, and `rialto stop` stops a service");
    Problem::not_found(format!("run {name}")).at("name").hint(hint)
}

pub(super) fn full_name(app: &str, rest: Option<&str>) -> String {
    rest.map_or_else(|| app.to_string(), |rest| format!("{app}.{rest}"))
}

fn app_of(name: &str) -> &str {
    name.split_once('.').map_or(name, |(app, _)| app)
}
