//! The phase of `resources: auto`. Under random faults, the use and the bounds of two services change, and their tasks
//! must stay within the capacity of the machines and within a hard limit. Afterwards a service that is killed for memory
//! must get enough, and must keep running when its size fits nowhere.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use std::collections::BTreeSet;

use rialto_protocol::base::ids::{ChangeId, ClaimId};
use rialto_protocol::base::injected_bug::ResizeBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::auto_resources::AutoResources;
use rialto_protocol::model::namespace::Quota;
use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{Pace, Resources, Sequence, ServiceSpec};

use crate::executor::Container;
use crate::invariants::{HARD_LIMIT, RESIZES, SETTLES, Violation, settles};
use crate::phase::{Phase, app_of};
use crate::rng::SimRng;
use crate::tenants;
use crate::test_cluster::service;
use crate::usage::Usage;
use crate::world::World;

const MIB: u64 = 1 << 20;
const NAMESPACE: &str = "fitted";
/// The apps that change during the faults.
const APPS: [&str; 2] = ["fitted-a", "fitted-b"];
/// The app that is checked after them.
const GROWER: &str = "grower";
/// The namespace's limit on memory. The two apps can ask for more.
const LIMIT: u64 = 1_024 * MIB;
/// The share of the eligible seeds that run the phase.
const SHARE: f64 = 0.3;

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<ResizeBug>) -> Vec<Violation> {
    let mut world = World::new(seed, 3 + (seed % 3) as usize);
    world.minority_hold_ms = Some(3_000);
    world.gather();
    if !exercise(&mut world, seed, bug) {
        world.promises.broken(SETTLES, world.now_ms(), "a new cluster refused the phase's services".into());
    }
    world.promises.violations().to_vec()
}

/// Gives a service `resources: auto`. An amount of 0 is no bound.
pub fn with_bounds(mut service: ServiceSpec, min: Resources, max: Resources) -> ServiceSpec {
    let mut options = service.options().clone();
    options.resources = Some(AutoResources::new(min, max));
    service.set_options(options);
    service
}

impl World {
    /// Runs the phase in some seeds, on a settled cluster.
    pub(crate) fn exercise_resizes(&mut self, seed: u64) {
        if self.promises.is_kept() && self.plant.is_none() && SimRng::new(seed, "has resizes").chance(SHARE) {
            exercise(self, seed, None);
        }
    }
}

/// The bug that every daemon gets.
struct Resizes(Option<ResizeBug>);

fn exercise(world: &mut World, seed: u64, bug: Option<ResizeBug>) -> bool {
    let mut phase = Phase::new(world, SimRng::new(seed, "resizes"), Resizes(bug));
    let Some(&at) = phase.machines.first() else { return false };
    if !phase.create_namespace(at) {
        return false;
    }
    APPS.into_iter().for_each(|app| phase.deploy(at, app, Resources::default(), Sequence::StopFirst));
    phase.repeat(24, 2_500, Phase::<Resizes>::step);
    phase.end_faults();
    phase.allow(5_000);
    let is_checked = phase.clear(at, &APPS) && phase.check_growth(at);
    phase.clear(at, &[GROWER]);
    is_checked || !phase.world.promises.is_kept()
}

