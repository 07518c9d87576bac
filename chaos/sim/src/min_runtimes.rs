//! The phase of minimum run times. One namespace fills the cluster. Work of a higher priority, and that of a namespace
//! with a lower share, then waits under random faults. Neither may preempt a task.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::OutageBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::ServiceSpec;
use rialto_protocol::model::namespace::{Namespace, Policy};
use rialto_protocol::view::TaskFilter;

use crate::invariants::settles::look;
use crate::invariants::{MIN_RUNTIME, Violation};
use crate::oracle::AppEdit;
use crate::phase::{Phase, app_of};
use crate::rng::SimRng;
use crate::tenants::scoped;
use crate::test_cluster::{TestCluster, service};
use crate::world::World;

const PROTECTED: &str = "lasting";
const RIVAL: &str = "brief";
const TRAINING: &str = "training";
/// It is longer than the phase.
const MIN_RUNTIME_MS: u64 = 86_400_000;
const TASK_MILLIS: u64 = 1_000;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<OutageBug>) -> Vec<Violation> {
    let mut world = TestCluster::new(seed, 3 + (seed % 3) as usize).world;
    if !world.contest_min_runtime(seed, bug) {
        world.promises.broken(MIN_RUNTIME, world.now_ms(), "a new cluster refused a minimum run time".into());
    }
    world.promises.violations().to_vec()
}

/// The request for a namespace without a quota, whose tasks have this minimum run time.
pub fn set_min_runtime(name: &str, min_runtime_ms: u64) -> Request {
    let mut namespace = Namespace::new(name);
    namespace.policy = Policy::unrestricted();
    namespace.policy.min_runtime_ms = min_runtime_ms;
    Request::SetNamespace(namespace)
}

impl World {
    /// Runs the phase on a settled cluster in some seeds, and adds any violation to [`World::promises`].
    pub(crate) fn exercise_min_runtimes(&mut self, seed: u64) {
        let is_sound = self.plant.is_none() && self.machines.iter().all(|machine| machine.hostile.is_none());
        if is_sound && self.promises.is_kept() && SimRng::new(seed, "has minimum run times").chance(0.2) {
            self.contest_min_runtime(seed, None);
        }
    }

    /// Returns `false` if the cluster refuses the setting, or if a guarantee might rightly preempt tasks.
    fn contest_min_runtime(&mut self, seed: u64, bug: Option<OutageBug>) -> bool {
        let mut phase = Phase::new(self, SimRng::new(seed, "minimum run times"), Contest { bug });
        let Some(&at) = phase.machines.first() else { return false };
        if phase.has_guaranteed_work(at) {
            return false;
        }

        phase.send(at, set_min_runtime(PROTECTED, MIN_RUNTIME_MS));
        phase.send(at, set_min_runtime(RIVAL, 0));
        if !phase.wait(10_000, |phase| phase.knows_namespaces()) {
            return false;
        }

        let tasks = 8 * phase.machines.len() as u32;
        phase.deploy_tenant(PROTECTED, TRAINING, service(tasks, TASK_MILLIS));
        phase.allow(15_000);

        phase.inject_bug();
        phase.deploy_tenant(PROTECTED, "urgent", ServiceSpec { priority: 50, ..service(2, TASK_MILLIS) });
        phase.deploy_tenant(RIVAL, "ping", service(2, TASK_MILLIS));
        phase.allow(10_000);

        phase.repeat(6, 3_000, |phase| {
            let machine = phase.any_machine();
            match phase.rng.below(6) {
                0 => phase.crash(machine, false),
                1 => phase.pause(machine),
                2 => phase.split(),
                3 => phase.degrade_network(),
                _ => phase.start_all(),
            }
        });
        phase.end_faults();
        phase.allow(20_000);

        if let Some(task) = phase.preempted_task() {
            let text = format!("{task} was preempted within its minimum run time");
            phase.world.promises.broken(MIN_RUNTIME, phase.world.now_ms(), text);
        }
        true
    }
}

/// The state of the phase.
struct Contest {
    bug: Option<OutageBug>,
}

impl Phase<'_, Contest> {
    fn has_guaranteed_work(&self, at: usize) -> bool {
        let Some(view) = look(self.world, at) else { return true };
        let mut guaranteed = view.namespaces().filter(|namespace| !namespace.quota.guaranteed.0.is_empty());
        guaranteed.any(|namespace| !view.in_namespace(&namespace.name).apps().is_empty())
    }

    fn knows_namespaces(&self) -> bool {
        let mut views = self.machines.iter().map(|at| look(self.world, *at));
        views.all(|view| view.is_some_and(|view| view.namespace(PROTECTED).and(view.namespace(RIVAL)).is_some()))
    }

    fn deploy_tenant(&mut self, namespace: &str, app: &str, spec: ServiceSpec) {
        let at = self.any_machine();
        let request = AppEdit::Deploy(app_of(spec)).request(ChangeId(self.rng.bytes()), app);
        self.send(at, scoped(namespace, request));
    }

    fn inject_bug(&mut self) {
        if let Some(bug) = self.state.bug {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectOutageBug(bug)));
        }
    }

    /// A protected task that had started, and that some peer knows to be preempted.
    fn preempted_task(&self) -> Option<String> {
        let filter = TaskFilter { all: true, ..TaskFilter::default() };
        let views = self.machines.iter().filter_map(|at| look(self.world, *at));
        let rows: Vec<_> = views.flat_map(|view| view.in_namespace(PROTECTED).tasks(&filter)).collect();
        rows.into_iter().find(|row| row.state == "preempted" && row.started_at.is_some()).map(|row| row.task)
    }
}
