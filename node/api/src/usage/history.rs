//! `GET /v1/usage/history`: the capacity, allocation and measured use of the last hour.

use axum::Json;
use rialto_node_base::sys::process::wall_ms;
use rialto_node_workers::usage::{MINUTE_MS, Selection};
use rialto_protocol::api::Envelope;
use rialto_protocol::model::Resources;
use schemars::JsonSchema;
use serde::Serialize;

use super::{COLLECT_TIMEOUT, measure_with, names_of, visible};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};

/// A newer sample is not reported, because other machines may not have taken theirs yet.
const SETTLE_MS: u64 = 2_000;

/// The response of `GET /v1/usage/history`.
#[derive(Serialize, JsonSchema)]
pub struct UsageHistory {
    /// One point for each minute of the last hour in which the responding peer ran, oldest first.
    points: Vec<UsagePoint>,
    /// The machines that gave no samples. `used` lacks their tasks.
    unanswered: Vec<String>,
}

/// The CPU and the memory of the cluster at one time.
#[derive(Serialize, JsonSchema)]
struct UsagePoint {
    /// In ms since 1970.
    at: u64,
    capacity: Resources,
    allocated: Resources,
    /// The CPU use is the average of the minute before `at`.
    used: Resources,
}

pub async fn read(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<UsageHistory>>, Problem> {
    let selection = Selection { namespaces: visible(&api).await? };
    let _slot = api.follower()?;
    let (mut up, down) = api.read(|view| view.members_by_state()).await?;
    up.retain(|peer| *peer != api.me);
    let newest = wall_ms().saturating_sub(SETTLE_MS) / MINUTE_MS;
    let mut totals = measure_with(&api, &up, COLLECT_TIMEOUT, Some(&selection)).await?;
    let capacity = api.context.history.capacity();
    let mut allocated = api.context.history.allocated(&selection);
    let points = capacity.into_iter().filter(|(minute, _)| *minute <= newest).map(|(minute, capacity)| UsagePoint {
        at: minute * MINUTE_MS,
        capacity,
        allocated: allocated.remove(&minute).unwrap_or_default(),
        used: totals.used.remove(&minute.to_string()).unwrap_or_default(),
    });
    let points: Vec<UsagePoint> = points.collect();
    api.answer(move |view| Ok(UsageHistory { points, unanswered: names_of(view, &totals.unanswered, down) })).await
}
