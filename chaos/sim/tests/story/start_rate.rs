//! Tests that task starts follow the bytes that a machine writes, and never exceed its write budget.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::{ChangeId, PeerId};
use rialto_protocol::brain::{Config, FORGET_AFTER_MS};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{Request, TaskReport};
use rialto_protocol::ledger::budget::BURST_BYTES;
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::{AppSpec, OnLost, Resources, Restart, ServiceSpec};
use rialto_protocol::{Brain, Effect, Event, Input, Now, Output};
use rialto_sim::World;
use rialto_sim::size::initial_state::{InitialState, description};
use rialto_sim::test_cluster::{TestCluster, service};

const WALL_MS: u64 = 1_750_000_000_000;

fn job(replicas: u32) -> ServiceSpec {
    ServiceSpec { command: vec!["true".into()], restart: Restart::No, ..service(replicas, 10) }
}

#[test]
fn a_machine_that_has_used_its_burst_starts_tasks_as_fast_as_its_budget_refills() {
    const TASKS: u32 = 2_000;
    const IMAGE_BYTES: u64 = 128 << 10;
    let mut world = World::new(1, 2);
    // The second machine only enforces the budget.
    world.machines[1].capacity = Resources::of(1, 1);
    world.gather();
    let mut cluster = TestCluster::of(world);
    for number in 0..(BURST_BYTES - (2 << 20)) / IMAGE_BYTES {
        let (name, digest) = (format!("large{number}"), "0".repeat(IMAGE_BYTES as usize));
        cluster.ask(Request::Image { name, digest, bytes: 1, layers: Vec::new(), present: true, brought: true });
    }
    cluster.run(100);
    let scope = Scope::new("default", "ada", Role::Deployer);
    let request = Box::new(Request::VolumeMake { name: "data".into() });
    assert_eq!(cluster.world.call(0, Request::Scoped { scope, request }), Some(Err(RequestError::Busy)));

    cluster.at = 1;
    cluster.deploy("job", vec![("work", job(TASKS))]);
    let started = |cluster: &TestCluster| cluster.world.counts.containers;
    let waited_ms = cluster.wait("the first start", 20_000, |cluster| started(cluster) > 0);
    assert!(waited_ms > 5_000, "the first task started after {waited_ms} ms");
    cluster.wait("a quarter has started", 10_000, |cluster| started(cluster) >= u64::from(TASKS / 4));
    let took_ms = cluster.wait("all have started", 20_000, |cluster| started(cluster) == u64::from(TASKS));
    let per_second = u64::from(TASKS / 4 * 3) * 1_000 / took_ms;
    assert!(per_second > 350, "{per_second} starts per second");
    assert_eq!(cluster.world.counts.refused.get("over_budget"), None);
}

/// Peers with the null executor and without disks. A message and a commit each take 1 ms. A run costs much less here
/// than in a [`TestCluster`].
struct NullCluster {
    ms: u64,
    peers: Vec<(PeerId, Brain)>,
    next: Vec<(usize, Input)>,
    started: usize,
    /// The bytes that all peers have written, without the overhead that the budget adds, and the number of records.
    written: (usize, usize),
}

impl NullCluster {
    fn new(peers: usize) -> Self {
        let initial = InitialState::new(1, peers, 0, WALL_MS);
        let mut cluster = Self { ms: 1, peers: Vec::new(), next: Vec::new(), started: 0, written: (0, 0) };
        let mut first = Vec::new();
        for (at, me) in initial.peers.iter().copied().enumerate() {
            let config = Config {
                me,
                cluster: initial.cluster,
                founding: (at == 0).then_some(initial.nonce),
                chain: Vec::new(),
                seed: at as u64,
                minority_hold_ms: None,
                forget_after_ms: FORGET_AFTER_MS,
            };
            let (brain, outputs) = Brain::open(config, initial.restored(at), cluster.now());
            cluster.peers.push((me, brain));
            first.push(outputs);
        }
        for (at, outputs) in first.into_iter().enumerate() {
            cluster.perform(at, outputs);
            cluster.next.push((at, Event::Request { id: 0, request: Request::Describe(description(at)) }.into()));
            cluster.next.push((at, Event::TasksFound.into()));
            let others = initial.peers.iter().filter(|peer| **peer != initial.peers[at]);
            cluster.next.extend(others.map(|peer| (at, Event::Link { peer: *peer, up: true }.into())));
        }
        (0..10_000).for_each(|_| cluster.step());
        cluster
    }

    fn now(&self) -> Now {
        Now { ms: self.ms, wall: WALL_MS + self.ms }
    }

