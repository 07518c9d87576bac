//! Tests that task starts follow the bytes that a machine writes, and never exceed its write budget.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::brain::{Config, FORGET_AFTER_MS};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{Request, TaskReport};
use rialto_protocol::ledger::budget::{BURST_BYTES, Budgets};
use rialto_protocol::ledger::record::Signature;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::{AppSpec, OnLost, Resources, Restart, ServiceSpec};
use rialto_protocol::{Brain, Effect, Event, Now, Output};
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

/// One peer with the null executor and without a disk. A commit takes 1 ms, and is charged as another peer would charge it.
struct NullPeer {
    ms: u64,
    brain: Brain,
    next: Vec<Event>,
    budgets: Budgets,
    started: usize,
    /// The size of the peer's records in bytes, and their number.
    written: (usize, usize),
}

impl NullPeer {
    fn new() -> Self {
        let initial = InitialState::new(1, 1, 0, WALL_MS);
        let config = Config {
            me: initial.peers[0],
            cluster: initial.cluster,
            founding: Some(initial.nonce),
            chain: Vec::new(),
            seed: 1,
            minority_hold_ms: None,
            forget_after_ms: FORGET_AFTER_MS,
        };
        let (brain, outputs) = Brain::open(config, initial.restored(0), Now { ms: 0, wall: WALL_MS });
        let next = vec![Event::Request { id: 0, request: Request::Describe(description(0)) }, Event::TasksFound];
        let mut peer = Self { ms: 0, brain, next, budgets: Budgets::default(), started: 0, written: (0, 0) };
        peer.perform(outputs);
        (0..10_000).for_each(|_| peer.step());
        peer
    }

    /// Advances by 1 ms. Like the daemon, the peer takes all queued events before it reconciles and flushes.
    fn step(&mut self) {
        self.ms += 1;
        let now = Now { ms: self.ms, wall: WALL_MS + self.ms };
        for event in std::mem::take(&mut self.next) {
            let outputs = self.brain.step_queued(now, event.into());
            self.perform(outputs);
        }
        if self.brain.next_deadline().is_some_and(|due_ms| due_ms <= now.ms) {
            let outputs = self.brain.step(now, Event::Woke.into());
            self.perform(outputs);
        }
    }

    fn perform(&mut self, outputs: Vec<Output>) {
        let signature = Signature([0; 64]);
        for output in outputs {
            let event = match output.into_effect() {
                Ok(Effect::Commit { commit, drafts, .. }) => {
                    for record in drafts.iter().flat_map(|draft| &draft.records) {
                        assert!(self.budgets.spend(self.ms, &record.owner, record.size(), 1, 0), "at {} ms", self.ms);
                        self.written = (self.written.0 + record.size(), self.written.1 + 1);
                    }
                    Event::Committed { commit, signatures: vec![signature; drafts.len()] }
                }
                Ok(Effect::SignVitals { vitals }) => Event::VitalsSigned { counter: vitals.counter, signature },
                Ok(Effect::Start { claim, .. }) => {
                    self.started += 1;
                    let report = TaskReport::Exited { exit_code: 0, oom_killed: false, ended_at: WALL_MS + self.ms };
                    Event::Task { claim, report }
                }
                Ok(Effect::Reply { reply: Err(error), .. }) => panic!("a request was refused: {error:?}"),
                _ => continue,
            };
            self.next.push(event);
        }
    }

    fn submit(&mut self, number: usize) {
        let run = ServiceSpec { on_lost: OnLost::Retry(0), ..job(1) };
        let spec = AppSpec { services: [("run".to_string(), run)].into(), single_run: true };
        let (change, app) = (ChangeId((number as u128).to_be_bytes()), format!("run-{number}"));
        let request = Box::new(Request::Deploy { change, author: "ada".into(), app, spec });
        let request = Request::Scoped { scope: Scope::new("default", "ada", Role::Deployer), request };
        self.next.push(Event::Request { id: number as u64 + 1, request });
    }
}

/// The peer submits, stewards and runs every run. The clients offer a third of the 1,250 runs per second that
/// three real peers reach before any limit applies.
#[test]
#[ignore = "takes more than a minute"]
fn the_rate_of_single_runs_stays_level() {
    const RUNS: usize = 30_000;
    const OFFERED_PER_S: u64 = 417;
    const IN_FLIGHT: usize = 11;
    let mut peer = NullPeer::new();
    let (mut submitted, mut began_ms, mut rates) = (0, peer.ms, Vec::new());
    while rates.len() < 10 {
        // Clients that were held up do not catch up later.
        if peer.ms * OFFERED_PER_S % 1_000 < OFFERED_PER_S && submitted < peer.started + IN_FLIGHT {
            peer.submit(submitted);
            submitted += 1;
        }
        peer.step();
        assert!(peer.ms < began_ms + 60_000, "only {} runs have started", peer.started);
        if peer.started >= (rates.len() + 1) * RUNS / 10 {
            let rate = RUNS as u64 * 100 / (peer.ms - std::mem::replace(&mut began_ms, peer.ms));
            println!("{} runs: {rate}/s, {} bytes in {} records", peer.started, peer.written.0, peer.written.1);
            rates.push(rate);
        }
    }
    assert!(rates[0] >= 400 && rates[9] * 10 >= rates[0] * 9, "{rates:?}");
}
