//! `size --short`: a load of tasks that end after a few seconds, and its cost for ordinary and for uninvolved peers.
//!
//! An uninvolved peer is draining and gets no requests, so it neither stewards nor bids.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::process::ExitCode;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard};

use rialto_protocol::base::ids::{ChangeId, ClaimId, TaskId};
use rialto_protocol::effect::RequestError;
use rialto_protocol::event::{ClientRequest, Request, TaskReport};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::{AppSpec, Batch, Restart, ServiceSpec};
use rialto_protocol::{Brain, Config, Effect, Event, Input, Now, Output, Restored};
use rialto_sim::SimRng;
use rialto_sim::size::initial_state::service;
use rialto_sim::size::{Driver, InitialState, LargeCluster};

use crate::framework::Framework;
use crate::meter::{Meter, Usage};
use crate::{Args, cpu_seconds, resident_mib};

/// The numbers of measured peers. They are the last ones, and the report has their means.
const ORDINARY: usize = 4;
const UNINVOLVED: usize = 2;
/// The range of a task's duration, in ms.
const TASK_MS: (u64, u64) = (2_000, 4_000);
/// The number of tasks that one array starts in a second.
const ARRAY_RATE: u64 = 20;
/// The interval at which the clients act, in ms.
const POLL_MS: u64 = 5;
/// How long the last tasks may take to start, in ms.
const LAST_START_MS: u64 = 30_000;
/// The prefix of the names of the load's apps.
const PREFIX: &str = "short";
/// The first ID of the load's requests, above those of the cluster. An app's lookup has an even ID, and its deploy the next.
const FIRST_REQUEST: u64 = 1 << 32;

/// A period of constant load.
#[derive(Clone, Copy)]
pub struct Stage {
    /// Placements per second and peer.
    rate: f64,
    seconds: u64,
}

/// Parses `RATE:SECONDS`.
pub fn parse_stage(text: &str) -> Result<Stage, String> {
    let stage = text.split_once(':').and_then(|(rate, seconds)| Some((rate.parse().ok()?, seconds.parse().ok()?)));
    match stage {
        Some((rate, seconds)) if (0.0..=1_000.0).contains(&rate) => Ok(Stage { rate, seconds }),
        _ => Err("expected RATE:SECONDS with a rate from 0 to 1000, such as 2:60".into()),
    }
}

/// An output to which the load must react.
#[derive(Debug)]
enum Seen {
    Start { peer: usize, claim: ClaimId, task: TaskId },
    Reply { peer: usize, request: u64, error: Option<RequestError> },
}

/// The driver of every peer.
#[derive(Debug)]
struct Observer {
    peer: usize,
    seen: Sender<Seen>,
    meter: Option<Arc<Mutex<Meter>>>,
}

impl Driver for Observer {
    fn is_isolated(&self) -> bool {
        self.meter.is_some()
    }

    fn open(&mut self, config: Config, restored: Restored, now: Now) -> (Brain, Vec<Output>) {
        lock(self.meter.as_ref().expect("an isolated peer has a meter")).open(config, &restored, now)
    }

    fn step(&mut self, brain: &mut Brain, now: Now, input: Input) -> Vec<Output> {
        let outputs = match &self.meter {
            Some(meter) => lock(meter).step(brain, now, &input),
            None => brain.step(now, input),
        };
        for output in &outputs {
            let seen = match output {
                Output::Effect(Effect::Start { claim, spec }) if spec.task.app.name.starts_with(PREFIX) => {
                    Seen::Start { peer: self.peer, claim: *claim, task: spec.task.clone() }
                }
                Output::Reply { request, reply } if *request >= FIRST_REQUEST => {
                    Seen::Reply { peer: self.peer, request: *request, error: reply.clone().err() }
                }
                _ => continue,
            };
            self.seen.send(seen).expect("the load outlives the cluster");
        }
        outputs
    }
}

fn lock(meter: &Mutex<Meter>) -> MutexGuard<'_, Meter> {
    meter.lock().expect("a panic ends the program")
}

/// The cluster with its clients and tasks.
struct Load<'a> {
    args: &'a Args,
    cluster: LargeCluster,
    seen: Receiver<Seen>,
    meters: Vec<Arc<Mutex<Meter>>>,
    rng: SimRng,
    framework: Option<Framework>,
    tasks: u64,
    apps: u64,
    acknowledged: u64,
    /// How often each task has started, by the name of its app and its slot.
    starts: HashMap<(String, String), u32>,
    /// The starts on each machine in this period.
    starts_on: Vec<u64>,
    errors: BTreeMap<String, u64>,
}

