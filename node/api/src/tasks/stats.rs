//! `GET /v1/stats`: the resource usage of running tasks, collected from every machine.

use axum::Json;
use rialto_node_executor::Usage;
use rialto_operations::gathered::Gathered;
use rialto_protocol::api::{Envelope, Stats, StatsRow};
use rialto_protocol::base::ids::TaskId;
use rialto_protocol::view::TaskFilter;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::ask_peers::{may_have_tasks, members, read_peers};
use crate::http::error::Problem;
use crate::http::extract::{Options, switch};
use crate::http::forward::encode;
use crate::http::principal::Identity;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReadOptions {
    /// Selects the tasks of one app.
    app: Option<String>,
    /// Selects the tasks of one service.
    service: Option<String>,
    /// Reports only this machine's tasks.
    #[serde(default, deserialize_with = "switch")]
    here: bool,
}

pub async fn read(
    api: Shared,
    identity: Identity,
    Options(options): Options<ReadOptions>,
) -> Result<Json<Envelope<Gathered<Stats>>>, Problem> {
    let ReadOptions { app, service, here } = options;
    if service.is_some() && app.is_none() {
        return Err(Problem::invalid("`service` requires `app`").at("query"));
    }
    let filter = TaskFilter { app, service, slot: None, all: false };
    let mut stats = own(&api, filter.clone()).await?;
    let mut unanswered = Vec::new();
    if !here {
        if let Identity::Peer(_) = identity {
            return Err(Problem::invalid("a peer may only request local statistics; add here=true").at("query"));
        }
        unanswered = add_others(&api, filter, &mut stats).await?;
    }
    stats.stats.sort_by_cached_key(|row| {
        (row.app.clone(), row.service.clone(), row.slot.parse::<u64>().unwrap_or(u64::MAX), row.slot.clone())
    });
    api.answer_with(Gathered::new(stats, unanswered)).await
}

async fn own(api: &Shared, filter: TaskFilter) -> Result<Stats, Problem> {
    let usage = api.containers.usage().await;
    let known = api.read(move |view| {
        let filter = view.expand_filter(&filter);
        let known = usage.into_iter().filter_map(|usage| Some((view.own_task(&usage.claim)?.clone(), usage)));
        let known = known.filter(|(task, _)| task.app.namespace == view.current_namespace());
        known.filter(|(task, _)| filter.takes(&task.app.name, &task.service, &task.slot)).collect::<Vec<_>>()
    });
    let known = known.await?;
    let rows = known.iter().map(|(task, usage)| stats_row(task, usage, &api.machine));
    Ok(Stats { stats: rows.collect(), remarks: Vec::new() })
}

fn stats_row(task: &TaskId, usage: &Usage, machine: &str) -> StatsRow {
    StatsRow {
        task: task.to_string(),
        app: task.app.name.clone(),
        service: task.service.clone(),
        slot: task.slot.clone(),
        machine: machine.into(),
        claim: usage.claim.hex(),
        at: usage.at,
        cpu_us: usage.cpu_us,
        cpu_millis: usage.cpu_us / usage.ran_ms.max(1),
        cpu_limit_millis: usage.cpu_limit_millis,
        memory_bytes: usage.memory_bytes,
        memory_limit_bytes: usage.memory_limit_bytes,
        pids: usage.pids,
        pids_limit: usage.pids_limit,
        read_bytes: usage.read_bytes,
        written_bytes: usage.written_bytes,
        received_bytes: usage.network.map(|(received, _)| received),
        sent_bytes: usage.network.map(|(_, sent)| sent),
    }
}

/// Adds the tasks of the other machines. Returns the names of the missing machines.
async fn add_others(api: &Shared, filter: TaskFilter, stats: &mut Stats) -> Result<Vec<String>, Problem> {
    let others = api.read(|view| members(&view, |row| !row.this && may_have_tasks(&view, row))).await?;
    let mut path = "/v1/stats?here=true".to_string();
    for (key, value) in [("app", &filter.app), ("service", &filter.service)] {
        path += &value.as_ref().map(|value| format!("&{key}={}", encode(value))).unwrap_or_default();
    }
    let asked = read_peers::<Stats>(api, others, &path).await;
    // A remark makes `rialto stats` fail, so a machine that is known to be down gets none.
    for (machine, why) in asked.missing.iter().filter(|(machine, _)| !machine.is_down) {
        stats.remarks.push(format!("cannot get statistics from {}: {why}", machine.name));
    }
    let unanswered = asked.missing_names();
    stats.stats.extend(asked.answers.into_iter().flat_map(|theirs| theirs.stats));
    Ok(unanswered)
}
