//! The traffic of simulated proxies, and the phase of sleeping services. Under random faults, a service with an open
//! stream must stay awake, and a held request must wake it with its dependency. Once it is stopped, nothing may wake it.
//!
//! Some seeds of the random workload end with this phase. [`run`] performs it alone on a new cluster.

use rialto_protocol::base::ids::{AppId, ChangeId};
use rialto_protocol::base::injected_bug::SleepBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::autoscale::Autoscale;
use rialto_protocol::model::route::Route;
use rialto_protocol::model::traffic::{SAMPLE_MS, Traffic};
use rialto_protocol::model::{AppSpec, Condition, ServiceSpec};

use crate::injected_bug::InjectedBug;
use crate::invariants::settles::look;
use crate::invariants::{SLEEP, Violation, rollout};
use crate::phase::{Phase, run_alone};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const APP: &str = "dozy";
/// The service's idle time, in ms.
const IDLE_MS: u64 = 4_000;
/// The number of samples within which a state must be reached without faults. It covers a change of the steward.
const WITHIN: usize = 60;

/// The state of the phase.
struct Proxies {
    app: AppId,
    /// The machine whose proxy has an open or a held request.
    busy: Option<usize>,
    bug: Option<SleepBug>,
}

/// Runs the phase on a new cluster of 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, plant: Option<InjectedBug>, trace: bool) -> Vec<Violation> {
    run_alone(seed, plant, trace, |_| (), World::exercise_sleep)
}

/// Like [`run`], with a bug in the decisions about sleep.
pub fn run_with(seed: u64, bug: SleepBug) -> Vec<Violation> {
    let mut world = World::new(seed, 3);
    world.gather();
    world.exercise_sleep_with(seed, Some(bug));
    world.promises.violations().to_vec()
}

/// Gives a service a route.
pub fn routed(mut service: ServiceSpec, host: &str) -> ServiceSpec {
    let (mut options, mut route) = (service.options().clone(), Route::new(host));
    route.port = Some(80);
    options.routes.push(route);
    service.set_options(options);
    service
}

/// Lets a service with one replica sleep.
pub fn sleepy(service: ServiceSpec, idle_ms: Option<u64>) -> ServiceSpec {
    let mut policy = Autoscale::new(0, 1, 80);
    policy.idle_ms = idle_ms;
    ServiceSpec { autoscale: Some(policy), ..service }
}

impl World {
    /// Has every daemon sample its proxy, and runs until the next sample is due. `traffic` names the machine of each entry.
    pub fn run_with_traffic(&mut self, traffic: &[(usize, Traffic)]) {
        for machine in 0..self.machines.len() {
            let own = traffic.iter().filter(|(at, _)| *at == machine).map(|(_, traffic)| traffic.clone());
            self.tell(machine, Input::Traffic(own.collect()));
        }
        self.run_until(self.now_ms() + SAMPLE_MS);
    }

    /// Runs the phase on a settled cluster, and adds any violation to [`World::promises`]. Returns `false` if the app does
    /// not start, or if a silent member keeps it awake.
    pub(crate) fn exercise_sleep(&mut self, seed: u64) -> bool {
        self.exercise_sleep_with(seed, None)
    }

    fn exercise_sleep_with(&mut self, seed: u64, bug: Option<SleepBug>) -> bool {
        let state = Proxies { app: AppId::default(), busy: None, bug };
        let mut phase = Phase::new(self, SimRng::new(seed, "sleep"), state);
        let Some(&at) = phase.machines.first() else { return false };
        if !phase.has_all_members() || !phase.deploy(at) {
            return false;
        }
        phase.disturb(15, |phase| phase.machines.iter().any(|at| phase.sleeps(*at)), "slept with an open stream");
        for _ in 0..2 {
            phase.state.busy = None;
            phase.reach("does not fall asleep", |phase| {
                phase.tasks() == 0 && phase.machines.iter().all(|at| phase.sleeps(*at))
            });
            phase.state.busy = Some(phase.any_machine());
            phase.disturb(3, |_| false, "");
            phase.reach("does not wake for a request", |phase| phase.tasks() == 2);
        }
        let (change, author, app) = (ChangeId(phase.rng.bytes()), "trial".to_string(), APP.to_string());
        phase.send(at, Request::Scale { change, author, app, service: None, replicas: 0 });
        let is_stopped = |phase: &Phase<'_, Proxies>, at: &usize| {
            let spec = look(phase.world, *at).and_then(|view| view.app_spec(APP));
            spec.is_some_and(|spec| spec.services.values().all(|service| service.replicas == 0))
        };
        phase.reach("does not stop", |phase| {
            phase.tasks() == 0 && phase.machines.iter().all(|at| is_stopped(phase, at))
        });
        phase.disturb(6, |phase| phase.tasks() > 0, "woke although it was stopped");
        true
    }
}

impl Phase<'_, Proxies> {
    /// Deploys the app and opens a stream. Returns whether its tasks run.
    fn deploy(&mut self, at: usize) -> bool {
        let web = ServiceSpec { depends_on: [("db".to_string(), Condition::ServiceHealthy)].into(), ..service(1, 1) };
        let services = [("web", routed(sleepy(web, Some(IDLE_MS)), "dozy.test")), ("db", sleepy(service(1, 1), None))];
        let spec = AppSpec { services: services.map(|(name, one)| (name.to_string(), one)).into(), single_run: false };
        let change = ChangeId(self.rng.bytes());
        self.send(at, Request::Deploy { change, author: "trial".into(), app: APP.into(), spec });
        let runs = self.wait(20_000, |phase| phase.tasks() == 2);
        let generation = look(self.world, at).and_then(|view| view.app(APP)).map_or(0, |app| app.generation);
        self.state.app = AppId { namespace: NAMESPACE.into(), name: APP.into(), generation };
        self.state.busy = Some(self.any_machine());
        runs
    }

    fn sample(&mut self) {
        if let Some(bug) = self.state.bug {
            self.machines.iter().for_each(|at| self.world.tell(*at, Input::InjectSleepBug(bug)));
        }
        let traffic = self.state.busy.map(|at| (at, Traffic::of(self.state.app.clone(), "web".into())));
        self.world.run_with_traffic(traffic.as_slice());
        self.pass(0);
    }

    fn tasks(&self) -> usize {
        rollout::running(self.world, APP, "web") + rollout::running(self.world, APP, "db")
    }

    fn sleeps(&self, at: usize) -> bool {
        look(self.world, at).is_some_and(|view| view.sleeps(&self.state.app, "web"))
    }

    /// Runs with random faults for some samples, during which `is_wrong` must never hold.
    fn disturb(&mut self, samples: usize, is_wrong: fn(&Self) -> bool, text: &str) {
        for _ in 0..samples {
            let machine = self.any_machine();
            match self.rng.below(12) {
                0 => self.crash(machine, false),
                1 => self.pause(machine),
                2 => self.split(),
                3 => self.degrade_network(),
                4 => self.start_all(),
                _ => {}
            }
            self.sample();
            if is_wrong(self) {
                self.fail(text);
            }
        }
        self.end_faults();
    }

    fn reach(&mut self, text: &str, is_reached: impl Fn(&Self) -> bool) {
        for _ in 0..WITHIN {
            if is_reached(self) || !self.world.promises.is_kept() {
                return;
            }
            self.sample();
        }
        self.fail(text);
    }

    fn fail(&mut self, text: &str) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(SLEEP, self.world.now_ms(), format!("app {APP} {text}"));
        }
    }
}
