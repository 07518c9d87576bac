//! The deploy phase. In a settled cluster, it deploys one small app and subjects it to one of these: a missing and then
//! a slow image, start-first without room, a machine on which it crashes, or failing health checks.

use std::collections::BTreeMap;

use rialto_protocol::event::Request;
use rialto_protocol::model::health::{HealthCheck, HealthTest, OnUnhealthy};
use rialto_protocol::model::{AppSpec, Health, Mode, Pace, PortMode, PortSpec, Sequence, ServiceSpec};
use rialto_protocol::view::TaskFilter;

use crate::invariants::{FAILURES_MOVE, REPLACEMENT_READY, ROLLOUT_ENDS, UNHEALTHY_REPLACED, rollout, settles};
use crate::preparation::{MISSING_IMAGE, SLOW_IMAGE, SLOW_PULL_MS};
use crate::run::Run;
use crate::test_cluster::service;
use crate::{SimRng, World};

const APP: &str = "trial";
/// The time in which the first version must run. Otherwise the cluster is too full, and the phase is skipped. In ms.
const START_MS: u64 = 5_000;
/// How long a revision that cannot start is observed, in ms.
const BLOCKED_MS: u64 = 5_000;
/// The longest outage that the restart of a task may cause, in ms.
const RESTART_MS: u64 = 10_000;
/// The deadline for each recovery, in ms.
const RECOVERY_MS: u64 = 60_000;
const STEP_MS: u64 = 50;

impl Run {
    /// May slow down all preparations, and may make services crash on one machine, until the faults end.
    pub(super) fn impair_executors(&mut self, seed: u64) {
        let mut rng = SimRng::new(seed, "impaired executors");
        let prepare_ms_max = if rng.chance(0.3) { rng.between(500, 20_000) } else { 0 };
        self.world.machines.iter_mut().for_each(|machine| machine.executor.prepare_ms_max = prepare_ms_max);
        if rng.chance(0.1) {
            let bad = rng.below(self.world.machines.len() as u64) as usize;
            self.world.machines[bad].executor.crashes = Some("forever".into());
        }
    }

    /// Runs one trial, or none. Some trials need every peer to support the current protocol.
    pub(super) fn check_deploys(&mut self, seed: u64, is_upgraded: bool) {
        let mut rng = SimRng::new(seed, "deploys");
        match rng.below(6) {
            0 if is_upgraded => self.try_unready_images(&mut rng),
            1 => self.try_start_first_without_room(&mut rng),
            2 => self.try_bad_machine(&mut rng),
            3 if is_upgraded => self.try_unhealthy_tasks(),
            _ => return,
        }
        self.demand(|change| Request::Remove { change, author: "trial".into(), app: APP.into() });
        self.watch(RECOVERY_MS, |world| hosts(world).is_empty());
    }

    fn try_unready_images(&mut self, rng: &mut SimRng) {
        let mut web = service(1, 1);
        if rng.chance(0.5) {
            web.ports = vec![fixed_port()];
        }
        if !self.start_trial(&web) {
            return;
        }
        self.deploy_trial(&ServiceSpec { image: MISSING_IMAGE.into(), ..web.clone() });
        if self.watch(BLOCKED_MS, |world| running(world) == 0) {
            return self.fail_trial(REPLACEMENT_READY, "its task was stopped for an image that does not exist");
        }
        self.deploy_trial(&ServiceSpec { image: SLOW_IMAGE.into(), ..web });
        if !self.watch(SLOW_PULL_MS + RECOVERY_MS, |world| running(world) == 0 || is_up(world, SLOW_IMAGE)) {
            self.fail_trial(ROLLOUT_ENDS, "the rollout of a slow image does not end");
        } else if !self.watch(RESTART_MS, |world| is_up(world, SLOW_IMAGE)) {
            self.fail_trial(REPLACEMENT_READY, "it is down while its image is pulled");
        }
    }

    fn try_start_first_without_room(&mut self, rng: &mut SimRng) {
        let mut web = ServiceSpec { mode: Mode::Global, ports: vec![fixed_port()], ..service(1, 1) };
        // Larger clusters get larger batches, so the rollout takes at most four.
        let parallelism = (self.world.machines.len() as u64).div_ceil(rng.between(1, 4)) as u32;
        web.rollout.update = Some(Pace { order: Sequence::StartFirst, parallelism, ..Pace::default() });
        if !self.start_trial(&web) {
            return;
        }
        let image = "registry.test/web:2";
        self.deploy_trial(&ServiceSpec { image: image.into(), ..web });
        if !self.watch(RECOVERY_MS, |world| is_up(world, image)) {
            self.fail_trial(ROLLOUT_ENDS, "its start-first rollout has no room and does not end");
        }
    }

