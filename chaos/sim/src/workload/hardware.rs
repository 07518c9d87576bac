//! Special resources that some machines have in some runs, and tasks that need them: whole or shared GPUs, disk space
//! and licences.

use rialto_protocol::model::resources::{DISK_BYTES, GPU_PREFIX, GPU_SHARE, GPU_WHOLE, GPUS};
use rialto_protocol::model::{Resources, Restart, ServiceSpec};
use rialto_protocol::placement::preemption::PREEMPTS_BY;

use super::app_kinds::SMALL_MILLIS;
use super::{Workload, service};
use crate::machine::Machine;
use crate::{SimRng, World};

/// The number of such tasks that fit on an equipped machine. Each task uses at most one GPU and one unit of each other
/// resource, so fragmentation cannot block one. The workload never exceeds the total, so all tasks must run in the end.
const PLACES: u64 = 2;
/// The disk space of a task that reserves any.
const PART_BYTES: u64 = 100 << 30;
const LICENCE: &str = "licence";
/// The millicores that remain for these tasks on a full machine. Other tasks reserve multiples of 100.
const LEFT_MILLIS: u64 = 90;
/// The maximum number of tasks per app.
const REPLICAS_MAX: u64 = 4;
/// The probability that a client action deploys such tasks.
const SHARE: f64 = 0.2;

#[derive(Debug)]
pub(super) struct Hardware {
    /// A separate stream, so that runs without special hardware are unaffected.
    rng: SimRng,
    on: bool,
    /// The unrequested task slots on machines that survive the run.
    places: u64,
}

impl Hardware {
    pub fn draw(mut rng: SimRng, able: bool) -> Self {
        Self { on: rng.chance(0.2) && able, places: 0, rng }
    }

    fn install(&mut self, machines: &mut [Machine], spoilt: &[usize]) {
        if !self.on {
            return;
        }
        for (at, machine) in machines.iter_mut().enumerate() {
            if !self.rng.chance(0.6) {
                continue;
            }
            let capacity = &mut machine.capacity;
            capacity.add(&Resources::of(LEFT_MILLIS, 0));
            (0..PLACES).for_each(|gpu| capacity.set(format!("{GPU_PREFIX}{gpu}"), GPU_WHOLE));
            capacity.set(DISK_BYTES, PLACES * PART_BYTES);
            capacity.set(LICENCE, PLACES);
            self.places += if spoilt.contains(&at) { 0 } else { PLACES };
        }
    }

    /// Draws a service for the special hardware. Returns `None` if this action is of another kind or all slots are
    /// taken.
    fn wanted(&mut self) -> Option<ServiceSpec> {
        let Self { rng, places, .. } = self;
        if *places == 0 || !rng.chance(SHARE) {
            return None;
        }
        let replicas = rng.between(1, REPLICAS_MAX.min(*places));
        *places -= replicas;
        let ms = rng.between(10, 20_000).to_string();
        let mut work = match rng.chance(0.3) {
            true => ServiceSpec { restart: Restart::No, ..service(replicas as u32, &["sleep", &ms]) },
            false => service(replicas as u32, &["forever"]),
        };
        // While machines are down, some tasks preempt others.
        work.priority = if rng.chance(0.5) { PREEMPTS_BY } else { 0 };
        let mut need = Resources::of(SMALL_MILLIS, 1 << 20);
        match rng.below(3) {
            0 => need.set(GPUS, 1),
            1 => need.set(GPU_SHARE, rng.between(1, GPU_WHOLE)),
            _ => {}
        }
        for (name, part) in [(DISK_BYTES, PART_BYTES), (LICENCE, 1)] {
            if rng.chance(0.5) {
                need.set(name, part);
            }
        }
        work.reservations = need;
        Some(work)
    }
}

impl Workload {
    /// Adds special resources to some machines, before any of them starts. `spoilt` lists those that may not survive.
    pub fn equip(&mut self, world: &mut World, spoilt: &[usize]) {
        self.hardware.install(&mut world.machines, spoilt);
    }

    /// May deploy an app that needs special resources. Returns whether it did.
    pub(super) fn want_hardware(&mut self, world: &mut World) -> bool {
        let Some(work) = self.hardware.wanted() else { return false };
        let home = self.home(world);
        let name = self.name("gpu");
        self.create(world, name, vec![("work", work)], home, 0);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invariants::settles;

    #[test]
    fn every_requested_task_fits() {
        // Each of these seeds has a long-running task with a GPU.
        for seed in [1, 4, 8] {
            let mut world = World::new(seed, 3);
            let mut work = Workload::new(seed, 3, 3, (false, true));
            work.hardware.on = true;
            work.equip(&mut world, &[]);
            world.gather();
            while work.hardware.places > 0 {
                work.want_hardware(&mut world);
            }
            world.run_until(world.now_ms() + 60_000);
            assert_eq!(world.promises.violations(), [], "SEED={seed}");
            let differences = settles::differences(&world, None);
            assert!(differences.is_empty(), "SEED={seed}: {differences:?}");
            assert!((0..3).any(|at| world.promises.capacity.used(at).has_gpus()), "SEED={seed}");
        }
    }
}
