//! The phase of a job's run. Its tasks finish, and users cancel, stop and start it, all under random faults. No peer
//! may call the run a success, and no dependent job may start, until each task has ended by itself with code 0.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::BTreeSet;

use rialto_protocol::api::JobState;
use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::base::injected_bug::ResultBug;
use rialto_protocol::event::{ClientRequest, Input, Request, ServiceAction};
use rialto_protocol::model::access::Scope;
use rialto_protocol::model::{AppSpec, Batch, Condition, Restart, ServiceSpec};

use crate::executor;
use crate::invariants::settles::look;
use crate::invariants::{RUNS_TRUE, Violation};
use crate::phase::{IGNORED, Phase};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "chain";
const FIRST: &str = "extract";
const SECOND: &str = "load";
const SIZE: u32 = 3;
/// The time within which a cancelled run must end without faults, in ms. It covers a change of the steward.
const WITHIN_MS: u64 = 90_000;
/// The ticket of the last cancellation, whose reply is read.
const TICKET: u64 = u64::MAX - 9;

/// The state of the phase.
struct Chain {
    /// The slots of the first job in which a task has ended by itself with code 0.
    finished: BTreeSet<String>,
    bug: Option<ResultBug>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<ResultBug>) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    world.gather();
    if !world.run_chain(seed, bug) {
        world.promises.broken(RUNS_TRUE, world.now_ms(), format!("a new cluster did not start {APP}"));
    }
    world.promises.violations().to_vec()
}

/// An array of which one task must wait for its turn, and a job that depends on it.
fn chain() -> AppSpec {
    let job = |count: u32| ServiceSpec { restart: Restart::No, lost_after_ms: Some(2_000), ..service(count, 1) };
    let first = ServiceSpec { batch: Batch { parallelism: SIZE - 1, ..Batch::default() }, ..job(SIZE) };
    let depends_on = [(FIRST.to_string(), Condition::ServiceCompletedSuccessfully)].into();
    let second = ServiceSpec { depends_on, ..job(1) };
    AppSpec { services: [(FIRST.to_string(), first), (SECOND.to_string(), second)].into(), single_run: false }
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster of honest machines.
    pub(crate) fn exercise_job_runs(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        if is_sound && self.promises.is_kept() && SimRng::new(seed, "has job runs").chance(0.3) {
            self.run_chain(seed, None);
        }
    }

    /// Adds any violation to [`World::promises`]. Returns `false` if the first job does not start.
    fn run_chain(&mut self, seed: u64, bug: Option<ResultBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "job runs"), Chain { finished: BTreeSet::new(), bug });
        let Some(&at) = phase.machines.first() else { return false };

        let change = ChangeId(phase.rng.bytes());
        phase.send(at, Request::Deploy { change, author: "trial".into(), app: APP.into(), spec: chain() });
        if !phase.wait(30_000, |phase| !phase.chain_tasks().is_empty()) {
            return false;
        }

        phase.repeat(14, 2_000, Phase::step_chain);
        phase.end_faults();
        phase.allow(20_000);
        phase.check_chain();

        // A cluster with an older member refuses the cancellation.
        phase.cancel_in_chain(at, TICKET, &format!("{APP}.{FIRST}"));
        phase.allow(5_000);
        let is_accepted = phase.world.answers.iter().any(|answer| answer.ticket == TICKET && answer.reply.is_ok());
        if is_accepted && !phase.wait(WITHIN_MS, |phase| phase.has_chain_ended()) {
            phase.fail_chain("has not ended after its cancellation");
        }
        phase.check_chain();
        true
    }
}

impl Phase<'_, Chain> {
    /// The running tasks of the first job, each with its machine and its slot.
    fn chain_tasks(&self) -> Vec<(usize, ClaimId, String)> {
        let mut tasks = Vec::new();
        for (at, machine) in self.world.machines.iter().enumerate() {
            for (claim, container) in &machine.executor.live {
                let task = &container.spec.task;
                if task.app.name == APP && task.service == FIRST && container.phase == executor::Phase::Running {
                    tasks.push((at, *claim, task.slot.clone()));
                }
            }
        }
        tasks
    }

    fn step_chain(&mut self) {
        self.check_chain();
        if let Some(bug) = self.state.bug {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectResultBug(bug)));
        }

        let machine = self.any_machine();
        let slot = self.rng.below(SIZE.into()) + 1;
        let service = Some(FIRST.to_string());
        match self.rng.below(14) {
            0..=3 => {
                if let Some((at, claim, slot)) = self.chain_tasks().pop() {
                    self.state.finished.insert(slot);
                    self.world.exit_task(at, claim, 0);
                }
            }
            4 => self.cancel_in_chain(machine, IGNORED, &format!("{APP}.{FIRST}.{slot}")),
            5 | 6 => self.change_chain(machine, IGNORED, ServiceAction::Stop { service }),
            7 | 8 => self.change_chain(machine, IGNORED, ServiceAction::Start { service }),
            9 => {
                let loses_power = self.rng.chance(0.5);
                self.crash(machine, loses_power);
            }
            10 => self.split(),
            11 => self.degrade_network(),
            _ => self.end_faults(),
        }
    }

    fn cancel_in_chain(&mut self, at: usize, ticket: u64, name: &str) {
        if let Some(tasks) = look(self.world, at).and_then(|view| view.tasks_to_cancel(name)) {
            self.change_chain(at, ticket, ServiceAction::Cancel { tasks });
        }
    }

    fn change_chain(&mut self, at: usize, ticket: u64, action: ServiceAction) {
        let (scope, change) = (Scope::administrator("trial"), ChangeId(self.rng.bytes()));
        self.world.submit(at, ticket, ClientRequest::Services { scope, change, app: APP.into(), action });
    }

    /// The state of the first job's run at each peer that knows it.
    fn chain_states(&self) -> Vec<JobState> {
        let views = self.machines.iter().filter_map(|at| look(self.world, *at));
        views.flat_map(|view| view.runs_named(&format!("{APP}.{FIRST}"))).map(|run| run.state).collect()
    }

    fn has_chain_ended(&self) -> bool {
        self.chain_tasks().is_empty() && self.chain_states().into_iter().all(JobState::has_ended)
    }

    fn check_chain(&mut self) {
        if self.state.finished.len() == SIZE as usize {
            return;
        }

        if self.chain_states().contains(&JobState::Succeeded) {
            self.fail_chain("counts as a success, although one of its tasks has not finished");
        }
        let has_second =
            self.world.promises.history.all().any(|(task, _)| task.app.name == APP && task.service == SECOND);
        if has_second {
            self.fail_chain("has released the job that depends on it, although one of its tasks has not finished");
        }
    }

    fn fail_chain(&mut self, text: &str) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(RUNS_TRUE, self.world.now_ms(), format!("the run of {APP}.{FIRST} {text}"));
        }
    }
}
