//! `GET /v1/apps/{app}/schedules`: the next runs of an app's scheduled services.

use std::collections::BTreeMap;

use axum::Json;
use rialto_protocol::api::Envelope;
use schemars::JsonSchema;
use serde::Serialize;

use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options, Segment};

/// The number of runs that are listed for each service.
const RUNS_MAX: usize = 3;

/// The response of `GET /v1/apps/{app}/schedules`.
#[derive(Serialize, JsonSchema)]
pub struct Schedules {
    /// The next three scheduled times of each service that has a schedule, in ms since the Unix epoch.
    next: BTreeMap<String, Vec<u64>>,
}

pub async fn list(api: Shared, app: Segment, _: Options<NoOptions>) -> Result<Json<Envelope<Schedules>>, Problem> {
    let Json(Envelope { as_of, members_seen, data }) = super::one(api, app).await?;
    let mut next = BTreeMap::new();
    for (name, service) in &data.spec.services {
        if let Some(schedule) = service.schedule.as_ref().and_then(|schedule| schedule.instants()) {
            let times = std::iter::successors(schedule.after(as_of), |time| schedule.after(*time));
            next.insert(name.clone(), times.take(RUNS_MAX).collect());
        }
    }
    Ok(Json(Envelope { as_of, members_seen, data: Schedules { next } }))
}
