//! Trials of the rule that a small event causes no outage. Each runs on a new cluster, and the seed draws the machines
//! and the times.

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::base::injected_bug::OutageBug;
use rialto_protocol::event::{Input, Request};
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::{Resources, ServiceSpec};

use crate::gangs::restarting_together;
use crate::holds::job;
use crate::invariants::settles::look;
use crate::invariants::{NO_OUTAGE, Violation};
use crate::mirrors::mount;
use crate::phase::Phase;
use crate::rng::SimRng;
use crate::test_cluster::{TestCluster, service};

/// The app that must not suffer, and its mirror.
const APP: &str = "shop";
const VOLUME: &str = "shop/data";
/// The longest outage that the default tolerance must cover, in ms.
const BLIP_MS_MAX: u64 = 7_000;
/// The longest pause of a service during a switchover, in ms.
const PAUSE_MS_MAX: u64 = 8_000;

type Trial<'a> = Phase<'a, ()>;
type Perform = fn(&mut Trial<'_>);

/// Runs every trial on 3 to 5 machines. Returns the violations.
pub fn run(seed: u64, bug: Option<OutageBug>) -> Vec<Violation> {
    let trials: [(OutageBug, Perform); 5] = [
        (OutageBug::LoseRoom, |trial| trial.crash_beside_pending_work()),
        (OutageBug::IgnoreTies, |trial| trial.free_room_for_two()),
        (OutageBug::StayCrowded, |trial| trial.fail_over_to_a_full_machine()),
        (OutageBug::NoPatience, |trial| trial.lose_links_briefly()),
        (OutageBug::StopUsersEarly, |trial| trial.drain_during_a_job()),
    ];
    let mut capacity = Resources::of(4_000, 8 << 30);
    capacity.set(DISK_BYTES, 100 << 30);
    let mut violations = Vec::new();
    for (_, perform) in trials.into_iter().filter(|(caught, _)| bug.is_none_or(|bug| bug == *caught)) {
        let mut world = TestCluster::with_capacity(seed, 3 + (seed % 3) as usize, &capacity).world;
        for at in 0..world.machines.len() {
            bug.into_iter().for_each(|bug| world.tell(at, Input::InjectOutageBug(bug)));
        }
        perform(&mut Phase::new(&mut world, SimRng::new(seed, "outages"), ()));
        violations.extend_from_slice(world.promises.violations());
    }
    violations
}

fn only_on(machine: usize, service: ServiceSpec) -> ServiceSpec {
    let constraints = format!("node.hostname == m{machine}").parse().into_iter().collect();
    ServiceSpec { constraints, ..service }
}

fn on_mirror(mut service: ServiceSpec) -> ServiceSpec {
    mount(&mut service, "data", 2);
    service
}

impl Trial<'_> {
    fn crash_beside_pending_work(&mut self) {
        let count = self.machines.len();
        let mut main = service(count as u32, 3_000);
        if self.rng.chance(0.5) {
            self.world.promises.gangs.expect(APP, "main", count as u32);
            main = restarting_together(main);
        }
        self.launch(APP, main);
        self.expect(20_000, |trial| trial.running(APP) == count, "the service does not start");
        self.launch("later", service(2, 2_000));
        for _ in 0..4 {
            let pause_ms = self.rng.between(3_000, 30_000);
            self.pass(pause_ms);
            let at = self.any_machine();
            let live = self.world.machines[at].executor.live.iter();
            let claim = live.filter(|(_, one)| one.spec.task.app.name == APP).map(|(claim, _)| *claim).next();
            claim.into_iter().for_each(|claim| self.world.exit_task(at, claim, 1));
            self.pass(3_000);
            self.expect(30_000, |trial| trial.running(APP) == count, "a task that restarts has lost its room");
        }
    }

    fn free_room_for_two(&mut self) {
        let machine = self.any_machine();
        for at in self.machines.clone() {
            self.launch(&format!("filler-{at}"), only_on(at, service(1, 3_500)));
        }
        self.pass(5_000);
        self.launch("earlier", service(1, 3_000));
        self.pass(5_000);
        self.launch(APP, only_on(machine, service(1, 3_000)));
        self.pass(5_000);
        let change = ChangeId(self.rng.bytes());
        self.send(0, Request::Remove { change, author: "trial".into(), app: format!("filler-{machine}") });
        self.expect(20_000, |trial| trial.running(APP) == 1, "a task that could run anywhere has taken the only room");
    }

    fn fail_over_to_a_full_machine(&mut self) {
        let Some(primary) = self.start_mirror(on_mirror(service(1, 3_000))) else { return };
        for at in self.machines.clone().into_iter().filter(|at| *at != primary) {
            self.launch(&format!("filler-{at}"), only_on(at, service(1, 3_000)));
        }
        self.pass(5_000);
        self.crash(primary, true);
        let away_ms = self.rng.between(20_000, 60_000);
        self.pass(away_ms);
        self.start_all();
        self.expect(60_000, |trial| trial.running(APP) == 1, "a mirror stays on a machine without room for its task");
    }

    fn lose_links_briefly(&mut self) {
        let Some(primary) = self.start_mirror(on_mirror(service(1, 100))) else { return };
        self.world.promises.gangs.expect("crew", "main", 3);
        self.launch("crew", restarting_together(service(3, 100)));
        self.pass(5_000);
        let before = self.world.counts.containers;
        for round in 0..6 {
            let cut = match round % 3 {
                0 => vec![primary],
                1 => vec![self.any_machine()],
                _ => self.machines.clone(),
            };
            for (one, other) in cut.iter().flat_map(|one| self.machines.iter().map(move |other| (*one, *other))) {
                if one != other {
                    self.world.network.cut(one, other);
                    self.world.network.cut(other, one);
                }
            }
            let outage_ms = if round == 0 { BLIP_MS_MAX } else { self.rng.between(1_000, BLIP_MS_MAX) };
            self.pass(outage_ms);
            let has_address = |at: &usize| {
                let apps = look(self.world, *at).map(|view| view.network_machines().others.len());
                apps.is_some_and(|others| others > 0)
            };
            let routed = self.machines.iter().filter(|at| **at != primary).all(has_address);
            self.world.network.mend_all();
            self.pass(70_000);
            if self.world.counts.containers != before || self.running(APP) != 1 || !routed && self.has_subnets() {
                return self.report(&format!("an outage of {outage_ms} ms has harmed a task"));
            }
        }
    }

    fn drain_during_a_job(&mut self) {
        let Some(primary) = self.start_mirror(on_mirror(service(1, 100))) else { return };
        let run_ms = self.rng.between(20_000, 60_000);
        let services = [("main", service(1, 100)), ("report", job(1, 100, run_ms))];
        let services = services.into_iter().map(|(name, service)| (name.to_string(), on_mirror(service))).collect();
        let spec = rialto_protocol::model::AppSpec { services, single_run: false };
        let change = ChangeId(self.rng.bytes());
        self.send(primary, Request::Deploy { change, author: "trial".into(), app: APP.into(), spec });
        self.expect(20_000, |trial| trial.running(APP) == 2, "the job does not start");
        self.send(primary, Request::Drain { on: true });
        let mut paused_ms = 0;
        for _ in 0..(run_ms + 30_000) / 100 {
            self.pass(100);
            let mut live = self.world.machines.iter().flat_map(|machine| machine.executor.live.values());
            paused_ms += if live.any(|one| one.spec.task.service == "main") { 0 } else { 100 };
        }
        let starts = self.world.promises.history.all().filter(|(task, _)| task.service == "report");
        let starts: usize = starts.map(|(_, runs)| runs.len()).sum();
        if paused_ms > PAUSE_MS_MAX || starts != 1 || self.world.machines[primary].executor.of_app(APP) > 0 {
            self.report(&format!("a drain has paused a service for {paused_ms} ms, and its job ran {starts} times"));
        }
    }

    /// Deploys the app, and waits until its mirror is in sync. Returns the primary.
    fn start_mirror(&mut self, main: ServiceSpec) -> Option<usize> {
        self.launch(APP, main);
        let is_ready = |trial: &Self| {
            let volume = look(trial.world, 0).and_then(|view| view.volume(VOLUME, None).ok());
            let register = volume.and_then(|at| trial.world.register_of(at.volume.id));
            register.is_some_and(|register| register.in_sync.len() == 2) && trial.running(APP) == 1
        };
        self.expect(60_000, is_ready, "the mirror does not start");
        self.pass(5_000);
        self.machines.iter().copied().find(|at| self.world.machines[*at].executor.of_app(APP) > 0)
    }

    fn has_subnets(&self) -> bool {
        look(self.world, 0).is_some_and(|view| view.subnet_owners().len() > 1)
    }

    fn launch(&mut self, app: &str, service: ServiceSpec) {
        let change = ChangeId(self.rng.bytes());
        self.send_deploy(0, change, app, service);
    }

    fn running(&self, app: &str) -> usize {
        self.world.machines.iter().map(|machine| machine.executor.of_app(app)).sum()
    }

    fn expect(&mut self, within_ms: u64, condition: impl Fn(&Self) -> bool, text: &str) {
        if !self.wait(within_ms, condition) {
            self.report(text);
        }
    }

    fn report(&mut self, text: &str) {
        if self.world.promises.is_kept() {
            self.world.promises.broken(NO_OUTAGE, self.world.now_ms(), text.into());
        }
    }
}
