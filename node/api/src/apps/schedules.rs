//! Lists scheduled services: those of the namespace, and the next runs of one app.

use std::collections::BTreeMap;

use axum::Json;
use rialto_protocol::api::{Envelope, FailedRun, ScheduleList};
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
    /// The active schedules whose latest run has failed.
    failed_runs: Vec<FailedRun>,
}

/// `GET /v1/schedules`.
pub async fn all(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ScheduleList>>, Problem> {
    api.answer(|view| Ok(view.schedules())).await
}

/// `GET /v1/apps/{app}/schedules`.
pub async fn list(api: Shared, app: Segment, _: Options<NoOptions>) -> Result<Json<Envelope<Schedules>>, Problem> {
    let Json(Envelope { as_of, members_seen, data }) = super::one(api.clone(), app).await?;
    let name = data.app.clone();
    let failed_runs = api.read(move |view| view.failed_runs(Some(&name))).await?;
    let mut next = BTreeMap::new();
    for (name, service) in &data.spec.services {
        if let Some(schedule) = service.schedule.as_ref().and_then(|schedule| schedule.instants()) {
            let times = std::iter::successors(schedule.after(as_of), |time| schedule.after(*time));
            next.insert(name.clone(), times.take(RUNS_MAX).collect());
        }
    }
    Ok(Json(Envelope { as_of, members_seen, data: Schedules { next, failed_runs } }))
}
