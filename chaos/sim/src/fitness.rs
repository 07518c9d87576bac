//! The phase of unfit machines: machines lose and regain abilities while a service is scaled and the network splits.
//! A machine accepts no task that needs an ability which it lacks. Once all are fit again, every replica runs.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::Input;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::fitness::Ability;
use rialto_protocol::view::TaskFilter;

use crate::executor;
use crate::injected_bug::InjectedBug;
use crate::invariants::settles::look;
use crate::invariants::{FIT_MACHINES, Violation};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "proven";
const REPLICAS: u32 = 6;
/// The time within which all replicas must run without faults, in ms.
const WITHIN_MS: u64 = 120_000;

/// The state of the phase.
#[derive(Default)]
struct Lacks {
    /// The machines that lack an ability which the service needs, each with the claims that it had accepted before.
    unfit: BTreeMap<usize, BTreeSet<String>>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), World::run_lacks)
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster of honest machines.
    pub(crate) fn exercise_fitness(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        if is_sound && self.promises.is_kept() && SimRng::new(seed, "has lacks").chance(0.2) {
            self.run_lacks(seed);
        }
    }

    /// Adds any violation to [`World::promises`]. Returns `false` if the service does not start.
    fn run_lacks(&mut self, seed: u64) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "lacks"), Lacks::default());
        let Some(&at) = phase.machines.first() else { return false };
        let change = ChangeId(phase.rng.bytes());
        phase.send_deploy(at, change, APP, service(REPLICAS, 1));
        if !phase.wait(30_000, |phase| phase.replicas_running() == REPLICAS as usize) {
            return false;
        }

        phase.repeat(16, 1_500, Phase::vary_fitness);
        phase.check_unfit();

        phase.end_faults();
        for machine in phase.machines.clone() {
            phase.make_fit(machine);
        }
        phase.scale_to(REPLICAS);
        phase.allow(10_000);
        if !phase.wait(WITHIN_MS, |phase| phase.replicas_running() == REPLICAS as usize) {
            let text =
                format!("{APP} has {} of {REPLICAS} tasks although all machines are fit", phase.replicas_running());
            phase.world.promises.broken(FIT_MACHINES, phase.world.now_ms(), text);
        }
        true
    }
}

impl Phase<'_, Lacks> {
    fn replicas_running(&self) -> usize {
        let live = self.machines.iter().flat_map(|at| self.world.machines[*at].executor.live.values());
        live.filter(|one| one.spec.task.app.name == APP && one.phase == executor::Phase::Running).count()
    }

    fn vary_fitness(&mut self) {
        self.check_unfit();

        let machine = self.any_machine();
        match self.rng.below(9) {
            0 => self.make_unfit(machine, Ability::Containers),
            1 | 2 => self.make_unfit(machine, Ability::TaskNetwork),
            3 => self.make_fit(machine),
            4 => self.split(),
            5 => self.end_faults(),
            _ => {
                let replicas = self.rng.between(1, REPLICAS.into()) as u32;
                self.scale_to(replicas);
            }
        }
    }

    fn make_unfit(&mut self, machine: usize, ability: Ability) {
        let Some(view) = look(self.world, machine) else { return };
        let rows = view.tasks(&TaskFilter { all: true, ..TaskFilter::default() });
        let claims = rows.into_iter().filter_map(|row| row.claim).collect();

        let id = self.world.machines[machine].id;
        self.world.tell(machine, Input::Tried { ability, result: Err("a piece is missing; add it".into()) });

        // A machine without a task network does not miss it.
        if look(self.world, machine).is_some_and(|view| !view.lacks(&id).is_empty()) {
            self.state.unfit.entry(machine).or_insert(claims);
        }
    }

    fn make_fit(&mut self, machine: usize) {
        self.state.unfit.remove(&machine);
        Ability::ALL.into_iter().for_each(|ability| self.world.tell(machine, Input::Tried { ability, result: Ok(()) }));
    }

    /// All requests go to one machine, so that the last one wins.
    fn scale_to(&mut self, replicas: u32) {
        let change = ChangeId(self.rng.bytes());
        let request = Request::Scale { change, author: "trial".into(), app: APP.into(), service: None, replicas };
        self.send(self.machines[0], request);
    }

    fn check_unfit(&mut self) {
        let has_new_task = |(machine, earlier): &(&usize, &BTreeSet<String>)| {
            let mut live = self.world.machines[**machine].executor.live.iter();
            live.any(|(claim, one)| one.spec.task.app.name == APP && !earlier.contains(&claim.hex()))
        };
        if let Some((machine, _)) = self.state.unfit.iter().find(has_new_task) {
            let text = format!("m{machine} has accepted a task of {APP} although it lacks an ability for it");
            self.world.promises.broken(FIT_MACHINES, self.world.now_ms(), text);
        }
    }
}
