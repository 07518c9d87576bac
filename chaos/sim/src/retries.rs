//! The phase of retries. The tasks of an array succeed and fail, while users retry it and deploy other limits through
//! any peer, and daemons crash and pause. A task that every peer shows as succeeded must not start again, and the retries
//! must bring the run to its success.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::BTreeMap;

use rialto_protocol::api::{JobRun, JobState};
use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::base::injected_bug::RetryBug;
use rialto_protocol::event::{ClientRequest, Input, Retry, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::{Restart, ServiceSpec};

use crate::executor;
use crate::invariants::settles::look;
use crate::invariants::{FINISHED, SETTLES, Violation};
use crate::phase::{IGNORED, Phase};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "sweep";
const JOB: &str = "sweep.main";
const SIZE: u32 = 6;
/// No deadline and no delay for a lost machine ends within the phase, in ms.
const LONG_MS: u64 = 86_400_000;
/// The number of rounds, five seconds apart, within which retries must finish the run without faults.
const ROUNDS_MAX: usize = 30;

/// The state of the phase.
struct Sweep {
    /// By slot, the number of starts of each task that every peer has shown as succeeded.
    succeeded: BTreeMap<String, usize>,
    bug: Option<RetryBug>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<RetryBug>) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    world.gather();
    if !world.run_retries(seed, bug) {
        world.promises.broken(SETTLES, world.now_ms(), format!("{JOB} did not start on a new cluster"));
    }
    world.promises.violations().to_vec()
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster of honest machines.
    pub(crate) fn exercise_retries(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        if is_sound && self.promises.is_kept() && SimRng::new(seed, "has retries").chance(0.3) {
            self.run_retries(seed, None);
        }
    }

    /// Adds any violation to [`World::promises`]. Returns `false` if the array does not start.
    fn run_retries(&mut self, seed: u64, bug: Option<RetryBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "retries"), Sweep { succeeded: BTreeMap::new(), bug });
        let Some(&first) = phase.machines.first() else { return false };
        phase.deploy_sweep(first);

        // A peer that does not know the app would deploy it as a new one.
        let has_begun = |run: Option<JobRun>| run.is_some_and(|run| run.counts.running == SIZE);
        if !phase.wait(30_000, |phase| phase.machines.iter().all(|at| has_begun(phase.sweep_at(*at)))) {
            return false;
        }

        phase.repeat(24, 1_500, Phase::disturb_sweep);
        phase.end_faults();

        for _ in 0..ROUNDS_MAX {
            phase.check_sweep();
            if phase.state.succeeded.len() == SIZE as usize || !phase.world.promises.is_kept() {
                break;
            }
            for (machine, claim, _) in phase.sweep_tasks() {
                phase.world.exit_task(machine, claim, 0);
            }
            phase.retry_sweep(first);
            phase.allow(5_000);
        }
        if phase.state.succeeded.len() < SIZE as usize && phase.world.promises.is_kept() {
            let counts = phase.sweep_at(first).map(|run| run.counts);
            let text = format!("retries have not finished {JOB}: {counts:?}");
            phase.world.promises.broken(SETTLES, phase.world.now_ms(), text);
        }

        // Neither a retry nor another limit has anything left to run.
        phase.retry_sweep(first);
        phase.deploy_sweep(first);
        phase.allow(10_000);
        phase.check_sweep();
        true
    }
}

impl Phase<'_, Sweep> {
    fn disturb_sweep(&mut self) {
        self.check_sweep();
        let at = self.any_machine();
        match self.rng.below(10) {
            0..4 => self.end_sweep_task(),
            4..6 => self.retry_sweep(at),
            6 => self.deploy_sweep(at),
            7 => self.crash(at, false),
            8 => self.pause(at),
            _ => self.start_all(),
        }
    }

    /// Deploys the array with a new deadline.
    fn deploy_sweep(&mut self, at: usize) {
        if let Some(bug) = self.state.bug {
            self.world.tell(at, Input::InjectRetryBug(bug));
        }

        let mut job = ServiceSpec { restart: Restart::No, lost_after_ms: Some(LONG_MS), ..service(SIZE, 1) };
        job.batch.deadline_ms = Some(LONG_MS + self.rng.below(LONG_MS));
        let change = ChangeId(self.rng.bytes());
        self.send_deploy(at, change, APP, job);
    }

    /// Retries the tasks that one peer shows as failed, as its API would. Some requests are sent twice.
    fn retry_sweep(&mut self, at: usize) {
        let Some(selection) = look(self.world, at).and_then(|view| view.tasks_to_retry(JOB, false).ok()) else {
            return;
        };
        let memory_bytes = self.rng.chance(0.5).then(|| self.rng.between(2, 8) << 20);
        let retry = Retry { tasks: selection.tasks, memory_bytes, deadline_ms: None };

        let change = ChangeId(self.rng.bytes());
        let times = if self.rng.chance(0.3) { 2 } else { 1 };
        for _ in 0..times {
            let scope = Scope::administrator("trial");
            let action = ServiceAction::Retry(retry.clone());
            self.world.submit(at, IGNORED, ClientRequest::Services { scope, change, app: APP.into(), action });
        }
    }

    /// Lets one task succeed or fail. Two copies of a task could end differently, and both results would be true.
    fn end_sweep_task(&mut self) {
        let tasks = self.sweep_tasks();
        let Some((machine, claim, slot)) = self.rng.pick(&tasks).cloned() else { return };
        if tasks.iter().filter(|(.., other)| *other == slot).count() == 1 {
            let code = i32::from(self.rng.chance(0.6));
            self.world.exit_task(machine, claim, code);
        }
    }

    /// The machine, the claim and the slot of each running container.
    fn sweep_tasks(&self) -> Vec<(usize, ClaimId, String)> {
        let mut tasks = Vec::new();
        for (at, machine) in self.world.machines.iter().enumerate() {
            for (claim, container) in &machine.executor.live {
                if container.spec.task.app.name == APP && container.phase == executor::Phase::Running {
                    tasks.push((at, *claim, container.spec.task.slot.clone()));
                }
            }
        }
        tasks
    }

    fn sweep_at(&self, at: usize) -> Option<JobRun> {
        look(self.world, at)?.runs_named(JOB).pop()
    }

    fn starts_of(&self, slot: &str) -> usize {
        let mut tasks = self.world.promises.history.all();
        tasks.find(|(task, _)| task.app.name == APP && task.slot == slot).map_or(0, |(_, runs)| runs.len())
    }

    /// Reports a task that has started after its success, and notes the successes that all peers have learnt since.
    fn check_sweep(&mut self) {
        let repeated = self.state.succeeded.iter().find(|(slot, starts)| self.starts_of(slot) > **starts);
        if let Some(text) = repeated.map(|(slot, _)| format!("{JOB}.{slot} had succeeded, but was started again")) {
            self.world.promises.broken(FINISHED, self.world.now_ms(), text);
        }

        let runs: Option<Vec<JobRun>> = self.machines.iter().map(|at| self.sweep_at(*at)).collect();
        let Some(runs) = runs else { return };
        for slot in (1..=SIZE).map(|index| index.to_string()) {
            let shows_success =
                |run: &JobRun| run.tasks.iter().any(|task| task.slot == slot && task.state == JobState::Succeeded);
            if runs.iter().all(shows_success) {
                let starts = self.starts_of(&slot);
                self.state.succeeded.entry(slot).or_insert(starts);
            }
        }
    }
}