/// Runs the stages and prints the costs. Fails unless every task has started exactly once.
pub fn run(args: &Args, initial: InitialState) -> ExitCode {
    let Some(first_measured) = args.peers.checked_sub(ORDINARY + UNINVOLVED).filter(|first| *first > 1) else {
        eprintln!("--short needs at least {} peers", ORDINARY + UNINVOLVED + 2);
        return ExitCode::FAILURE;
    };
    let meters: Vec<Arc<Mutex<Meter>>> = (first_measured..args.peers).map(|_| Arc::default()).collect();
    let (sender, seen) = channel();
    let mut cluster = LargeCluster::with_drivers(args.seed, &initial, |peer| {
        let meter = peer.checked_sub(first_measured).map(|nth| meters[nth].clone());
        Box::new(Observer { peer, seen: sender.clone(), meter })
    });
    drop(initial);
    if args.confine {
        (0..args.peers).for_each(|peer| cluster.tell(peer, 0, Input::ConfineRuns(None)));
    }
    cluster.run_for(args.settle * 500);
    (args.peers - UNINVOLVED..args.peers).for_each(|peer| cluster.ask(peer, Request::Drain { on: true }));
    cluster.run_for(args.settle * 500);
    let framework = args.framework.then(|| Framework::open(&mut cluster, PREFIX));
    cluster.take_sent_bytes();
    meters.iter().for_each(|meter| lock(meter).usage = Usage::default());
    let mut load = Load {
        args,
        cluster,
        seen,
        meters,
        rng: SimRng::new(args.seed, "short tasks"),
        framework,
        tasks: 0,
        apps: 0,
        acknowledged: 0,
        starts: HashMap::new(),
        starts_on: vec![0; args.peers],
        errors: BTreeMap::new(),
    };
    args.short.iter().for_each(|stage| load.run_stage(*stage));
    load.finish()
}