    /// Advances by 1 ms. Like the daemon, a peer takes all queued events before it reconciles and flushes.
    fn step(&mut self) {
        self.ms += 1;
        let now = self.now();
        for (at, input) in std::mem::take(&mut self.next) {
            let outputs = self.peers[at].1.step_queued(now, input);
            self.perform(at, outputs);
        }
        for at in 0..self.peers.len() {
            if self.peers[at].1.next_deadline().is_some_and(|due_ms| due_ms <= now.ms) {
                let outputs = self.peers[at].1.step(now, Event::Woke.into());
                self.perform(at, outputs);
            }
        }
    }

    fn perform(&mut self, at: usize, outputs: Vec<Output>) {
        let signature = Signature([0; 64]);
        for output in outputs {
            if let Output::Peer { to, message } = output {
                let to = self.peers.iter().position(|(id, _)| *id == to).expect("a member");
                self.next.push((to, Input::Peer { from: self.peers[at].0, message, verified: true }));
                continue;
            }
            // The daemon counts the hours of a task without answering the brain.
            if matches!(output, Output::Meter { .. }) {
                continue;
            }
            let event = match output.into_effect().expect("these peers need no newer output") {
                Effect::Commit { commit, drafts, .. } => {
                    for record in drafts.iter().flat_map(|draft| &draft.records) {
                        self.written = (self.written.0 + record.size(), self.written.1 + 1);
                    }
                    Event::Committed { commit, signatures: vec![signature; drafts.len()] }
                }
                Effect::Store { token: Some(token), .. } => Event::Stored { token },
                Effect::SignVitals { vitals } => Event::VitalsSigned { counter: vitals.counter, signature },
                Effect::Start { claim, .. } => {
                    self.started += 1;
                    let report = TaskReport::Exited { exit_code: 0, oom_killed: false, ended_at: self.now().wall };
                    Event::Task { claim, report }
                }
                Effect::Report { what, .. } => panic!("peer {at} refused input at {} ms: {what:?}", self.ms),
                Effect::Reply { reply: Err(error), .. } => panic!("peer {at} refused a request: {error:?}"),
                Effect::Note { note } => {
                    assert_ne!(note.what, "suspect", "{note:?}");
                    continue;
                }
                _ => continue,
            };
            self.next.push((at, event.into()));
        }
    }

    fn submit(&mut self, number: usize) {
        let run = ServiceSpec { on_lost: OnLost::Retry(0), ..job(1) };
        let spec = AppSpec { services: BTreeMap::from([("run".to_string(), run)]), single_run: true };
        let (change, app) = (ChangeId((number as u128).to_be_bytes()), format!("run-{number}"));
        let request = Box::new(Request::Deploy { change, author: "ada".into(), app, spec });
        let request = Request::Scoped { scope: Scope::new("default", "ada", Role::Deployer), request };
        self.next.push((number % self.peers.len(), Event::Request { id: number as u64 + 1, request }.into()));
    }
}

/// The clients offer the rate that three real peers reach before any limit applies.
#[test]
#[ignore = "takes more than a minute"]
fn the_rate_of_single_runs_stays_level() {
    const RUNS: usize = 100_000;
    const OFFERED_PER_S: usize = 1_250;
    const IN_FLIGHT: usize = 32;
    let mut cluster = NullCluster::new(3);
    let began_ms = cluster.ms;
    let mut submitted = 0;
    let mut ends_ms = vec![began_ms];
    while cluster.started < RUNS {
        // Clients that were held up do not catch up later.
        let tick = (cluster.ms - began_ms) as usize;
        let offered = (tick + 1) * OFFERED_PER_S / 1_000 - tick * OFFERED_PER_S / 1_000;
        for _ in 0..offered.min(RUNS - submitted).min(cluster.started + IN_FLIGHT - submitted) {
            cluster.submit(submitted);
            submitted += 1;
        }
        cluster.step();
        if cluster.started >= ends_ms.len() * RUNS / 10 {
            ends_ms.push(cluster.ms);
            println!("{} runs after {} ms", cluster.started, cluster.ms - began_ms);
        }
        assert!(cluster.ms < began_ms + 600_000, "only {} runs have started", cluster.started);
    }
    let rates: Vec<u64> = ends_ms.windows(2).map(|ends| RUNS as u64 * 100 / (ends[1] - ends[0])).collect();
    let (bytes, records) = cluster.written;
    println!(
        "runs per second in each tenth: {rates:?}; {} bytes in {:.1} records per run",
        bytes / RUNS,
        records as f64 / RUNS as f64
    );
    assert!(rates[0] >= 1_200 && rates[9] * 10 >= rates[0] * 9, "{rates:?}");
}
