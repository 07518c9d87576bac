//! Random runs and jobs under random faults. `SEEDS=FIRST..LAST` selects the seeds of the ignored test.
//!
//! A failure also reports what the same seed does without confinement.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::{AppSpec, Batch, OnLost, ServiceSpec};
use rialto_sim::duties::runs::{Client, Clients};
use rialto_sim::invariants::history;
use rialto_sim::network::NetworkConditions;
use rialto_sim::{SimRng, World};

use super::fixture::{Cluster, KEPT_MS, job, listing, lookup};

/// The duration of the faults and of one step, and the time after them within which every run finishes, in ms.
const FAULTS_MS: u64 = 30_000;
const STEP_MS: u64 = 20;
const SETTLE_MS: u64 = 100_000;
/// A machine that fails within this time after a task's end may not have told anyone, in ms.
const REPORT_MS: u64 = 300;
/// The limit for the mean number of messages about one run or task.
const MESSAGES_MAX: usize = 400;

/// The faults of a seed. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Level {
    Calm,
    /// Daemons restart, one or all at a time.
    Restarts,
    /// Machines lose power. Two stay down, until the runs have expired or for good.
    Losses,
    /// Messages are lost and reordered, and daemons pause.
    Delays,
    Partitions,
}

struct Trial {
    cluster: Cluster,
    rng: SimRng,
    level: Level,
    clients: Clients,
    /// The name and the number of tasks of each job.
    jobs: Vec<(String, u32)>,
    /// When each machine stopped, in ms.
    failures: Vec<(u64, usize)>,
    /// When each machine that is down starts again, in ms.
    returns: Vec<(u64, usize)>,
    lost: Vec<usize>,
    calm_ms: u64,
}

impl Trial {
    fn new(seed: u64, confines: bool) -> Self {
        let mut rng = SimRng::new(seed, "confined");
        let mut cluster = Cluster::of(World::new(seed, rng.between(8, 12) as usize), confines, None);
        cluster.set_quota("blue", Quota::default());
        cluster.world.network.captured = Some(Vec::new());
        let level = [Level::Calm, Level::Restarts, Level::Losses, Level::Delays, Level::Partitions][seed as usize % 5];
        let clients = Clients::default();
        Self { cluster, rng, level, clients, jobs: vec![], failures: vec![], returns: vec![], lost: vec![], calm_ms: 0 }
    }

    fn pass(&mut self, ms: u64) -> Result<(), String> {
        let world = &mut self.cluster.world;
        world.run_until(world.now_ms() + ms);
        world.promises.violations().first().map_or(Ok(()), |violation| Err(format!("{violation:?}")))
    }

    fn any_peer(&mut self) -> Option<usize> {
        self.rng.pick(&self.cluster.up()).copied()
    }

    fn add_run(&mut self) {
        // Both namespaces use the same names.
        let number = self.clients.all.len();
        let name = format!("run-{}", number / 2);
        let now_ms = self.cluster.world.now_ms();
        self.clients.all.push(Client::draw(["default", "blue"][number % 2], &name, now_ms, &mut self.rng));
    }

    fn add_job(&mut self) {
        let (name, count) = (format!("job-{}", self.jobs.len()), self.rng.between(1, 24) as u32);
        let ms = if self.rng.chance(0.1) { self.rng.between(8_000, 12_000) } else { self.rng.exponential(1_000) };
        let batch =
            Batch { parallelism: if ms < 2_000 { self.rng.between(4, 12) as u32 } else { 0 }, ..Batch::default() };
        let spec =
            AppSpec { services: [("main".into(), ServiceSpec { batch, ..job(count, ms) })].into(), single_run: false };
        let request =
            Request::Deploy { change: ChangeId(self.rng.bytes()), author: "ada".into(), app: name.clone(), spec };
        if let Some(at) = self.any_peer() {
            self.send(at, request.into());
            self.jobs.push((name, count));
        }
    }