impl Load<'_> {
    fn tasks_per_app(&self) -> u32 {
        self.args.jobs.unwrap_or(1)
    }

    /// Submits apps at random times, and reports at regular intervals.
    fn run_stage(&mut self, Stage { rate, seconds }: Stage) {
        let apps_per_second = rate * self.args.peers as f64 / f64::from(self.tasks_per_app());
        if self.args.arrays {
            let parallelism = ARRAY_RATE * (TASK_MS.0 + TASK_MS.1) / 2_000;
            for _ in 0..(apps_per_second / ARRAY_RATE as f64).ceil() as u64 {
                let (peer, app) = self.next_app();
                self.deploy(peer, app, (ARRAY_RATE * seconds) as u32, parallelism as u32);
            }
        }
        let gap_us = (rate > 0.0 && !self.args.arrays).then(|| (1e6 / apps_per_second).clamp(1.0, 1e15) as u64);
        let mut next_us = self.cluster.now_ms() * 1000;
        for from in (0..seconds).step_by(self.args.every as usize) {
            let length = self.args.every.min(seconds - from);
            for _ in 0..length * 1000 / POLL_MS {
                while let Some(gap_us) = gap_us.filter(|_| next_us <= self.cluster.now_ms() * 1000) {
                    self.submit();
                    next_us += self.rng.exponential(gap_us);
                }
                self.advance();
            }
            self.report(&format!("{rate}/s per peer, {from} to {} s", from + length), length);
        }
    }

    /// Returns a random peer and the number of a new app.
    fn next_app(&mut self) -> (usize, u64) {
        self.apps += 1;
        (self.rng.below((self.args.peers - UNINVOLVED) as u64) as usize, self.apps - 1)
    }

    /// Submits a framework's task, or else a new app. Like the API, it first looks up the name of a single run.
    fn submit(&mut self) {
        if let Some(framework) = &mut self.framework {
            self.tasks += 1;
            return framework.queue(self.tasks);
        }
        let (peer, app) = self.next_app();
        if self.args.jobs.is_none() && self.cluster.brain(peer).view(self.cluster.now()).confines_runs() {
            let (namespace, name) = (Some(NAMESPACE.into()), Some(format!("{PREFIX}{app}")));
            let request = ClientRequest::FetchRuns { namespace, name };
            self.cluster.tell(peer, 0, Input::Request { id: FIRST_REQUEST + 2 * app, request });
        } else {
            self.deploy(peer, app, self.tasks_per_app(), 0);
        }
    }

    fn deploy(&mut self, peer: usize, app: u64, tasks: u32, parallelism: u32) {
        self.tasks += u64::from(tasks);
        // Peers keep one copy of equal specs, so each command differs.
        let command = vec!["convert".into(), format!("input/{app}")];
        let batch = Batch { parallelism, ..Batch::default() };
        let work = ServiceSpec { command, batch, restart: Restart::No, ports: Vec::new(), ..service(tasks) };
        let single_run = self.args.jobs.is_none() && !self.args.arrays;
        let spec = AppSpec { services: [("run".to_string(), work)].into(), single_run };
        let change = ChangeId(self.rng.bytes());
        let request = Request::Deploy { change, author: "ops".into(), app: format!("{PREFIX}{app}"), spec };
        self.cluster.tell(peer, 0, Event::Request { id: FIRST_REQUEST + 2 * app + 1, request }.into());
    }

    /// Advances the cluster by one interval, and reacts to its outputs.
    fn advance(&mut self) {
        self.framework.iter_mut().for_each(|framework| framework.poll(&mut self.cluster));
        self.cluster.run_for(POLL_MS);
        while let Ok(seen) = self.seen.try_recv() {
            match seen {
                Seen::Start { peer, claim, task } => {
                    *self.starts.entry((task.app.name, task.slot)).or_default() += 1;
                    self.starts_on[peer] += 1;
                    let after_ms = self.rng.between(TASK_MS.0, TASK_MS.1);
                    let ended_at = self.cluster.now().wall + after_ms;
                    let report = TaskReport::Exited { exit_code: 0, oom_killed: false, ended_at };
                    self.cluster.tell(peer, after_ms, Event::Task { claim, report }.into());
                }
                Seen::Reply { error: Some(error), .. } => *self.errors.entry(error.to_string()).or_default() += 1,
                Seen::Reply { peer, request, .. } if request.is_multiple_of(2) => {
                    self.deploy(peer, (request - FIRST_REQUEST) / 2, 1, 0);
                }
                Seen::Reply { .. } => self.acknowledged += 1,
            }
        }
    }

    fn report(&mut self, period: &str, seconds: u64) {
        let starts = std::mem::replace(&mut self.starts_on, vec![0; self.args.peers]);
        let sent = self.cluster.take_sent_bytes();
        let most_over_mean = |all: &[u64]| {
            all.iter().max().map_or(0, |most| most * all.len() as u64) as f64 / all.iter().sum::<u64>().max(1) as f64
        };
        println!(
            "{period}: {:.1} starts/s; the most of any peer over the mean: starts {:.1}, sent bytes {:.1}; {} records in \
             the ledger; simulator: {:.0} s CPU, {} MiB",
            starts.iter().sum::<u64>() as f64 / seconds as f64,
            most_over_mean(&starts),
            most_over_mean(&sent),
            self.cluster.brain(0).held().0,
            cpu_seconds(),
            resident_mib(),
        );
        self.report_peers("ordinary", 0..ORDINARY, seconds);
        self.report_peers("uninvolved", ORDINARY..ORDINARY + UNINVOLVED, seconds);
    }

    /// Prints the means of some measured peers, and resets their counters.
    fn report_peers(&self, role: &str, which: Range<usize>, seconds: u64) {
        let mut meters: Vec<_> = self.meters[which].iter().map(|meter| lock(meter)).collect();
        let mean = |of: &dyn Fn(&Meter) -> f64| meters.iter().map(|meter| of(meter)).sum::<f64>() / meters.len() as f64;
        let rate = |of: &dyn Fn(&Usage) -> f64| mean(&|meter| of(&meter.usage)) / seconds as f64;
        println!(
            "  {role:<10} heap {:.1} MB; brain {:.2} %, codec {:.2} % of a core; sent {:.0}, received {:.0} kb/s; {:.0} \
             connections; per second: {:.1} dials, {:.1} signatures, {:.1} commits",
            mean(&|meter| meter.heap_bytes as f64) / 1e6,
            rate(&|usage| usage.brain.as_secs_f64()) * 100.0,
            rate(&|usage| usage.codec.as_secs_f64()) * 100.0,
            rate(&|usage| usage.sent_bytes as f64) / 125.0,
            rate(&|usage| usage.received_bytes as f64) / 125.0,
            mean(&|meter| meter.connections(self.cluster.now()) as f64),
            rate(&|usage| usage.dials as f64),
            rate(&|usage| usage.signatures as f64),
            rate(&|usage| usage.commits as f64),
        );
        for kind in meters[0].usage.kinds.keys().filter(|_| self.args.kinds) {
            let traffic = |usage: &Usage| usage.kinds.get(kind).copied().unwrap_or_default();
            let (messages, bytes) = (rate(&|usage| traffic(usage).0 as f64), rate(&|usage| traffic(usage).1 as f64));
            println!("    {kind:<14} {messages:>9.2} messages/s {bytes:>10.0} bytes/s");
        }
        meters.iter_mut().for_each(|meter| meter.usage = Usage::default());
    }

    /// Lets the last tasks start and end, and checks the starts.
    fn finish(mut self) -> ExitCode {
        let until_ms = self.cluster.now_ms() + LAST_START_MS;
        while (self.starts.len() as u64) < self.tasks.max(self.apps) && self.cluster.now_ms() < until_ms {
            self.advance();
        }
        (0..(TASK_MS.1 + 1_000) / POLL_MS).for_each(|_| self.advance());
        let tasks = self.tasks.max(self.apps);
        let once = self.starts.values().filter(|starts| **starts == 1).count() as u64;
        println!(
            "{once} of {tasks} tasks started exactly once, {} more often; {} of {} apps acknowledged; errors {:?}; \
             rejected {:?}; {:.0} s CPU",
            self.starts.len() as u64 - once,
            self.acknowledged,
            self.apps,
            self.errors,
            self.cluster.tally.reports,
            cpu_seconds(),
        );
        // Freeing the brains would take many seconds.
        std::mem::forget(self.cluster);
        if once == tasks && self.acknowledged == self.apps { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
