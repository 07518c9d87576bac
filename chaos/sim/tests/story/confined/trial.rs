//! Random runs and jobs under random faults. `SEEDS=FIRST..LAST` selects the seeds of the ignored test.
//!
//! A failure also reports what the same seed does without confinement.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::{AppSpec, Batch, OnLost, Restart, ServiceSpec};
use rialto_sim::invariants::history;
use rialto_sim::network::NetworkConditions;
use rialto_sim::{SimRng, World};

use super::fixture::{Cluster, KEPT_MS, Run, job, listing, lookup, task};

/// The duration of the faults and of one step, and the time after them within which every run finishes, in ms.
const FAULTS_MS: u64 = 30_000;
const STEP_MS: u64 = 20;
const SETTLE_MS: u64 = 100_000;
/// A client tries another peer after this time, in ms.
const PATIENCE_MS: u64 = 4_000;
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

/// A run and its client.
struct Client {
    run: Run,
    /// The most containers that the run needs without faults.
    attempts: usize,
    /// When the client removes the run, in ms.
    remove_ms: Option<u64>,
    /// The peer of the open request, whether that is still the lookup, and when the client gives up on it.
    open: Option<(usize, bool, u64)>,
    ticket: u64,
    /// The number of copies with which the run was acknowledged.
    copies: Option<u32>,
    is_removed: bool,
    is_retried: bool,
}

struct Trial {
    cluster: Cluster,
    rng: SimRng,
    level: Level,
    clients: Vec<Client>,
    /// The name and the number of tasks of each job.
    jobs: Vec<(String, u32)>,
    /// When each machine stopped, in ms.
    failures: Vec<(u64, usize)>,
    tickets: u64,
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
        let (clients, jobs, failures) = (vec![], vec![], vec![]);
        Self { cluster, rng, level, clients, jobs, failures, tickets: 0, returns: vec![], lost: vec![], calm_ms: 0 }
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
        let (now_ms, rng) = (self.cluster.world.now_ms(), &mut self.rng);
        let (mut spec, mut attempts) = (task(rng.exponential(700)), 1);
        match rng.below(8) {
            0 => spec = task(rng.between(8_000, 14_000)),
            1 => {
                attempts = rng.between(2, 3) as usize;
                let command = vec!["until".into(), attempts.to_string(), "true".into()];
                spec = ServiceSpec { command, restart: Restart::OnFailure, on_lost: OnLost::Replace, ..spec };
            }
            2 => spec.on_lost = OnLost::Replace,
            _ => {}
        }
        let remove_ms = rng.chance(0.15).then(|| now_ms + rng.exponential(3_000));
        // Both namespaces use the same names.
        let number = self.clients.len();
        let run = Run::in_namespace(["default", "blue"][number % 2], &format!("run-{}", number / 2), spec);
        let (open, ticket, copies) = (None, 0, None);
        self.clients.push(Client {
            run,
            attempts,
            remove_ms,
            open,
            ticket,
            copies,
            is_removed: false,
            is_retried: false,
        });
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

    fn send(&mut self, at: usize, request: ClientRequest) -> u64 {
        self.tickets += 1;
        self.cluster.world.submit(at, self.tickets, request);
        self.tickets
    }