    fn try_bad_machine(&mut self, rng: &mut SimRng) {
        let replicas = settles::honest(&self.world).count();
        let mut web = service(replicas as u32, 1);
        web.rollout.update = Some(Pace { parallelism: 0, ..Pace::unsaid() });
        if !self.start_trial(&web) {
            return;
        }
        let hosts = hosts(&self.world);
        let Some(bad) = rng.pick(&hosts).copied().filter(|_| hosts.len() > 1) else { return };
        self.world.machines[bad].executor.crashes = Some("fragile".into());
        let image = "registry.test/web:2";
        self.deploy_trial(&ServiceSpec { image: image.into(), command: vec!["fragile".into()], ..web });
        if !self.watch(RECOVERY_MS, |world| is_up(world, image) && world.machines[bad].executor.of_app(APP) == 0) {
            self.fail_trial(FAILURES_MOVE, &format!("a task that crashes on m{bad} does not move"));
        }
    }

    fn try_unhealthy_tasks(&mut self) {
        let mut web = ServiceSpec { on_unhealthy: OnUnhealthy::Replace, ..service(3, 1) };
        let test = Some(HealthTest::Command(vec!["ready".into(), "200".into()]));
        web.container.health = Some(HealthCheck { test, ..HealthCheck::default() });
        if !self.start_trial(&web) || !self.watch(START_MS, |world| healthy(world) == 3) {
            return;
        }
        hosts(&self.world).into_iter().for_each(|machine| self.world.find(machine, APP, Health::Unhealthy));
        if !self.watch(RECOVERY_MS, |world| healthy(world) == 3 || running(world) < 2) {
            self.fail_trial(UNHEALTHY_REPLACED, "its unhealthy tasks are not replaced");
        } else if running(&self.world) < 2 {
            self.fail_trial(UNHEALTHY_REPLACED, "several unhealthy tasks were stopped at once");
        }
    }

    /// Deploys the first version. Returns whether all its tasks run.
    fn start_trial(&mut self, web: &ServiceSpec) -> bool {
        self.deploy_trial(web);
        let is_started = self.watch(START_MS, |world| is_up(world, &web.image));
        // The next request may go to another peer, which must know this version.
        self.allow(1_000);
        is_started
    }

    fn deploy_trial(&mut self, web: &ServiceSpec) {
        let spec = AppSpec { services: BTreeMap::from([("web".to_string(), web.clone())]), single_run: false };
        self.demand(|change| Request::Deploy { change, author: "trial".into(), app: APP.into(), spec });
    }

    /// Runs until a condition holds, for at most `ms` on a LAN. Returns whether it held.
    pub(super) fn watch(&mut self, ms: u64, holds: impl Fn(&World) -> bool) -> bool {
        let until = self.world.now_ms() + self.world.stretched(ms);
        while !holds(&self.world) && self.world.now_ms() < until && self.world.promises.is_kept() {
            self.pass(STEP_MS);
        }
        holds(&self.world)
    }

    fn fail_trial(&mut self, invariant: &'static str, text: &str) {
        self.world.promises.broken(invariant, self.world.now_ms(), format!("app {APP}: {text}"));
    }
}

fn fixed_port() -> PortSpec {
    PortSpec { container: 80, host: Some(7_999), mode: PortMode::Host, protocol: "tcp".into(), ..PortSpec::default() }
}

fn running(world: &World) -> usize {
    rollout::running(world, APP, "web")
}

fn healthy(world: &World) -> usize {
    let live = world.machines.iter().flat_map(|machine| machine.executor.live.values());
    live.filter(|one| one.spec.task.app.name == APP && one.health == Health::Healthy).count()
}

/// The machines that have a container of the app.
fn hosts(world: &World) -> Vec<usize> {
    (0..world.machines.len()).filter(|at| world.machines[*at].executor.of_app(APP) > 0).collect()
}

/// Whether every desired task runs, and every container has this image.
fn is_up(world: &World, image: &str) -> bool {
    let live = world.machines.iter().flat_map(|machine| machine.executor.live.values());
    let mut live = live.filter(|one| one.spec.task.app.name == APP).peekable();
    if live.peek().is_none() || live.any(|one| one.spec.image != image) {
        return false;
    }
    let filter = TaskFilter { app: Some(APP.into()), ..TaskFilter::default() };
    let rows = settles::reader(world).map(|view| view.tasks(&filter)).unwrap_or_default();
    let open = rows.iter().filter(|row| row.ended_at.is_none());
    open.clone().all(|row| row.state == "running") && open.count() == running(world)
}
