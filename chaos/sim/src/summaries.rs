//! The phase of the summaries of use. Under random faults, every peer must learn a service's peak, and must still know
//! it after the machines that measured it have restarted.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use rialto_protocol::Input;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::SummaryBug;
use rialto_protocol::model::Resources;

use crate::injected_bug::InjectedBug;
use crate::invariants::settles::look;
use crate::invariants::{SUMMARIES, Violation, rollout};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::usage::Usage;
use crate::world::World;

const APP: &str = "gauged";
const MIB: u64 = 1 << 20;
/// The time within which every peer must know a peak without faults, in ms. It covers the five minutes over which CPU
/// use is averaged, and a change of the steward.
const WITHIN_MS: u64 = 300_000 + 150_000;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), |world, seed| world.exercise_summaries(seed, None))
}

/// Like [`run`], with a bug in the summaries.
pub fn run_with(seed: u64, bug: SummaryBug) -> Vec<Violation> {
    let mut world = World::new(seed, 3);
    world.gather();
    world.exercise_summaries(seed, Some(bug));
    world.promises.violations().to_vec()
}

impl World {
    /// Runs the phase in some of the seeds that reach it.
    pub(crate) fn maybe_exercise_summaries(&mut self, seed: u64) {
        if self.promises.is_kept() && self.plant.is_none() && SimRng::new(seed, "has summaries").chance(0.4) {
            self.exercise_summaries(seed, None);
        }
    }

    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the app does
    /// not start, or if a silent member could be its steward.
    fn exercise_summaries(&mut self, seed: u64, bug: Option<SummaryBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "summaries"), bug);
        let Some(&at) = phase.machines.first().filter(|_| phase.has_all_members()) else { return false };
        let change = ChangeId(phase.rng.bytes());
        phase.send_deploy(at, change, APP, service(2, 1));
        if !phase.wait(20_000, |phase| rollout::running(phase.world, APP, "main") == 2) {
            return false;
        }
        phase.world.set_usage(APP, "main", |_, _| Usage::new(16, 8 * MIB));
        phase.disturb_reports();
        phase.expect_use("its first peak is unknown", &Resources::of(16, 8 * MIB));

        phase.world.set_usage(APP, "main", |_, _| Usage::new(64, 2 * MIB));
        for machine in phase.machines.clone() {
            phase.crash(machine, false);
        }
        phase.start_all();
        phase.disturb_reports();
        phase.expect_use("its summary has lost a peak, or lacks the new one", &Resources::of(64, 8 * MIB));
        true
    }
}

impl Phase<'_, Option<SummaryBug>> {
    fn disturb_reports(&mut self) {
        self.repeat(10, 4_000, |phase| {
            let machine = phase.any_machine();
            match phase.rng.below(8) {
                0 => phase.crash(machine, false),
                1 => phase.pause(machine),
                2 => phase.split(),
                3 => phase.degrade_network(),
                _ => phase.start_all(),
            }
            phase.inject_summary_bug();
        });
        self.end_faults();
        self.inject_summary_bug();
    }

    fn inject_summary_bug(&mut self) {
        if let Some(bug) = self.state {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectSummaryBug(bug)));
        }
    }

    fn expect_use(&mut self, fault: &str, expected: &Resources) {
        let knows = |world: &World, at: usize| {
            let advice = look(world, at).and_then(|view| view.advice(Some(APP)));
            advice.is_some_and(|draft| draft.finish().services.iter().any(|row| row.used == *expected))
        };
        let is_known = self.wait(WITHIN_MS, |phase| phase.machines.iter().all(|at| knows(phase.world, *at)));
        if !is_known && self.world.promises.is_kept() {
            self.world.promises.broken(SUMMARIES, self.world.now_ms(), format!("app {APP}: {fault}"));
        }
    }
}
