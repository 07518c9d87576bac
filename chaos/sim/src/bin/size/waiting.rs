//! Measures the traffic of a full cluster in which many jobs wait, and compares it with that of the idle cluster.
//!
//! The namespaces fill the machines in equal parts, so none may preempt another. Each job is an app with one task.
//!
//! A deploy whose job has not started ends at its progress deadline, with one record for its result. That period is
//! measured separately, and the limit applies to the wait after it.

use std::process::ExitCode;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::namespace::Namespace;
use rialto_protocol::model::policy::Policy;
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::rollout::PROGRESS_MS;
use rialto_protocol::model::{AppSpec, Resources, Restart, ServiceSpec};
use rialto_sim::SimRng;
use rialto_sim::size::LargeCluster;
use rialto_sim::size::initial_state::description;

use crate::{Args, phase};

const NAMESPACES: usize = 20;
const TASKS_PER_MACHINE: usize = 4;
/// The jobs that arrive in each tenth of a second.
const JOBS_PER_STEP: usize = 10;
/// The greatest acceptable ratio of the traffic with waiting jobs to the idle traffic.
const RATIO_MAX: f64 = 1.5;

/// Fails if the jobs do not all wait, or if they cause too much traffic.
pub fn run(cluster: &mut LargeCluster, args: &Args, jobs: usize) -> ExitCode {
    let mut rng = SimRng::new(args.seed, "waiting");
    phase(cluster, args, "settling", args.settle, |_, _| {});
    let idle_bytes = phase(cluster, args, "idle", args.idle, |_, _| {});

    fill(cluster, &mut rng);
    let mut numbers = 0..jobs;
    phase(cluster, args, "arrival", jobs.div_ceil(10 * JOBS_PER_STEP) as u64, |cluster, _| {
        for number in numbers.by_ref().take(JOBS_PER_STEP) {
            let job = ServiceSpec { restart: Restart::No, ..tasks(1) };
            deploy(cluster, &mut rng, number % NAMESPACES, format!("job{number}"), job);
        }
    });
    phase(cluster, args, "settling", args.settle, |_, _| {});
    let deadline_bytes = phase(cluster, args, "deadlines", PROGRESS_MS / 1_000, |_, _| {});
    let waiting_bytes = phase(cluster, args, "waiting", args.wait, |_, _| {});

    let pending = cluster.brain(0).view(cluster.now()).status().tasks_pending as usize;
    let over_idle = |bytes: u64, seconds: u64| (bytes as f64 / seconds as f64) / (idle_bytes as f64 / args.idle as f64);
    let ratio = over_idle(waiting_bytes, args.wait);
    println!(
        "until the deploys have ended: {:.2} times the idle traffic",
        over_idle(deadline_bytes, PROGRESS_MS / 1_000)
    );
    println!("{pending} of {jobs} jobs wait, with {ratio:.2} times the idle traffic (at most {RATIO_MAX})");
    if pending == jobs && ratio <= RATIO_MAX { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Creates the namespaces, and has their services take all CPU.
fn fill(cluster: &mut LargeCluster, rng: &mut SimRng) {
    for number in 0..NAMESPACES {
        let mut namespace = Namespace::new(namespace_name(number));
        namespace.policy = Policy::unrestricted();
        cluster.ask(0, Request::SetNamespace(namespace));
    }
    cluster.run_for(5_000);

    let room = cluster.len() * TASKS_PER_MACHINE;
    for number in 0..NAMESPACES {
        let replicas = (room + number) / NAMESPACES;
        deploy(cluster, rng, number, "filler".into(), tasks(replicas as u32));
    }
    cluster.run_for(20_000);
}

fn namespace_name(number: usize) -> String {
    format!("team{number}")
}

/// A service whose tasks each take an equal part of a machine's CPU.
fn tasks(replicas: u32) -> ServiceSpec {
    let cpu_millis = description(0).capacity.get(CPU_MILLIS) / TASKS_PER_MACHINE as u64;
    ServiceSpec {
        image: "host".into(),
        command: vec!["work".into()],
        replicas,
        reservations: Resources::of(cpu_millis, 1 << 30),
        ..ServiceSpec::default()
    }
}

/// Deploys an app of one service through a random peer.
fn deploy(cluster: &mut LargeCluster, rng: &mut SimRng, namespace: usize, app: String, service: ServiceSpec) {
    let spec = AppSpec { services: [("work".to_string(), service)].into(), single_run: false };
    let request = Request::Deploy { change: ChangeId(rng.bytes()), author: "ops".into(), app, spec };
    let scope = Scope::new(namespace_name(namespace), "ops", Role::Admin);

    let peer = rng.below(cluster.len() as u64) as usize;
    cluster.ask(peer, Request::Scoped { scope, request: Box::new(request) });
}
