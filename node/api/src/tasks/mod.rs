//! Task endpoints: list tasks and wait for a task's state.
//!
//! - `logs` reads and follows output, `sessions` serves exec, copy and attach, and `stats` reports resource usage.
//! - `session_relay` carries a session's bytes.
//! - `command` runs a command without an upgraded connection, through `session_client`.
//! - `terminal` does the same with a terminal and input.
//! - `port_forward` carries a TCP connection to a task in a session.
//! - `restart` restarts one task, and `setup` describes what it runs.
//! - `watch` shares app snapshots among waiting requests, and `progress` evaluates their conditions.
//! - `blocked` finds the waits that a failed job makes pointless.

pub mod blocked;
pub mod command;
pub mod logs;
pub mod port_forward;
pub mod progress;
pub mod restart;
mod session_relay;
pub mod sessions;
pub mod setup;
pub mod stats;
pub mod terminal;
pub mod watch;

use std::time::Duration;

use axum::Json;
pub use rialto_node_workers::session_client;
use rialto_protocol::api::{CountedTasks, Envelope, ErrorCode, TaskRow, Tasks};
use rialto_protocol::view::TaskFilter;
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment, switch};
use progress::{Target, is_final, is_up, present};
use watch::AppSnapshot;

/// Default timeout of a wait.
pub const WAIT_MS: u64 = 60_000;
/// Maximum timeout of a wait.
pub const WAIT_MS_MAX: u64 = 600_000;

/// The condition that a request waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Until {
    Running,
    Finished,
    Succeeded,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ListOptions {
    /// Selects the tasks of one app.
    app: Option<String>,
    /// Selects the tasks of one service.
    service: Option<String>,
    /// Selects the attempts of one slot.
    slot: Option<String>,
    /// Lists all retained tasks.
    #[serde(default, deserialize_with = "switch")]
    all: bool,
    /// Asks no other machine for its confined runs. Use it for polling.
    #[serde(default, deserialize_with = "switch", rename = "cached")]
    _cached: bool,
}

pub async fn list(
    api: Shared,
    Options(options): Options<ListOptions>,
) -> Result<Json<Envelope<CountedTasks>>, Problem> {
    let ListOptions { app, service, slot, all, .. } = options;
    if service.is_some() && app.is_none() || slot.is_some() && service.is_none() {
        return Err(Problem::invalid("`service` requires `app`, and `slot` requires `service`").at("query"));
    }
    api.answer(move |view| {
        let mut remarks = app.as_ref().map_or_else(|| view.remarks(), |app| view.remarks_for(app));
        remarks.extend(view.conflicts(app.as_deref()));
        remarks.extend(view.missing_dependencies(app.as_deref()));
        let filter = TaskFilter { app, service, slot, all };
        let mut counted = CountedTasks::new(Tasks { tasks: view.tasks(&filter), remarks }, view.restarts(&filter));
        counted.spare = view.spare_tasks(filter.app.as_deref(), &counted.list.tasks);
        counted.system = view.system_tasks(filter.app.as_deref(), &counted.list.tasks);
        Ok(counted)
    })
    .await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WaitOptions {
    /// The condition to wait for.
    wait: Option<Until>,
    /// The maximum wait. Default: 60 s.
    timeout_ms: Option<u64>,
}

pub async fn one(
    api: Shared,
    Segment(name): Segment,
    Options(options): Options<WaitOptions>,
) -> Result<Json<Envelope<TaskRow>>, Problem> {
    let (name, scope) = api.read(move |view| (view.full_task_name(&name), watch::scope_of(view, &name))).await?;
    let target = Target::of(&name);
    let Target::Tasks { slot: Some(_), .. } = target else {
        return Err(Problem::invalid(format!("`{name}` is not a task name"))
            .at("task")
            .hint("name a task as APP.SERVICE.SLOT"));
    };
    if options.wait == Some(Until::Succeeded) {
        crate::apps::job_runs::await_success(&api, &name, options.timeout_ms).await?;
    }
    let row_of =
        |seen: &AppSnapshot| present(seen.rows.iter().filter(|row| target.means(row))).into_values().next().cloned();
    let row = match options.wait {
        None | Some(Until::Succeeded) => row_of(&api.watch(&scope).await?.seen),
        Some(until) => {
            wait(&api, &scope, options.timeout_ms, |seen| match row_of(seen) {
                None => Some(None),
                Some(row) => {
                    let done = is_final(&row, seen.app.as_deref()) || until == Until::Running && is_up(&row);
                    done.then_some(Some(row))
                }
            })
            .await?
        }
    };
    let row = row.ok_or_else(|| Problem::not_found(format!("task {name}")).at("task"))?;
    api.answer_with(row).await
}

/// Calls `check` on each new snapshot of an app until it returns a value or the wait times out.
pub async fn wait<T>(
    api: &Shared,
    app: &str,
    timeout_ms: Option<u64>,
    mut check: impl FnMut(&AppSnapshot) -> Option<T>,
) -> Result<T, Problem> {
    let _follower = api.follower()?;
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.unwrap_or(WAIT_MS).min(WAIT_MS_MAX));
    let mut watcher = api.watch(app).await?;
    loop {
        if let Some(found) = check(&watcher.seen) {
            return Ok(found);
        }
        tokio::select! {
            changed = timeout_at(deadline, watcher.changed()) => match changed {
                Ok(true) => {}
                Ok(false) => return Err(Problem::going_down()),
                Err(_) => return Err(timed_out(api).await.at(app)),
            },
            () = api.closing.cancelled() => return Err(Problem::going_down()),
        }
    }
}

/// The error of a wait that timed out. It names machines with a full disk, which cannot record their tasks' progress.
async fn timed_out(api: &Shared) -> Problem {
    let problem = Problem::new(ErrorCode::TimedOut, "timed out waiting for the requested state");
    match api.read(|view| view.full_disks()).await.ok().flatten() {
        Some(warning) => problem.hint(warning),
        None => problem,
    }
}
