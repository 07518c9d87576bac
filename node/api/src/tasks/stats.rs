//! `GET /v1/stats`: the resource usage of running tasks, collected from every machine.

use axum::Json;
use futures::stream::{self, StreamExt};
use rialto_node_executor::Usage;
use rialto_protocol::api::{Envelope, Stats, StatsRow};
use rialto_protocol::base::ids::{PeerId, TaskId};
use rialto_protocol::view::TaskFilter;
use schemars::JsonSchema;
use serde::Deserialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, switch};
use crate::http::forward::{encode, read as read_of};
use crate::http::principal::Identity;

/// Maximum number of machines queried concurrently.
const CONCURRENT_QUERIES_MAX: usize = 32;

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
) -> Result<Json<Envelope<Stats>>, Problem> {
    let ReadOptions { app, service, here } = options;
    if service.is_some() && app.is_none() {
        return Err(Problem::invalid("`service` requires `app`").at("query"));
    }
    let filter = TaskFilter { app, service, slot: None, all: false };
    let mut stats = own(&api, filter.clone()).await?;
    if !here {
        if let Identity::Peer(_) = identity {
            return Err(Problem::invalid("a peer may only request local statistics; add here=true").at("query"));
        }
        others(&api, filter, &mut stats).await?;
    }
    stats.stats.sort_by_cached_key(|row| {
        (row.app.clone(), row.service.clone(), row.slot.parse::<u64>().unwrap_or(u64::MAX), row.slot.clone())
    });
    api.answer_with(stats).await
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

async fn others(api: &Shared, filter: TaskFilter, stats: &mut Stats) -> Result<(), Problem> {
    let me = api.me.hex();
    let machines = api.read(move |view| {
        let alive = view.machines().into_iter().filter(|row| !["down", "left", "no-executor"].contains(&&*row.state));
        let others = alive.filter(|row| row.id != me);
        others.filter_map(|row| Some((PeerId::from_hex(&row.id)?, row.name))).collect::<Vec<_>>()
    });
    let machines = machines.await?;
    let mut path = "/v1/stats?here=true".to_string();
    for (key, value) in [("app", &filter.app), ("service", &filter.service)] {
        path += &value.as_ref().map(|value| format!("&{key}={}", encode(value))).unwrap_or_default();
    }
    let asked = machines.into_iter().map(|(peer, name)| {
        let path = path.clone();
        async move {
            let answer = read_of::<Envelope<Stats>>(&*api.peers, peer, path).await;
            answer.map(|answer| answer.data).map_err(|why| format!("cannot get statistics from {name}: {why}"))
        }
    });
    let mut answers = stream::iter(asked).buffer_unordered(CONCURRENT_QUERIES_MAX);
    while let Some(answer) = answers.next().await {
        match answer {
            Ok(theirs) => stats.stats.extend(theirs.stats),
            Err(remark) => stats.remarks.push(remark),
        }
    }
    stats.remarks.sort();
    Ok(())
}