    /// Handles the responses, and sends the requests that are due.
    fn serve_clients(&mut self) {
        let now_ms = self.cluster.world.now_ms();
        for number in 0..self.clients.len() {
            let client = &mut self.clients[number];
            client.is_retried |= client.open.take_if(|(.., until_ms)| *until_ms <= now_ms).is_some();
            let is_due =
                client.copies.is_none() || !client.is_removed && client.remove_ms.is_some_and(|ms| ms <= now_ms);
            if client.open.is_none()
                && is_due
                && let Some(at) = self.any_peer()
            {
                self.clients[number].ticket = self.send(at, self.clients[number].run.lookup());
                self.clients[number].open = Some((at, true, now_ms + PATIENCE_MS));
            }
        }
        while let Some(response) = self.cluster.world.answers.pop_front() {
            let Some(number) = self.clients.iter().position(|client| client.ticket == response.ticket) else {
                continue;
            };
            let client = &mut self.clients[number];
            match (client.open.take(), response.reply) {
                (Some((at, true, until_ms)), _) => {
                    client.open = Some((at, false, until_ms));
                    let request = if client.copies.is_none() { client.run.deploy() } else { client.run.remove() };
                    self.clients[number].ticket = self.send(at, request);
                }
                (Some(_), Ok(Reply::Changed { copies, .. })) if client.copies.is_none() => client.copies = Some(copies),
                (Some(_), Ok(Reply::Changed { .. })) => client.is_removed = true,
                (Some(_), Err(RequestError::NotFound(_))) => client.remove_ms = Some(now_ms + PATIENCE_MS),
                _ => {}
            }
        }
    }

    fn browse(&mut self) {
        let request = match self.rng.pick(&self.clients[self.clients.len().saturating_sub(5)..]) {
            Some(client) if self.rng.chance(0.5) => client.run.lookup(),
            _ if self.rng.chance(0.5) => lookup(&format!("job-{}", self.jobs.len().saturating_sub(1))),
            _ => listing(self.rng.chance(0.5).then_some("blue")),
        };
        self.any_peer().into_iter().for_each(|at| _ = self.send(at, request.clone()));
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
        self.serve_clients();
        self.pass(ms)
    }

    /// Checks that a run has an outcome or is removed, and how often it has started.
    fn check_run(&mut self, number: usize) -> Result<(), String> {
        let (at, run) = (self.any_peer().unwrap(), self.clients[number].run.clone());
        let outcome = self.cluster.fetch_outcome(at, &run);
        let (client, containers) = (&self.clients[number], self.cluster.containers_of(&run));
        let holders = self.cluster.holders(&run);
        let fail = |text: &str| {
            Err(format!("{} {text}: {containers:?}, m{at} shows {outcome:?}, holders: {holders:?}", run.app))
        };
        let is_durable = client.copies.is_some_and(|copies| copies as usize > self.lost.len());
        let exists = self.cluster.view(at).in_namespace(&run.app.namespace).app(&run.app.name).is_some();
        if client.copies.is_none() {
            return fail("was never acknowledged");
        }
        if client.remove_ms.is_none() && outcome.is_none() && (is_durable || exists) {
            return fail("has no outcome");
        }
        // An acknowledged removal may have had its only copies on the lost machines.
        let may_exist = client.remove_ms.is_none() || client.is_removed && !self.lost.is_empty();
        if exists && !may_exist {
            return fail("is not removed");
        }
        let has_succeeded = containers.iter().any(|one| matches!(one.ended, Some((_, Some(0)))));
        if outcome.as_ref().is_some_and(|row| row.exit_code == Some(0)) && !has_succeeded {
            return fail("has an outcome that no task had");
        }
        // Replicated runs also start twice after a pause, lost messages or a partition.
        let may_repeat =
            self.level >= Level::Delays || self.level == Level::Losses && run.task.on_lost == OnLost::Replace;
        if containers.len() > client.attempts && !may_repeat {
            return fail("has started too often");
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
        let tasks = self.clients.len() + self.jobs.iter().map(|(_, count)| *count as usize).sum::<usize>();
        if messages > MESSAGES_MAX * tasks {
            return Err(format!("{messages} messages for {tasks} tasks"));
        }
        (0..self.jobs.len()).try_for_each(|number| self.check_job(number))?;
        (0..self.clients.len()).try_for_each(|number| self.check_run(number))?;
        self.check_end()
    }

    /// Lets the runs expire, and the lost machines return. No finished run may start again, and nothing may remain.
    fn check_end(mut self) -> Result<(), String> {
        let starts = |trial: &Self| -> Vec<usize> {
            trial.clients.iter().map(|client| trial.cluster.containers_of(&client.run).len()).collect()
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
        for ((client, before), after) in self.clients.iter().zip(before).zip(starts(&self)) {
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