impl Phase<'_, Resizes> {
    fn create_namespace(&mut self, at: usize) -> bool {
        let mut quota = Quota::default();
        quota.limit.set(MEMORY_BYTES, LIMIT);
        if self.rng.chance(0.5) {
            let requests = settles::look(self.world, at).map(|view| view.hard_limit_requests(NAMESPACE, &quota.limit));
            quota.hard = requests.is_some_and(|all| all.iter().all(|one| self.world.request_rights(at, one).is_some()));
        }
        if quota.hard {
            self.world.promises.hard_limits.enforce(NAMESPACE, quota.limit.clone());
        }
        self.send(at, tenants::set_quota(NAMESPACE, quota.clone()));
        self.wait(10_000, |phase| tenants::is_known(phase.world, NAMESPACE, &quota))
    }

    /// Deploys three tasks that state 32 MiB, as their reservation and as their limit.
    fn deploy(&mut self, at: usize, app: &str, min: Resources, order: Sequence) {
        let (reservations, limits) = (Resources::of(10, 32 * MIB), Resources([(MEMORY_BYTES.into(), 32 * MIB)].into()));
        let mut main = ServiceSpec { reservations, limits, ..service(3, 0) };
        main.rollout.update = Some(Pace { order, ..Pace::unsaid() });
        let (change, spec) = (ChangeId(self.rng.bytes()), app_of(with_bounds(main, min, Resources::default())));
        let request = Request::Deploy { change, author: "trial".into(), app: app.into(), spec };
        self.send(at, tenants::scoped(NAMESPACE, request));
    }

    fn set_use(&mut self, app: &str, bytes: u64) {
        self.world.set_usage(app, "main", move |_, _| Usage::new(5, bytes));
    }

    fn inject(&mut self) {
        if let Some(bug) = self.state.0 {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectResizeBug(bug)));
        }
    }

    fn step(&mut self) {
        self.inject();
        let result = self.world.promises.hard_limits.check(NAMESPACE, &self.world.machines);
        self.world.promises.judge(HARD_LIMIT, self.world.now_ms(), result);
        let (at, app, either) = (self.any_machine(), APPS[self.rng.below(2) as usize], self.rng.chance(0.5));
        match self.rng.below(16) {
            0..3 => {
                let bytes = self.rng.between(8, 250) * MIB;
                self.set_use(app, bytes);
            }
            3..8 => {
                let min = Resources::of(self.rng.between(0, 2_500), self.rng.between(0, 300) * MIB);
                self.deploy(at, app, min, if either { Sequence::StartFirst } else { Sequence::StopFirst });
            }
            8 => self.split(),
            9 => self.world.network.mend_all(),
            10..12 => self.crash(at, either),
            12..14 => self.start_all(),
            14 => self.pause(at),
            _ => self.degrade_network(),
        }
    }

    /// Removes apps, and returns whether their tasks have ended.
    fn clear(&mut self, at: usize, apps: &[&str]) -> bool {
        for app in apps {
            let (change, app) = (ChangeId(self.rng.bytes()), app.to_string());
            self.send(at, tenants::scoped(NAMESPACE, Request::Remove { change, author: "trial".into(), app }));
        }
        self.wait(60_000, |phase| tenants::running(phase.world, NAMESPACE).next().is_none())
    }

    /// The claims of the running containers of [`GROWER`] that meet a condition.
    fn growers(&self, condition: impl Fn(&Container) -> bool) -> BTreeSet<ClaimId> {
        let live = self.machines.iter().flat_map(|at| &self.world.machines[*at].executor.live);
        let own =
            live.filter(|(_, one)| one.spec.task.app.name == GROWER && one.phase == crate::executor::Phase::Running);
        own.filter(|(_, one)| condition(one)).map(|(claim, _)| *claim).collect()
    }

    /// Returns `false` if the cluster is too full for the check.
    fn check_growth(&mut self, at: usize) -> bool {
        let has_room = |at: &usize| {
            self.world.promises.capacity.has_room(*at, &self.world.machines[*at].capacity, &Resources::of(0, LIMIT))
        };
        if !self.machines.iter().all(has_room) {
            return false;
        }
        self.inject();
        self.deploy(at, GROWER, Resources::default(), Sequence::StopFirst);
        if !self.wait(30_000, |phase| phase.growers(|_| true).len() == 3) {
            return false;
        }
        let used = self.rng.between(40, 150) * MIB;
        self.set_use(GROWER, used);
        if !self.wait(60_000, |phase| phase.growers(|one| one.spec.limits.get(MEMORY_BYTES) >= used).len() == 3) {
            self.fail(format!("does not get the {used} bytes that its tasks use"));
        }
        let before = self.growers(|_| true);
        self.deploy(at, GROWER, Resources::of(1_000_000, 0), Sequence::StopFirst);
        if self.wait(40_000, |phase| phase.growers(|_| true) != before) {
            self.fail("lost a task although its new size fits nowhere".into());
        }
        true
    }

    fn fail(&mut self, text: String) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(RESIZES, self.world.now_ms(), format!("app {GROWER} {text}"));
        }
    }
}
