//! Checks the guarantees of the framework API while its process and its peers are killed at any point.
//!
//! Every accepted task gets an end, and no container outlives its end or the framework. Two of three seeds have no
//! partition. In those, every task also starts at most once and has one end, which agrees with what happened.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::Input;
use rialto_protocol::base::ids::AppId;
use rialto_protocol::framework::TaskState;
use rialto_protocol::model::app::NAMESPACE;

use super::driver::{Driver, NAME};
use crate::injected_bug::InjectedBug;
use crate::invariants::history::Run;
use crate::invariants::{FRAMEWORKS, Violation, settles};
use crate::network::NetworkConditions;
use crate::rng::SimRng;
use crate::world::World;

/// The number of operations and faults.
const STEPS: usize = 60;
/// The interval at which the framework polls, in ms.
const POLL_MS: u64 = 40;
/// The time in which all work must end after the faults, in ms.
const SETTLING_MS_MAX: u64 = 120_000;

struct Trial {
    world: World,
    driver: Driver,
    rng: SimRng,
    has_partitions: bool,
    /// Whether the peers confine claims as in a large, busy cluster.
    confines: bool,
    /// The machine that is down or paused, with the time of its return in ms. There is one at a time.
    absent: Option<(usize, u64)>,
    /// The machines that have been absent.
    were_absent: BTreeSet<String>,
}

/// Runs one seed on a new cluster of 3 to 6 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_with(seed, plant, trace, false)
}

/// Like [`run`], with the claims of short tasks confined.
pub fn run_confined(seed: u64, trace: bool) -> Vec<Violation> {
    run_with(seed, None, trace, true)
}

fn run_with(seed: u64, plant: Option<InjectedBug>, trace: bool, confines: bool) -> Vec<Violation> {
    let mut rng = SimRng::new(seed, "framework trial");
    let mut world = World::new(seed, 3 + (seed % 4) as usize);
    (world.plant, world.trace.print, world.minority_hold_ms) = (plant, trace, Some(3_000));
    world.machines.iter_mut().for_each(|machine| machine.wall_offset_ms = rng.below(3_000) as i64);
    world.gather();
    let (driver, has_partitions) = (Driver::new(seed), seed.is_multiple_of(3));
    let mut trial = Trial { world, driver, rng, has_partitions, confines, absent: None, were_absent: BTreeSet::new() };
    (0..trial.world.machines.len()).for_each(|machine| trial.confine(machine));
    for _ in 0..STEPS {
        trial.step();
    }
    trial.heal();
    let result = trial.finish();
    let now_ms = trial.world.now_ms();
    if trial.world.promises.is_kept() {
        trial.world.promises.judge(FRAMEWORKS, now_ms, result);
    }
    trial.world.promises.violations().to_vec()
}

impl Trial {
    fn confine(&mut self, machine: usize) {
        if self.confines {
            self.world.tell(machine, Input::ConfineRuns(None));
        }
    }

    fn pass(&mut self, ms: u64) {
        let until_ms = self.world.now_ms() + ms;
        while self.world.now_ms() < until_ms {
            self.world.run_until(until_ms.min(self.world.now_ms() + POLL_MS));
            if let Some((machine, _)) = self.absent.take_if(|(_, back_ms)| *back_ms <= self.world.now_ms()) {
                self.world.start(machine);
                self.confine(machine);
            }
            self.driver.poll(&mut self.world);
        }
    }

    /// Gives the framework work, and lets a fault follow while its calls are on their way.
    fn step(&mut self) {
        self.driver.act(&mut self.world);
        let soon_ms = self.rng.exponential(8);
        self.world.run_until(self.world.now_ms() + soon_ms);
        match self.rng.below(20) {
            0..2 => self.driver.restart(),
            2..7 if self.absent.is_none() => self.remove_machine(),
            7..9 if self.has_partitions => self.split(),
            9 if self.has_partitions => self.world.network.mend_all(),
            10 => {
                let (loss, reorder) = (0.05 * self.rng.unit(), 0.3 * self.rng.unit());
                self.world.network.weather =
                    NetworkConditions { loss, reorder, duplicate: 0.05, ..NetworkConditions::FAIR };
            }
            _ => {}
        }
        let pause_ms = self.rng.exponential(1_200);
        self.pass(pause_ms);
    }

