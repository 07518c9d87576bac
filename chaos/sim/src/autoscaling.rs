//! The autoscaling phase. In a settled cluster, a service meets a load beyond its `max`, then an oscillating load
//! during which its steward fails, and finally no load.

use std::collections::BTreeMap;

use rialto_protocol::Event;
use rialto_protocol::event::Request;
use rialto_protocol::model::autoscale::Autoscale;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use crate::invariants::{AUTOSCALE, rollout, settles};
use crate::run::Run;
use crate::test_cluster::service;
use crate::{SimRng, World};

const APP: &str = "elastic";
/// The CPU that each task reserves, in millicores.
const RESERVED: u64 = 10;
/// The interval between measurements, as in the daemon, in ms.
const MEASURE_MS: u64 = 3_000;
/// The service's scale-down delay, in ms.
const DELAY_MS: u64 = 25_000;
/// The length of a dip in the load, in ms. It is shorter than the delay, so the service must keep its size.
const DIP_MS: u64 = 15_000;
/// The deadline for reaching a size, in ms. It allows for two changes of the steward.
const RESIZE_MS: u64 = 150_000;

impl World {
    /// Spreads a load of `millis` millicores over the running tasks of an app's service `web`, and runs for `ms`.
    /// Meanwhile each machine measures its tasks, as the daemon does.
    pub fn run_with_load(&mut self, app: &str, millis: u64, ms: u64) {
        for _ in 0..ms.div_ceil(MEASURE_MS) {
            let each = millis / rollout::running(self, app, "web").max(1) as u64;
            for machine in 0..self.machines.len() {
                let Some(view) = settles::look(self, machine) else { continue };
                let live = &self.machines[machine].executor.live;
                let claims = view.own_autoscaled_tasks().into_iter();
                let claims = claims.filter(|claim| live.get(claim).is_some_and(|one| one.spec.task.app.name == app));
                let tasks: Vec<_> = claims.map(|claim| (claim, each)).collect();
                if !tasks.is_empty() && self.machines[machine].answers() {
                    self.feed(machine, Event::CpuMeasured { tasks });
                }
            }
            self.run_until(self.now_ms() + MEASURE_MS);
        }
    }
}

impl Run {
    /// Runs the phase in some seeds. Every peer must support the current protocol.
    pub(super) fn check_autoscaling(&mut self, seed: u64) {
        let mut rng = SimRng::new(seed, "autoscaling");
        if !rng.chance(0.25) {
            return;
        }
        let min = rng.between(1, 3) as u32;
        let mut policy = Autoscale::new(min, min + rng.between(1, 4) as u32, rng.between(30, 90) as u32);
        policy.scale_down_delay_ms = Some(DELAY_MS);
        let web = ServiceSpec { autoscale: Some(policy), ..service(1, RESERVED) };
        let spec = AppSpec { services: BTreeMap::from([("web".to_string(), web)]), single_run: false };
        self.end_contention();
        self.demand(|change| Request::Deploy { change, author: "trial".into(), app: APP.into(), spec });
        self.allow(5_000);
        if rollout::running(&self.world, APP, "web") == 0 {
            // The cluster is too full.
            return;
        }
        let Some(observer) = settles::honest(&self.world).next() else { return };
        let (min, max) = (policy.min, policy.max);
        let peak = 3 * RESERVED * u64::from(max);
        if !self.resizes(observer, peak, max, (min, max)) {
            return;
        }
        let steward = settles::look(&self.world, observer).and_then(|view| view.steward(APP));
        let steward = steward.and_then(|peer| self.world.machine_of(&peer)).filter(|machine| *machine != observer);
        self.keeps(observer, 0, DIP_MS, max);
        steward.into_iter().for_each(|machine| self.disturb(machine, &mut rng));
        self.keeps(observer, peak, 9_000, max);
        self.calm();
        steward.into_iter().for_each(|machine| self.world.start(machine));
        self.keeps(observer, peak, 9_000, max);
        self.keeps(observer, 0, DIP_MS, max);
        self.resizes(observer, 0, min, (min, max));
    }

    /// Crashes, pauses or isolates a machine, or leaves it alone.
    fn disturb(&mut self, machine: usize, rng: &mut SimRng) {
        match rng.below(4) {
            0 => self.world.crash(machine, rng.chance(0.5)),
            1 => self.world.pause(machine, 8_000),
            2 => {
                for other in (0..self.world.machines.len()).filter(|other| *other != machine) {
                    self.world.network.cut(machine, other);
                    self.world.network.cut(other, machine);
                }
                self.world.notice_cuts();
            }
            _ => {}
        }
    }

    /// Applies a load until the service has the size `wanted`. Returns `false` if it does not get there. That is a
    /// violation unless the cluster has no capacity for its tasks.
    fn resizes(&mut self, observer: usize, millis: u64, wanted: u32, (min, max): (u32, u32)) -> bool {
        let until = self.world.now_ms() + RESIZE_MS;
        while let Some(size) = size(&self.world, observer).filter(|_| self.world.promises.is_kept()) {
            let is_placed = rollout::running(&self.world, APP, "web") == size as usize;
            if !(min..=max).contains(&size) {
                self.fail_autoscaling(format!("has {size} replicas, outside its bounds of {min} and {max}"));
            } else if size == wanted && is_placed {
                return true;
            } else if self.world.now_ms() >= until {
                if is_placed {
                    self.fail_autoscaling(format!("has {size} replicas instead of {wanted} under {millis} millicores"));
                }
                break;
            }
            self.world.run_with_load(APP, millis, MEASURE_MS);
        }
        false
    }

    /// Applies a load for `ms`, during which the service must keep the size `wanted`.
    fn keeps(&mut self, observer: usize, millis: u64, ms: u64, wanted: u32) {
        for _ in 0..ms / MEASURE_MS {
            self.world.run_with_load(APP, millis, MEASURE_MS);
            let changed = size(&self.world, observer).filter(|size| *size != wanted);
            if let Some(size) = changed.filter(|_| self.world.promises.is_kept()) {
                self.fail_autoscaling(format!("went from {wanted} to {size} replicas within its scale-down delay"));
            }
        }
    }

    fn fail_autoscaling(&mut self, text: String) {
        self.world.promises.broken(AUTOSCALE, self.world.now_ms(), format!("app {APP} {text}"));
    }
}

/// The size of the service in one machine's view.
fn size(world: &World, machine: usize) -> Option<u32> {
    Some(settles::look(world, machine)?.app(APP)?.spec.services.get("web")?.replicas)
}