    /// Checks that a job has finished unless its deploy was lost, and that no task ran again without a cause.
    fn check_job(&mut self, number: usize) -> Result<(), String> {
        let (at, (name, count)) = (self.any_peer().unwrap(), &self.jobs[number]);
        let rows = self.cluster.tasks(at, name);
        let done = rows.iter().filter(|row| row.done && row.exit_code == Some(0)).count();
        if self.cluster.view(at).app(name).is_some() && done != *count as usize {
            return Err(format!("{name} has {done} of {count} outcomes at m{at}: {rows:?}"));
        }
        let history = self.cluster.world.promises.history.all().filter(|(task, _)| task.app.name == *name);
        for (task, runs) in history.filter(|_| self.level < Level::Delays) {
            let is_lost = |run: &history::Run| {
                let ended_ms = run.ended.map_or(u64::MAX - REPORT_MS, |(ms, _)| ms);
                let has_failed = |(ms, at): &(u64, usize)| *at == run.machine && *ms <= ended_ms + REPORT_MS;
                self.level == Level::Losses && self.failures.iter().any(has_failed)
            };
            if !runs[..runs.len() - 1].iter().all(is_lost) {
                return Err(format!("{task} ran again: {runs:?}; failures: {:?}", self.failures));
            }
        }
        Ok(())
    }

    fn send(&mut self, at: usize, request: ClientRequest) {
        self.clients.send(&mut self.cluster.world, at, request);
    }

    fn browse(&mut self) {
        let request = match self.rng.pick(&self.clients.all[self.clients.all.len().saturating_sub(5)..]) {
            Some(client) if self.rng.chance(0.5) => client.run.lookup(),
            _ if self.rng.chance(0.5) => lookup(&format!("job-{}", self.jobs.len().saturating_sub(1))),
            _ => listing(self.rng.chance(0.5).then_some("blue")),
        };
        self.any_peer().into_iter().for_each(|at| self.send(at, request.clone()));
    }

    fn take_down(&mut self, at: usize, power: bool, ms: u64) {
        self.cluster.world.crash(at, power);
        self.failures.push((self.cluster.world.now_ms(), at));
        self.returns.push((self.cluster.world.now_ms() + ms, at));
    }

    fn disturb(&mut self) {
        let (Some(at), now_ms) = (self.any_peer(), self.cluster.world.now_ms()) else { return };
        let (ms, power) =
            (self.rng.exponential(2_000).min(12_000), self.rng.chance(0.5) && self.level >= Level::Losses);
        match self.rng.below(14) {
            0..4 if self.level >= Level::Restarts => self.take_down(at, power, ms),
            4 if self.level >= Level::Restarts && self.rng.chance(0.3) => {
                for at in self.cluster.up() {
                    let ms = self.rng.below(1_000);
                    self.take_down(at, power, ms);
                }
            }
            5 | 6 if self.level >= Level::Losses && self.lost.len() < 2 => {
                self.cluster.kill(at);
                self.failures.push((now_ms, at));
                self.lost.push(at);
            }
            7 | 8 if self.level >= Level::Delays => self.cluster.world.pause(at, ms),
            9 | 10 if self.level >= Level::Delays => {
                let (loss, reorder) = (0.2 * self.rng.unit(), 0.3 * self.rng.unit());
                self.cluster.world.network.weather =
                    NetworkConditions { loss, reorder, duplicate: 0.05, ..NetworkConditions::FAIR };
                self.calm_ms = now_ms + 2 * ms;
            }
            11.. if self.level >= Level::Partitions => {
                let (side, other): (Vec<usize>, Vec<usize>) =
                    self.cluster.machines().partition(|_| self.rng.chance(0.3));
                for (from, to) in side.iter().flat_map(|one| other.iter().flat_map(|two| [(*one, *two), (*two, *one)]))
                {
                    self.cluster.world.network.cut(from, to);
                }
                self.cluster.world.notice_cuts();
                self.calm_ms = now_ms + 3 * ms;
            }
            _ => {}
        }
    }

    /// Ends the faults whose time is up, and lets the clients act.
    fn step(&mut self, ms: u64) -> Result<(), String> {
        let now_ms = self.cluster.world.now_ms();
        self.returns.extract_if(.., |(ms, _)| *ms <= now_ms).for_each(|(_, at)| self.cluster.start(at));
        if self.calm_ms <= now_ms {
            self.cluster.world.network.weather = NetworkConditions::FAIR;
            self.cluster.world.network.mend_all();
        }
        self.clients.serve(&mut self.cluster.world, &mut self.rng);
        self.pass(ms)
    }