    /// Kills or pauses the framework's peer, its leader or any machine.
    fn remove_machine(&mut self) {
        let leader =
            settles::reader(&self.world).and_then(|view| view.framework(NAME).ok()).map(|one| one.summary.leader);
        let machine = match self.rng.below(4) {
            0 => self.driver.peer(),
            1 => None,
            _ => self.world.machines.iter().position(|machine| Some(&machine.name) == leader.as_ref()),
        };
        let machine = machine.unwrap_or_else(|| self.rng.below(self.world.machines.len() as u64) as usize);
        let ms = if self.rng.chance(0.4) { self.rng.between(100, 3_000) } else { self.rng.between(8_000, 20_000) };
        match self.rng.below(5) {
            0 => self.world.pause(machine, ms),
            kind => self.world.crash(machine, kind > 2),
        }
        self.absent = Some((machine, self.world.now_ms() + ms));
        self.were_absent.insert(self.world.machines[machine].name.clone());
    }

    fn split(&mut self) {
        self.world.network.mend_all();
        let sides: Vec<bool> = self.world.machines.iter().map(|_| self.rng.chance(0.5)).collect();
        for (from, side) in sides.iter().enumerate() {
            let others = sides.iter().enumerate().filter(|(_, other)| *other != side);
            others.for_each(|(to, _)| self.world.network.cut(from, to));
        }
        self.world.notice_cuts();
    }

    fn heal(&mut self) {
        self.world.network.weather = NetworkConditions::FAIR;
        self.world.network.mend_all();
        self.world.resume_all();
        (0..self.world.machines.len()).for_each(|machine| self.world.start(machine));
        self.pass(12_000);
    }

    /// Repeats `step` until it returns nothing to wait for.
    fn wait(&mut self, what: &str, step: impl Fn(&mut Self) -> Vec<String>) -> Result<(), String> {
        let until_ms = self.world.now_ms() + SETTLING_MS_MAX;
        loop {
            let mut left = step(self);
            if left.is_empty() {
                return Ok(());
            }
            if self.world.now_ms() > until_ms || !self.world.promises.is_kept() {
                left.truncate(settles::DIFFERENCES_MAX);
                let listing = settles::reader(&self.world).map(|view| view.framework(NAME).map(|one| one.summary));
                return Err(format!("{what}: {left:?}; the framework is {listing:?}"));
            }
            self.pass(500);
        }
    }

    fn containers(&self) -> Vec<String> {
        let live = self.world.machines.iter().flat_map(|machine| machine.executor.live.values());
        live.map(|container| container.spec.task.slot.clone()).collect()
    }

    fn finish(&mut self) -> Result<(), String> {
        self.wait("tasks without an end", |trial| {
            trial.driver.kill_endless(&mut trial.world);
            trial.driver.unfinished()
        })?;
        // After a partition, a task may have been accepted again under an id that has had its end.
        if !self.has_partitions {
            self.wait("containers that outlive their end", |trial| trial.containers())?;
            self.wait("acknowledged tasks that peers still hold", |trial| {
                let app = AppId::of_framework(NAMESPACE, NAME);
                let tables = trial.world.machines.iter().filter_map(|one| one.brain.as_ref()?.framework_table(&app));
                tables
                    .map(|table| table.task_count())
                    .filter(|count| *count > 0)
                    .map(|count| count.to_string())
                    .collect()
            })?;
            self.check_runs()?;
        }
        if self.driver.was_closed && !self.has_partitions {
            return Err("the framework disappeared while it was in contact".into());
        }
        self.driver.act(&mut self.world);
        self.pass(1_000);
        let until_ms = self.world.now_ms() + SETTLING_MS_MAX;
        while (self.driver.close(&mut self.world) || !self.containers().is_empty()) && self.world.now_ms() < until_ms {
            self.world.run_until(self.world.now_ms() + 500);
        }
        match self.containers() {
            left if left.is_empty() && !self.driver.close(&mut self.world) => Ok(()),
            left => Err(format!("the framework does not close, or leaves containers behind: {left:?}")),
        }
    }

    /// Compares each task's ends with its containers.
    fn check_runs(&self) -> Result<(), String> {
        let runs: BTreeMap<&str, &[Run]> =
            self.world.promises.history.all().map(|(task, runs)| (task.slot.as_str(), runs)).collect();
        for (id, job) in &self.driver.jobs {
            let (runs, Some(end)) = (runs.get(id.as_str()).copied().unwrap_or_default(), job.ends.first()) else {
                continue;
            };
            let is_true = match end.state {
                TaskState::Exited => runs.iter().any(|run| run.ended.is_some_and(|(_, code)| code == end.exit_code)),
                TaskState::Lost => end.machine.as_ref().is_some_and(|machine| self.were_absent.contains(machine)),
                _ => true,
            };
            let is_consistent =
                job.ends.iter().all(|other| (other.state, other.exit_code) == (end.state, end.exit_code));
            if runs.len() > 1 || !is_true || !is_consistent {
                return Err(format!("{id} had the containers {runs:?} and the ends {:?}", job.ends));
            }
        }
        Ok(())
    }
}
