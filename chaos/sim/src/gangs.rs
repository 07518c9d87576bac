//! The phase of a gang that restarts together. Its members fail and finish under random faults. Afterwards, all members
//! must belong to one attempt and know each other's addresses, and the job must finish when they all succeed.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::base::injected_bug::GangBug;
use rialto_protocol::event::Input;
use rialto_protocol::model::{Restart, ServiceSpec, TaskSpec};

use crate::executor::{self, ContainerStep};
use crate::injected_bug::InjectedBug;
use crate::invariants::{GANG_ROUNDS, Violation};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "crew";
const SIZE: u32 = 3;
/// The time within which the gang must be whole without faults, in ms. It covers the longest back-off, and the expiry of
/// claims that wait for a former steward.
const WHOLE_MS: u64 = 150_000;

/// The state of the phase.
struct Crew {
    /// The attempts in which the last member has succeeded before the others.
    early: BTreeSet<u32>,
    bug: Option<GangBug>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), |world, seed| world.run_gang(seed, None))
}

/// Like [`run`], with a bug in the handling of gangs.
pub fn run_with(seed: u64, bug: GangBug) -> Vec<Violation> {
    let mut world = World::new(seed, 3);
    world.gather();
    world.run_gang(seed, Some(bug));
    world.promises.violations().to_vec()
}

/// Makes a service a gang that restarts together.
pub fn restarting_together(mut service: ServiceSpec) -> ServiceSpec {
    let mut options = service.container.options().clone();
    options.restart_together = true;
    service.container.set_options(options);
    ServiceSpec { gang: true, ..service }
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster of honest machines.
    pub(crate) fn exercise_gangs(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        if is_sound && self.promises.is_kept() && SimRng::new(seed, "has gang rounds").chance(0.4) {
            self.run_gang(seed, None);
        }
    }

    /// Makes the command of a running task exit.
    pub fn exit_task(&mut self, machine: usize, claim: ClaimId, code: i32) {
        self.container_moves(machine, self.machines[machine].boot, claim, ContainerStep::End { code });
    }

    /// Adds any violation to [`World::promises`]. Returns `false` if the gang does not start.
    fn run_gang(&mut self, seed: u64, bug: Option<GangBug>) -> bool {
        self.promises.gangs.expect(APP, "main", SIZE);
        let mut phase = Phase::new(self, SimRng::new(seed, "gang rounds"), Crew { early: BTreeSet::new(), bug });
        let Some(&at) = phase.machines.first() else { return false };
        let job = ServiceSpec { restart: Restart::OnFailure, lost_after_ms: Some(2_000), ..service(SIZE, 1) };
        let change = ChangeId(phase.rng.bytes());
        phase.send_deploy(at, change, APP, restarting_together(job));
        if !phase.wait(30_000, |phase| phase.members().len() == SIZE as usize) {
            return false;
        }
        phase.repeat(12, 3_000, Phase::disturb);
        phase.end_faults();
        // A gang may look whole before its steward has learnt of a failure or of the other side of a partition.
        phase.allow(20_000);
        if !phase.wait(WHOLE_MS, |phase| phase.flaw().is_none()) {
            if let Some(flaw) = phase.flaw() {
                phase.fail(&flaw);
            }
            return true;
        }
        phase.members().into_iter().for_each(|(machine, claim, _)| phase.world.exit_task(machine, claim, 0));
        if phase.wait(10_000, |phase| !phase.members().is_empty()) {
            phase.fail("started again after all its members had succeeded");
        }
        true
    }
}

impl Phase<'_, Crew> {
    /// The running members, each with its machine.
    fn members(&self) -> Vec<(usize, ClaimId, TaskSpec)> {
        let mut members = Vec::new();
        for (at, machine) in self.world.machines.iter().enumerate() {
            let of_app = machine.executor.live.iter().filter(|(_, one)| one.spec.task.app.name == APP);
            let running = of_app.filter(|(_, one)| one.phase == executor::Phase::Running);
            members.extend(running.map(|(claim, one)| (at, *claim, TaskSpec::clone(&one.spec))));
        }
        members
    }

    fn disturb(&mut self) {
        if let Some(bug) = self.state.bug {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectGangBug(bug)));
        }
        let (machine, members) = (self.any_machine(), self.members());
        let member = members.get(self.rng.below(SIZE.into()) as usize);
        match (self.rng.below(10), member) {
            (0, Some((at, claim, spec))) if spec.task.slot == SIZE.to_string() => {
                self.state.early.insert(spec.attempt);
                self.world.exit_task(*at, *claim, 0);
            }
            (0..=2, Some((at, claim, _))) => self.world.exit_task(*at, *claim, 1),
            (3, _) => self.crash(machine, false),
            (4, _) => self.crash(machine, true),
            (5, _) => self.pause(machine),
            (6, _) => self.split(),
            (7, _) => self.degrade_network(),
            _ => self.start_all(),
        }
    }

    /// Describes why the running members are not one whole gang.
    fn flaw(&self) -> Option<String> {
        let members = self.members();
        let Some((.., first)) = members.iter().find(|(.., spec)| spec.task.slot == "1") else {
            return Some("runs without its first member".into());
        };
        let variable = |spec: &TaskSpec, name: &str| spec.environment.get(name).cloned().unwrap_or_default();
        let listed = variable(first, "RIALTO_GANG_ADDRESSES");
        let mut absent: BTreeMap<String, &str> =
            (0..SIZE).map(|rank| rank.to_string()).zip(listed.split(',')).collect();
        for (.., spec) in &members {
            let address = absent.remove(&variable(spec, "RIALTO_GANG_RANK"));
            if spec.attempt != first.attempt
                || address != Some(variable(spec, "RIALTO_ADDRESS").as_str())
                || variable(spec, "RIALTO_GANG_FIRST_ADDRESS") != variable(first, "RIALTO_ADDRESS")
                || variable(spec, "RIALTO_GANG_ADDRESSES") != listed
            {
                return Some(format!("runs {}, which did not start with the first member", spec.task));
            }
        }
        if self.state.early.contains(&first.attempt) {
            absent.remove(&(SIZE - 1).to_string());
        }
        absent.into_keys().next().map(|rank| format!("runs without rank {rank}"))
    }

    fn fail(&mut self, text: &str) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(GANG_ROUNDS, self.world.now_ms(), format!("gang {APP} {text}"));
        }
    }
}
