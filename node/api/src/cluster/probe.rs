//! `POST /v1/doctor/probe`: tests the task network with a probe on each of some machines.
//!
//! This peer coordinates the run. `rialto_node_network::probe` plans it, performs its steps and judges its results.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::Request;
use futures::future::join_all;
use rialto_node_base::background;
use rialto_node_network::PathHealth;
use rialto_node_network::probe::{self, MACHINES_MAX, Member, Plan, Progress, Run, Step};
use rialto_protocol::api::{Envelope, ErrorCode, ProbeCheck, ProbeReport, listed};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::{Range, Subnet};
use rialto_protocol::view::View;
use rialto_protocol::view::network::MachineNet;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::Shared;
use crate::http::ask_peers::may_have_tasks;
use crate::http::error::Problem;
use crate::http::extract::{self, NoOptions, Options};
use crate::http::forward::{self, CallError};

/// The time that a machine gets for each step, in addition to the slack of the plan. Together they stay below ten seconds.
const START_TIMEOUT: Duration = Duration::from_millis(3_000);
const TEST_TIMEOUT: Duration = Duration::from_millis(4_000);
const FINISH_TIMEOUT: Duration = Duration::from_millis(2_000);
/// How many plans are tried if a machine uses an address or a port of the plan.
const PLANS_MAX: usize = 3;
/// The name of the checks that say which machines took part.
const PROBE: &str = "probe";

/// A body that only peers exchange. The API's description leaves out its fields.
#[derive(Serialize, Deserialize)]
#[serde(transparent)]
pub struct Opaque<T>(T);

impl<T> JsonSchema for Opaque<T> {
    fn schema_name() -> Cow<'static, str> {
        "ProbeStep".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({ "type": "object", "description": "A message between peers. Its fields may change." })
    }
}

/// The object around a [`Progress`].
#[derive(Serialize, Deserialize)]
pub struct Stepped {
    progress: Progress,
}

