//! `GET /v1/apps/{app}/samples`: the last day of an app's services, merged from the machines' own samples.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Mutex, PoisonError};

use axum::Json;
use axum::http::StatusCode;
use rialto_node_base::background::spawn_blocking;
use rialto_node_samples::{Found, Kill, MINUTE_MS, MINUTES_MAX, Point, Query};
use rialto_protocol::api::{Envelope, ErrorCode, RevisionRow};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Shared;
use crate::http::ask_peers::{LISTING_TIMEOUT, Machine, ask_peers, members};
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::http::forward::{self, CallError, encode};

/// The number of services in a response. A day of each keeps it below the size that a peer accepts.
const SERVICES_MAX: usize = 16;
/// The number of other machines that one request asks.
const MACHINES_MAX: usize = 128;
const RELEASES_MAX: usize = 200;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "SamplesOptions")]
pub struct ReadOptions {
    /// Selects one service. The default is the first 16 by name.
    service: Option<String>,
    /// Selects one task of that service, with all its attempts.
    slot: Option<String>,
    /// The length of the period, which ends now. The default and the maximum is 1,440.
    minutes: Option<u64>,
    /// Reports only this machine's samples, and fails unless the app has this generation.
    here: Option<u32>,
}

/// The response of `GET /v1/apps/{app}/samples`.
#[derive(Default, Serialize, Deserialize, JsonSchema)]
pub struct AppSamples {
    /// The start of the period, in ms since the Unix epoch.
    since: u64,
    /// It is empty for a single run, which has no samples.
    services: Vec<ServiceSamples>,
    /// The names of all services of the app.
    service_names: Vec<String>,
    /// The latest 200 deploys and rollbacks of the period, oldest first.
    releases: Vec<RevisionRow>,
    /// The machines whose samples are missing, in whole or in part.
    gaps: Vec<SampleGap>,
    /// The number of machines that were not asked. A request asks 128, and prefers those with the selected tasks.
    unasked: usize,
}

/// The samples of one service, or of one of its tasks.
#[derive(Serialize, Deserialize, JsonSchema)]
struct ServiceSamples {
    service: String,
    /// Whether a route leads to the service. Only the requests of routes are counted.
    routed: bool,
    /// One point for each minute with a measurement or a request, oldest first. The last minute may not have ended.
    points: Vec<Point>,
    /// The latest 200 kills, oldest first.
    kills: Vec<Kill>,
}

/// A machine whose samples are missing.
#[derive(Serialize, Deserialize, JsonSchema)]
struct SampleGap {
    machine: String,
    reason: String,
}

/// What this peer's ledger says about the selected app.
struct Subject {
    generation: u32,
    /// The selected services, and whether a route leads to each.
    services: BTreeMap<String, bool>,
    service_names: Vec<String>,
}

pub async fn read(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<ReadOptions>,
) -> Result<Json<Envelope<AppSamples>>, Problem> {
    let ReadOptions { service, slot, minutes, here } = options;
    let minutes = minutes.unwrap_or(MINUTES_MAX);
    if !(1..=MINUTES_MAX).contains(&minutes) {
        return Err(Problem::invalid(format!("the period must be between 1 and {MINUTES_MAX} minutes")).at("minutes"));
    }
    if slot.is_some() && service.is_none() {
        return Err(Problem::invalid("`slot` requires `service`").at("query"));
    }
    if api.is_for_peer && here.is_none() {
        return Err(Problem::invalid("a peer may only request local samples; add `here`").at("query"));
    }
    let _slot = api.follower()?;

    let (name, selected) = (app.clone(), service.clone());
    let answer = api.answer(move |view| find_subject(view, &name, selected.as_deref(), here)).await?;
    let Envelope { as_of: now, data: subject, .. } = answer.0;
    let query = Query {
        namespace: api.namespace().into(),
        app,
        generation: subject.generation,
        services: subject.services.keys().cloned().collect(),
        slot,
        since: now.saturating_sub(minutes * MINUTE_MS),
        until: now,
    };

    let mut samples = AppSamples { since: query.since, service_names: subject.service_names, ..AppSamples::default() };
    if subject.services.is_empty() {
        return api.answer_with(samples).await;
    }

    let mut found = read_here(&api, &query, &mut samples.gaps).await?;
    if here.is_none() {
        add_others(&api, &query, service.as_deref(), &mut found, &mut samples).await?;
        let (name, since) = (query.app.clone(), query.since);
        samples.releases = api.read(move |view| releases(view, &name, since)).await?;
    }

    for (service, routed) in subject.services {
        let series = found.services.remove(&service).unwrap_or_default();
        let points = series.points.into_values().collect();
        samples.services.push(ServiceSamples { service, routed, points, kills: Vec::from_iter(series.kills) });
    }
    api.answer_with(samples).await
}

fn find_subject(view: View<'_>, name: &str, service: Option<&str>, here: Option<u32>) -> Result<Subject, Problem> {
    let app = view.app(name);

    // The status 404 is left to the peers that do not have this route.
    if here.is_some() && here != app.as_ref().map(|app| app.generation) {
        return Err(Problem::new(ErrorCode::Conflict, format!("this machine does not know that generation of {name}")));
    }
    let app = app.ok_or_else(|| Problem::not_found(format!("app {name}")).at("app"))?;
    if let Some(service) = service
        && here.is_none()
        && !app.spec.services.contains_key(service)
    {
        return Err(Problem::not_found(format!("service {name}.{service}")).at("service"));
    }

    let mut services = BTreeMap::new();
    if !app.spec.single_run {
        let selected = app.spec.services.iter().filter(|(name, _)| service.is_none_or(|service| service == *name));
        services.extend(selected.take(SERVICES_MAX).map(|(name, spec)| (name.clone(), spec.gets_requests())));
    }
    Ok(Subject { generation: app.generation, services, service_names: app.spec.services.keys().cloned().collect() })
}

