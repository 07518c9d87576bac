//! The phase of holds. A stream of small jobs fills the cluster, and two gangs wait for the same machines. One must get a
//! hold within five minutes, and that hold must end with its steward. Both must run after the faults, unless those have
//! moved services so that a gang would not fit even without the stream.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::HoldBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_protocol::model::{Restart, ServiceSpec};
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::holds::CapacityHold;

use crate::invariants::settles::look;
use crate::invariants::{HOLDS, Violation};
use crate::phase::Phase;
use crate::rng::SimRng;
use crate::test_cluster::{TestCluster, service};
use crate::world::World;

const STREAM: &str = "stream";
const GANGS: [&str; 2] = ["large-a", "large-b"];
const GANG_SIZE: u32 = 2;
/// The size of the stream's tasks, in millicores.
const SMALL_MILLIS: u64 = 1_000;
/// The deadlines for a hold, for its end after its steward's death, and for both gangs after the faults, in ms.
const HELD_MS: u64 = 300_000;
const EXPIRED_MS: u64 = 30_000;
const STARTED_MS: u64 = 420_000;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<HoldBug>) -> Vec<Violation> {
    let mut world = TestCluster::new(seed, 3 + (seed % 3) as usize).world;
    if !world.starve_gangs(seed, bug) {
        world.promises.broken(HOLDS, world.now_ms(), "the stream did not fill a new cluster".into());
    }
    world.promises.violations().to_vec()
}

/// Returns a job of `tasks` tasks that each reserve `cpu_millis` and succeed after `run_ms`.
pub fn job(tasks: u32, cpu_millis: u64, run_ms: u64) -> ServiceSpec {
    let command = vec!["sleep".into(), run_ms.to_string()];
    ServiceSpec { command, restart: Restart::No, ..service(tasks, cpu_millis) }
}

impl World {
    /// Runs the phase on a settled cluster in some seeds, and adds any violation to [`World::promises`].
    pub(crate) fn exercise_holds(&mut self, seed: u64) {
        if self.plant.is_none() && self.promises.is_kept() && SimRng::new(seed, "has holds").chance(0.25) {
            self.starve_gangs(seed, None);
        }
    }

    /// Returns `false` if fewer than two machines have room for two of the stream's tasks.
    fn starve_gangs(&mut self, seed: u64, bug: Option<HoldBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "holds"), bug);
        if phase.machines.len() < 3 {
            return false;
        }
        phase.inject();
        let tasks = 80 * phase.machines.len() as u32;
        phase.submit_job(STREAM, job(tasks, SMALL_MILLIS, 50_000));
        phase.allow(15_000);
        let of_stream = |at: &usize| phase.world.machines[*at].executor.of_app(STREAM) as u64;
        let mut counts: Vec<u64> = phase.machines.iter().map(of_stream).collect();
        counts.sort_unstable();
        let second = counts[counts.len() - 2];
        if second >= 2 {
            phase.world.trace.line(phase.world.now_us, || "** two gangs starve".into());
            let member_millis = second * SMALL_MILLIS;
            for app in GANGS {
                phase.world.promises.gangs.expect(app, "main", GANG_SIZE);
                phase.submit_job(app, ServiceSpec { gang: true, ..job(GANG_SIZE, member_millis, 5_000) });
            }
            phase.outwait_stream(member_millis);
        }
        for app in GANGS.into_iter().chain([STREAM]) {
            let (at, change) = (phase.any_machine(), ChangeId(phase.rng.bytes()));
            phase.send(at, Request::Remove { change, author: "trial".into(), app: app.into() });
        }
        phase.allow(5_000);
        second >= 2
    }
}

impl Phase<'_, Option<HoldBug>> {
    fn submit_job(&mut self, app: &str, job: ServiceSpec) {
        let (at, change) = (self.any_machine(), ChangeId(self.rng.bytes()));
        self.send_deploy(at, change, app, job);
    }

    fn inject(&mut self) {
        if let Some(bug) = self.state {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectHoldBug(bug)));
        }
    }

    fn outwait_stream(&mut self, member_millis: u64) {
        let is_held = |phase: &Self| phase.gangs_have_run() || phase.known_holds().next().is_some();
        self.require(HELD_MS, is_held, "no capacity is held for two gangs after five minutes");
        let steward = self.known_holds().next().map(|hold| hold.steward);
        if let Some(at) = steward.and_then(|steward| self.world.machine_of(&steward)) {
            self.allow(1_000);
            self.crash(at, false);
            let has_expired = |phase: &Self| phase.known_holds().all(|hold| Some(hold.steward) != steward);
            self.require(EXPIRED_MS, has_expired, "a hold has outlived its steward");
        }
        self.repeat(5, 5_000, |phase| {
            let machine = phase.any_machine();
            match phase.rng.below(6) {
                0 => phase.crash(machine, false),
                1 => phase.pause(machine),
                2 => phase.split(),
                3 => phase.degrade_network(),
                _ => phase.start_all(),
            }
            phase.inject();
        });
        self.end_faults();
        self.inject();
        if !self.wait(STARTED_MS, Self::gangs_have_run) && self.room_for(member_millis) >= GANG_SIZE.into() {
            self.fail("a gang starves behind a stream of small jobs");
        }
        let is_over = |phase: &Self| phase.known_holds().next().is_none();
        self.require(STARTED_MS, is_over, "a hold has outlasted the wait of its gang");
    }

    /// The holds for the gangs in the view of each running peer.
    fn known_holds(&self) -> impl Iterator<Item = CapacityHold> {
        let views = self.machines.iter().filter_map(|at| look(self.world, *at));
        views.flat_map(|view| view.holds()).filter(|hold| GANGS.contains(&hold.app.name.as_str()))
    }

    fn gangs_have_run(&self) -> bool {
        GANGS.iter().all(|app| self.world.promises.history.all().any(|(task, _)| task.app.name == *app))
    }

    /// How many tasks of this size would fit without the stream. It counts containers, so no peer's view affects it.
    fn room_for(&self, cpu_millis: u64) -> u64 {
        let mut room = 0;
        for at in &self.machines {
            let machine = &self.world.machines[*at];
            let tasks = machine.executor.live.values().map(|container| &container.spec);
            let staying = tasks.filter(|spec| spec.task.app.name != STREAM);
            let reserved: u64 = staying.map(|spec| spec.reserved_cpu_millis).sum();
            room += machine.capacity.get(CPU_MILLIS).saturating_sub(reserved) / cpu_millis;
        }
        room
    }

    fn require(&mut self, within_ms: u64, condition: impl Fn(&Self) -> bool, text: &str) {
        if !self.wait(within_ms, condition) {
            self.fail(text);
        }
    }

    fn fail(&mut self, text: &str) {
        if self.world.promises.is_kept() {
            self.trace_explanations();
            self.world.promises.broken(HOLDS, self.world.now_ms(), text.into());
        }
    }

    /// Adds to the trace what the gangs' stewards tell a user.
    fn trace_explanations(&mut self) {
        let views = self.machines.iter().filter_map(|at| look(self.world, *at));
        let all = views.flat_map(|view| GANGS.map(|app| view.explain(&Subject::of(app))));
        for explanation in all.flatten().filter(|explanation| explanation.by_steward).collect::<Vec<_>>() {
            self.world.trace.line(self.world.now_us, || format!("** {explanation:?}"));
        }
    }
}