pub async fn run(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<ProbeReport>>, Problem> {
    let (slot, coordinator) = (api.follower()?, api.clone());
    // The run goes on if the client disconnects, so that it removes its probes.
    let checks = background::spawn(async move {
        let _slot = slot;
        coordinate(&coordinator).await
    });
    let mut report = ProbeReport::default();
    report.checks = checks.await.map_err(|_| Problem::going_down())??;
    api.answer_with(report).await
}

/// `POST /v1/doctor/steps`: performs a step of another peer's run.
pub async fn step(
    api: Shared,
    _: Options<NoOptions>,
    extract::Json(Opaque(step)): extract::Json<Opaque<Step>>,
) -> Result<Json<Opaque<Stepped>>, Problem> {
    let progress = perform(&api, step).await.map_err(|why| Problem::new(ErrorCode::Conflict, why))?;
    Ok(Json(Opaque(Stepped { progress })))
}

async fn perform(api: &Shared, step: Step) -> Result<Progress, String> {
    api.network.as_ref().ok_or("it has no task network")?.probe(step, api.here.listen).await
}

/// Has a machine perform a step. The error says why the machine cannot take part.
async fn ask(api: &Shared, peer: PeerId, step: Step, time: Duration) -> Result<Progress, String> {
    let asked = async {
        if peer == api.me {
            return perform(api, step).await;
        }
        send(api, peer, step, time).await.map_err(|error| match error {
            CallError::Refused(problem) if problem.body().code == ErrorCode::NotFound => {
                "its rialtod is too old; upgrade it".into()
            }
            CallError::Refused(problem) => problem.into_body().message,
            error => format!("{error}; run `rialto doctor` there"),
        })
    };
    timeout(time, asked).await.unwrap_or_else(|_| Err("it did not respond in time; run `rialto doctor` there".into()))
}

async fn send(api: &Shared, peer: PeerId, step: Step, time: Duration) -> Result<Progress, CallError> {
    let body = Body::from(serde_json::to_vec(&step).map_err(io::Error::from)?);
    let request = Request::post("/v1/doctor/steps").body(body).map_err(io::Error::other)?;
    let response = forward::succeeded(api.peers.call_within(time, peer, request).await?).await?;
    Ok(forward::parse::<Stepped>(response).await?.progress)
}

/// The machines that could run a probe, and what a run must know about the others.
struct Candidates {
    machines: Vec<MachineNet>,
    range: Range,
    /// The checks about the other machines that cannot run a probe.
    unfit: Vec<ProbeCheck>,
    is_cut_off: bool,
}

impl Candidates {
    fn of(view: View<'_>) -> Self {
        let (owners, rows) = (view.subnet_owners(), view.machines());
        let own = view.network_machines().own.map(|(range, _)| range);
        let range = own.or(owners.first().map(|(range, _)| *range)).unwrap_or_default();
        let (machines, apart): (Vec<_>, Vec<_>) = owners.into_iter().partition(|(theirs, _)| *theirs == range);
        let others = || rows.iter().filter(|row| !row.this && row.state != "left");
        let idle = others().filter(|row| !may_have_tasks(&view, row));
        let idle = listed(idle.map(|row| format!("{} ({})", row.name, row.reason.as_deref().unwrap_or_default())));
        let apart = listed(apart.into_iter().map(|(_, machine)| machine.name));
        let mut unfit = Vec::new();
        if !idle.is_empty() {
            unfit.push(ProbeCheck::warning(PROBE, format!("skipped on machines that cannot run tasks: {idle}")));
        }
        if !apart.is_empty() {
            let text = format!("another task range is set on {apart}; restart them with --task-range {range}");
            unfit.push(ProbeCheck::failed(PROBE, text));
        }
        let is_cut_off = others().next().is_some() && others().all(|row| row.state == "down");
        Self { machines: machines.into_iter().map(|(_, machine)| machine).collect(), range, unfit, is_cut_off }
    }
}

/// Keeps this machine, then those whose route is in doubt, and then random ones.
fn sample(machines: &mut Vec<MachineNet>, me: PeerId, doubtful: &[String], seed: &[u8; 16]) {
    let rank = |machine: &MachineNet| *blake3::keyed_hash(&machine.peer.0, seed).as_bytes();
    machines.sort_by_cached_key(|machine| (machine.peer != me, !doubtful.contains(&machine.name), rank(machine)));
    machines.truncate(MACHINES_MAX);
    machines.sort_by(|one, other| one.name.cmp(&other.name));
}

async fn coordinate(api: &Shared) -> Result<Vec<ProbeCheck>, Problem> {
    let Candidates { mut machines, range, unfit, is_cut_off } = api.read(Candidates::of).await?;
    if machines.is_empty() {
        let skipped = ProbeCheck::warning(PROBE, "skipped, because no machine has a task network");
        return Ok([skipped].into_iter().chain(unfit).collect());
    }
    let (count, subnets) = (machines.len(), machines.iter().map(|machine| machine.subnet).collect());
    let paths = api.network.iter().flat_map(|network| network.paths());
    let doubtful: Vec<String> =
        paths.filter(|path| path.health == PathHealth::Silent).map(|path| path.machine).collect();
    sample(&mut machines, api.me, &doubtful, uuid::Uuid::now_v7().as_bytes());
    let copies = api.read(|view| view.copy_reports()).await?;
    let (plan, started) = start(api, range, &machines, &subnets).await?;
    let (mut members, mut names, mut skipped) = (Vec::new(), Vec::new(), Vec::new());
    for (machine, started) in machines.iter().zip(started) {
        match started {
            Ok(Progress::Started(host)) => {
                let mut own = copies.iter().filter(|(_, peer, _)| *peer == machine.peer);
                let volume_port = own.find_map(|(.., report)| Some(report.contact?.port));
                let member = Member::new(machine.peer, machine.name.clone(), &machine.addresses, host);
                members.push(member.with_volume_port(volume_port));
                names.push(machine.name.as_str());
            }
            Ok(_) => skipped.push((machine.name.as_str(), "the addresses or ports of its probe are in use".into())),
            Err(why) => skipped.push((machine.name.as_str(), why)),
        }
    }
    let attempts = probe::attempts(&plan, &members);
    let tested = join_all(members.iter().enumerate().map(|(at, member)| {
        let attempts = attempts.iter().filter(|attempt| attempt.is_made_by(at)).cloned().collect();
        ask(api, member.peer(), Step::Test { run: plan.run().into(), attempts }, TEST_TIMEOUT + 2 * plan.slack())
    }));
    let tested = tested.await;
    let finished = finish(api, &plan, members.iter().map(Member::peer).collect()).await;
    let (mut run, mut probed) = (Run::new(&members, &attempts, is_cut_off), Vec::new());
    for (at, results) in tested.into_iter().zip(finished).enumerate() {
        match results {
            (Ok(Progress::Tested(outcomes)), Ok(Progress::Finished(trace))) => {
                run.add(at, outcomes, trace);
                probed.push(names[at]);
            }
            (Err(why), _) | (_, Err(why)) => skipped.push((names[at], why)),
            _ => skipped.push((names[at], "its response is invalid".into())),
        }
    }
    let ran = format!("ran on {} of {count} machines with a task network: {}", probed.len(), probed.join(", "));
    let mut checks = Vec::from_iter((!probed.is_empty()).then(|| ProbeCheck::ok(PROBE, ran)));
    checks.extend(skipped.iter().map(|(name, why)| ProbeCheck::warning(PROBE, format!("skipped on {name}: {why}"))));
    checks.extend(unfit.into_iter().chain(probe::diagnose(&run)));
    Ok(checks)
}

/// Starts the probes. Returns the plan and each machine's response.
async fn start(
    api: &Shared,
    range: Range,
    machines: &[MachineNet],
    subnets: &BTreeSet<Subnet>,
) -> Result<(Plan, Vec<Result<Progress, String>>), Problem> {
    let mut plans = 0;
    loop {
        let chosen: Vec<(PeerId, Subnet)> = machines.iter().map(|machine| (machine.peer, machine.subnet)).collect();
        let (apps, round_trip_ms) = api.read(|view| (view.network_apps(None), view.slowest_round_trip_ms())).await?;
        let plan = Plan::new(*uuid::Uuid::now_v7().as_bytes(), range, &chosen, subnets, &apps)
            .with_round_trip_ms(round_trip_ms);
        let starts = machines
            .iter()
            .map(|machine| ask(api, machine.peer, Step::Start(plan.clone()), START_TIMEOUT + plan.slack()));
        let started = join_all(starts).await;
        plans += 1;
        if plans == PLANS_MAX || !started.iter().any(|started| matches!(started, Ok(Progress::Conflict))) {
            return Ok((plan, started));
        }
        let running = machines.iter().zip(&started).filter(|(_, started)| matches!(started, Ok(Progress::Started(_))));
        let running = running.map(|(machine, _)| machine.peer).collect();
        finish(api, &plan, running).await;
    }
}

async fn finish(api: &Shared, plan: &Plan, peers: Vec<PeerId>) -> Vec<Result<Progress, String>> {
    join_all(
        peers
            .into_iter()
            .map(|peer| ask(api, peer, Step::Finish { run: plan.run().into() }, FINISH_TIMEOUT + plan.slack())),
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_has_this_machine_and_those_in_doubt_and_varies_otherwise() {
        let machine = |at: u8| MachineNet {
            peer: PeerId([at; 32]),
            name: format!("m{at}"),
            subnet: Range::DEFAULT.subnet(at.into()),
            addresses: Vec::new(),
        };
        let mut seen = BTreeSet::new();
        for seed in 0..50 {
            let mut machines = (0..20).map(machine).collect();
            sample(&mut machines, PeerId([11; 32]), &["m17".into()], &[seed; 16]);
            assert!(machines.len() == MACHINES_MAX && [11, 17].iter().all(|at| machines.contains(&machine(*at))));
            seen.extend(machines.into_iter().map(|machine| machine.name));
        }
        assert_eq!(seen.len(), 20);
    }
}