    /// Checks that a run has an outcome or is removed, and how often it has started.
    fn check_run(&mut self, number: usize) -> Result<(), String> {
        let (at, run) = (self.any_peer().unwrap(), self.clients.all[number].run.clone());
        self.cluster.call(at, run.lookup()).unwrap();
        let client = &self.clients.all[number];
        client.check(&self.cluster.world, at, self.lost.len())?;
        let containers = self.cluster.containers_of(&run);
        // Replicated runs also start twice after a pause, lost messages or a partition.
        let may_repeat =
            self.level >= Level::Delays || self.level == Level::Losses && run.task.on_lost == OnLost::Replace;
        if containers.len() > client.attempts && !may_repeat {
            return Err(format!("{} has started too often: {containers:?}", run.app));
        }
        Ok(())
    }

    fn run(mut self) -> Result<(), String> {
        for _ in 0..FAULTS_MS / STEP_MS {
            match self.rng.below(100) {
                0..4 => self.add_run(),
                4..6 => self.browse(),
                6 => self.disturb(),
                7 => self.add_job(),
                _ => {}
            }
            self.step(STEP_MS)?;
        }
        self.calm_ms = 0;
        (0..SETTLE_MS / 200).try_for_each(|_| self.step(200))?;
        let messages = self.cluster.world.network.captured.take().unwrap_or_default().len();
        let tasks = self.clients.all.len() + self.jobs.iter().map(|(_, count)| *count as usize).sum::<usize>();
        if messages > MESSAGES_MAX * tasks {
            return Err(format!("{messages} messages for {tasks} tasks"));
        }
        (0..self.jobs.len()).try_for_each(|number| self.check_job(number))?;
        (0..self.clients.all.len()).try_for_each(|number| self.check_run(number))?;
        self.check_end()
    }

    /// Lets the runs expire, and the lost machines return. No finished run may start again, and nothing may remain.
    fn check_end(mut self) -> Result<(), String> {
        let starts = |trial: &Self| -> Vec<usize> {
            trial.clients.all.iter().map(|client| trial.cluster.containers_of(&client.run).len()).collect()
        };
        let job_starts =
            |trial: &Self| -> usize { trial.jobs.iter().map(|(name, _)| trial.cluster.starts(name)).sum() };
        let at = self.any_peer().unwrap();
        // A lost machine may hold the only copy of a deploy.
        self.jobs.retain(|(name, _)| self.cluster.view(at).app(name).is_some());
        let (before, jobs_before) = (starts(&self), job_starts(&self));
        self.pass(2 * KEPT_MS + 30_000)?;
        for at in std::mem::take(&mut self.lost) {
            self.cluster.world.machines[at].dead = false;
            self.cluster.start(at);
        }
        let until_ms = self.cluster.world.now_ms() + 4 * KEPT_MS;
        while !self.cluster.remains().is_empty() && self.cluster.world.now_ms() < until_ms {
            self.pass(30_000)?;
        }
        for ((client, before), after) in self.clients.all.iter().zip(before).zip(starts(&self)) {
            // A lost machine may hold the first request of a retry, of which no other peer knows.
            if after > before && before > 0 && !client.is_retried {
                return Err(format!("{} started again: {:?}", client.run.app, self.cluster.containers_of(&client.run)));
            }
        }
        if job_starts(&self) > jobs_before {
            return Err("a finished job started a task".into());
        }
        let remains = self.cluster.remains();
        if remains.is_empty() { Ok(()) } else { Err(format!("something remains: {remains:?}")) }
    }
}

fn try_seeds(seeds: std::ops::RangeInclusive<u64>) {
    let fails = |seed: &u64| {
        let result = Trial::new(*seed, true).run();
        println!("seed {seed}: {result:?}");
        result.inspect_err(|_| println!("  without confinement: {:?}", Trial::new(*seed, false).run())).is_err()
    };
    assert_eq!(seeds.filter(fails).collect::<Vec<_>>(), [0; 0], "these seeds failed");
}

#[test]
fn random_runs_keep_their_guarantees_under_faults() {
    try_seeds(3..=4);
}

#[test]
#[ignore = "slow"]
fn random_runs_keep_their_guarantees_for_many_seeds() {
    try_seeds(rialto_test_support::seeds(200));
}
