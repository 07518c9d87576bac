//! `GET /v1/usage`: each namespace's allocation, quota, share and measured use.
//!
//! `meter` measures this machine's tasks and `disk` their data, and `tree` sums the measurements of many machines.
//! `history` reports the samples of the last hour, and `machine` those of one machine. `advice` recommends
//! reservations, and `samples` reports the last day of an app's services.

pub mod advice;
mod disk;
pub mod history;
pub mod machine;
mod meter;
pub mod samples;
mod tree;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{Request, header};
use rialto_node_workers::usage::Selection;
use rialto_protocol::api::{ClusterUsage, Envelope};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};
use crate::http::forward::{CallError, parse, succeeded};
use crate::{Api, Shared};
pub(super) use disk::DiskMeter;
pub(super) use meter::Meter;
use tree::Totals;

/// The time for collecting the measurements of all machines.
const COLLECT_TIMEOUT: Duration = Duration::from_secs(12);
/// The time that a response needs to travel up one level of the tree.
const RETURN_TIME: Duration = Duration::from_secs(1);

pub async fn read(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ClusterUsage>>, Problem> {
    let visible = visible(&api).await?;
    let _slot = api.follower()?;
    let seen = api.answer(move |view| {
        let is_meant = |name: &str| visible.as_ref().is_none_or(|visible| visible.contains(name));
        let (running, storing) = (view.machines_running(is_meant), view.machines_storing(is_meant));
        let union = |one: Vec<PeerId>, other| Vec::from_iter(BTreeSet::from_iter([one, other].concat()));
        let (mut usage, images) = (view.usage(is_meant), view.image_disk_bytes());
        for row in &mut usage.namespaces {
            row.used.0.extend(images.get(&row.namespace).map(|bytes| (DISK_BYTES.to_owned(), *bytes)));
        }
        Ok((usage, (union(running.0, storing.0), union(running.1, storing.1))))
    });
    let (mut usage, (mut up, down)) = seen.await?.0.data;
    up.retain(|peer| *peer != api.me);
    let Totals { mut used, unanswered } = measure_with(&api, &up, COLLECT_TIMEOUT, None).await?;
    for row in &mut usage.namespaces {
        row.used.add(&used.remove(&row.namespace).unwrap_or_default());
    }
    api.answer(move |view| {
        usage.unanswered = names_of(view, &unanswered, down);
        Ok(usage)
    })
    .await
}

/// The sorted names of the machines that did not respond or are down.
fn names_of(view: View<'_>, unanswered: &[String], down: Vec<PeerId>) -> Vec<String> {
    let silent = unanswered.iter().filter_map(|peer| PeerId::from_hex(peer)).chain(down);
    let mut names: Vec<String> = silent.map(|peer| view.name_of(&peer)).collect();
    names.sort();
    names
}

/// The namespaces to report: the one that the request names, or else all of the caller's. `None` means every one.
pub(super) async fn visible(api: &Shared) -> Result<Option<BTreeSet<String>>, Problem> {
    let caller = &api.caller;
    if caller.names_namespace {
        api.validity.require_namespace(&caller.scope.namespace).await?;
        Ok(Some([caller.scope.namespace.clone()].into()))
    } else if caller.is_cluster_admin {
        Ok(None)
    } else {
        Ok(Some(api.validity.namespaces_of(&caller.authority).await?.into_iter().collect()))
    }
}

/// The body of `POST /v1/usage/measure`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct MeasureBody {
    /// The IDs of the other machines to include.
    machines: Vec<String>,
    within_ms: u64,
    /// Requests the last hour instead of the present. The keys of the sum are then minutes since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    history: Option<Selection>,
}

/// `POST /v1/usage/measure`: sums the use of this machine and some others, for the peer that serves a user's request.
pub async fn measure(api: Shared, extract::Json(body): extract::Json<MeasureBody>) -> Result<Json<Totals>, Problem> {
    let machines: Option<Vec<PeerId>> = body.machines.iter().map(|id| PeerId::from_hex(id)).collect();
    let machines = machines.ok_or_else(|| Problem::invalid("expected the IDs of machines").at("machines"))?;
    let within = Duration::from_millis(body.within_ms).min(COLLECT_TIMEOUT);
    measure_with(&api, &machines, within, body.history.as_ref()).await.map(Json)
}

/// Sums the use of this machine and of `others`: now by namespace, or for a `history` by minute.
async fn measure_with(
    api: &Api,
    others: &[PeerId],
    within: Duration,
    history: Option<&Selection>,
) -> Result<Totals, Problem> {
    let leaf_timeout = api.handle.exchange_time(tree::LEAF_TIMEOUT);
    let theirs =
        tree::collect(others, within, leaf_timeout, |peer, rest, within| ask(api, peer, rest, within, history));
    let own = async {
        match history {
            Some(selection) => Ok(api.context.history.used(selection)),
            None => measure_here(api).await,
        }
    };
    let (own, mut totals) = tokio::join!(own, theirs);
    totals.add(Totals { used: own?, unanswered: Vec::new() });
    Ok(totals)
}

/// The present use of this machine, by namespace.
async fn measure_here(api: &Api) -> Result<meter::Used, Problem> {
    let (used, disk) = tokio::join!(api.meter.read(api), api.disk_meter.read(api));
    let mut used = used?;
    disk.into_iter().for_each(|(namespace, bytes)| used.entry(namespace).or_default().set(DISK_BYTES, bytes));
    Ok(used)
}

/// Asks a peer for the sum over itself and `rest`. This peer asks in its own name, and filters the result for the user.
async fn ask(
    api: &Api,
    peer: PeerId,
    rest: &[PeerId],
    within: Duration,
    history: Option<&Selection>,
) -> Result<Totals, CallError> {
    let machines = rest.iter().map(PeerId::hex).collect();
    let within_ms = within.saturating_sub(api.handle.wait_time(RETURN_TIME, 6)).as_millis() as u64;
    let body = MeasureBody { machines, within_ms, history: history.cloned() };
    let body = Body::from(serde_json::to_vec(&body).map_err(io::Error::from)?);
    let request = Request::post("/v1/usage/measure").header(header::CONTENT_TYPE, "application/json").body(body);
    let response = api.peers.call_within(within, peer, request.map_err(io::Error::other)?).await?;
    parse(succeeded(response).await?).await
}