fn releases(view: View<'_>, app: &str, since: u64) -> Vec<RevisionRow> {
    // These times have a fixed width, so they compare as text.
    let since = rfc3339(since);
    let revisions = view.typed_history(app, false).map(|history| history.revisions).unwrap_or_default();
    let is_release = |kind| matches!(kind, ChangeKind::Deploy | ChangeKind::Rollback | ChangeKind::ServiceRollback);

    let recent = revisions.into_iter().filter(|revision| is_release(revision.kind) && revision.row.at >= since);
    let mut rows: Vec<RevisionRow> = recent.map(|revision| revision.row).collect();
    rows.split_off(rows.len().saturating_sub(RELEASES_MAX))
}

/// Reads this machine's samples. What it lacks goes to `gaps`, so that a bad disk hides no other machine's samples.
async fn read_here(api: &Shared, query: &Query, gaps: &mut Vec<SampleGap>) -> Result<Found, Problem> {
    let recorder = &api.context.samples;
    let permit = api.pools.samples.take(api.namespace()).await;

    // A user who looks right after a crash must not wait for the end of the minute.
    recorder.record_kills(&api.handle).await.ok_or_else(Problem::going_down)?;

    let (store, query) = (recorder.store.clone(), query.clone());
    let read = spawn_blocking(move || {
        let _permit = permit;
        store.read(&query)
    });
    let mut note = |reason| gaps.push(SampleGap { machine: api.machine.clone(), reason });
    match read.await.map_err(|_| Problem::going_down())? {
        Ok(found) => {
            if found.has_dropped {
                note("it ran more tasks of this namespace than it keeps samples of".into());
            }
            Ok(found)
        }
        Err(error) => {
            note(format!("it cannot read its samples: {error}"));
            Ok(Found::default())
        }
    }
}

/// Adds the samples of the other machines to `found`, and notes in `samples` which are missing.
async fn add_others(
    api: &Shared,
    query: &Query,
    service: Option<&str>,
    found: &mut Found,
    samples: &mut AppSamples,
) -> Result<(), Problem> {
    let parts = [Some(query.app.as_str()), service, query.slot.as_deref()];
    let tasks = parts.into_iter().flatten().collect::<Vec<_>>().join(".");
    let (machines, unasked) = api
        .read(move |view| {
            let holders = view.claims(&tasks).into_iter().map(|claim| claim.owner).collect();
            choose_machines(members(&view, |row| !row.this), &holders)
        })
        .await?;
    samples.unasked = unasked;

    let minutes = (query.until - query.since).div_ceil(MINUTE_MS);
    let mut path = format!("/v1/apps/{}/samples?here={}&minutes={minutes}", encode(&query.app), query.generation);
    for (key, value) in [("service", service), ("slot", query.slot.as_deref())] {
        path += &value.map(|value| format!("&{key}={}", encode(value))).unwrap_or_default();
    }

    // An answer can be large, so it is merged on arrival.
    let found = &Mutex::new(found);
    let path = &path;
    let ask = move |peer: PeerId| async move {
        let theirs: AppSamples = forward::read(&*api.peers, peer, path.clone()).await.map_err(describe)?;
        let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
        for ServiceSamples { service, points, kills, .. } in theirs.services {
            if query.services.contains(&service) {
                found.services.entry(service).or_default().add_machine(query, points, kills);
            }
        }
        Ok::<_, String>(theirs.gaps)
    };
    let asked = ask_peers(machines, api.handle.exchange_time(LISTING_TIMEOUT), ask).await;

    samples.gaps.extend(asked.answers.into_iter().flatten());
    samples.gaps.extend(asked.missing.into_iter().map(|(machine, reason)| SampleGap { machine: machine.name, reason }));
    Ok(())
}

/// Returns the machines to ask, and the number of the others.
///
/// Any machine may have run a task earlier in the day or have served a route, but `holders` are known to have samples.
fn choose_machines(mut machines: Vec<Machine>, holders: &BTreeSet<PeerId>) -> (Vec<Machine>, usize) {
    machines.sort_by_key(|machine| (!holders.contains(&machine.peer), machine.is_down));
    let unasked = machines.len().saturating_sub(MACHINES_MAX);
    machines.truncate(MACHINES_MAX);
    (machines, unasked)
}

fn describe(error: CallError) -> String {
    match error {
        CallError::Refused(problem) if problem.status() == StatusCode::NOT_FOUND => {
            "it runs an older version, which keeps no samples".into()
        }
        error => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_cluster_is_asked_in_part_and_the_machines_with_tasks_first() {
        let machine = |number: u16| {
            let mut peer = PeerId([0; 32]);
            peer.0[..2].copy_from_slice(&number.to_be_bytes());
            Machine { peer, name: format!("m{number}"), is_down: false }
        };
        let (chosen, unasked) = choose_machines((0..5_000).map(machine).collect(), &[machine(4_321).peer].into());
        assert_eq!((chosen.len(), unasked), (MACHINES_MAX, 5_000 - MACHINES_MAX));
        assert_eq!(chosen[0].name, "m4321");
    }
}
