//! The benchmark of a pool under a load that follows a daily sine from 5 to 50 machines.
//!
//! Three services with tasks of different sizes share the load, and are scaled once a minute. The pool has the default
//! delays. A call to the provider takes 20 s, and a new machine boots in 60 s. A machine counts from its creation to its
//! deletion. The least possible number at any moment is the tasks' total CPU over that of a machine, rounded up.

use std::f64::consts::TAU;

use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::Resources;
use rialto_protocol::model::machine_pool::PoolSpec;

use super::{Pools, quick_pool};
use crate::executor::Phase;
use crate::network::NetworkConditions;
use crate::phase::{IGNORED, app_of};
use crate::rng::SimRng;
use crate::test_cluster::service;
use crate::world::World;

const POOL: &str = "sine";
/// The CPU of a machine and of each service's tasks, in millicores.
const MACHINE_MILLIS: u64 = 8_000;
const TASK_MILLIS: [u64; 3] = [700, 1_500, 3_000];
/// The load at its lowest and highest, in machines.
const LOAD: (f64, f64) = (5.0, 50.0);
const MINUTES: u64 = 24 * 60;
/// The time at the lowest load before the day begins, in minutes.
const WARM_UP_MINUTES: u64 = 20;

/// The result of one day.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Day {
    pub machine_hours: f64,
    pub least_machine_hours: f64,
    /// The part of the wanted CPU time in which the tasks did not run.
    pub unserved: f64,
    /// The most machines at once, and the number that were created.
    pub peak: usize,
    pub created: u32,
}

/// Simulates one day. With a `speed` above 1, the day and the delays of the pool and the provider are that many times
/// shorter. The cluster's own delays stay as they are.
///
/// # Errors
///
/// Fails if an invariant is violated.
pub fn run(seed: u64, speed: u64) -> Result<Day, String> {
    let (mut world, mut rng) = (World::new(seed, 1), SimRng::new(seed, "sine"));
    // The only permanent machine takes no task. The default range has too few subnets for the pool.
    (world.machines[0].capacity, world.machines[0].range) = (Resources::of(100, 1 << 30), None);
    world.network.weather = NetworkConditions::FAIR;
    world.gather();
    let mut pools = Pools::new(&mut world, seed);
    (pools.cloud.call_ms, pools.cloud.boot_ms) = (20_000 / speed, 60_000 / speed);
    let (mut spec, usual) = (quick_pool(POOL, 60, Resources::of(MACHINE_MILLIS, 32 << 30)), PoolSpec::default());
    (spec.idle_ms, spec.join_timeout_ms) = (usual.idle_ms / speed, usual.join_timeout_ms);
    spec.provider.timeout_ms = usual.provider.timeout_ms / speed;
    pools.define(&mut world, 0, &spec).map_err(|error| error.to_string())?;

    let (mut day, mut replicas, mut wanted_sum) = (Day::default(), [0; 3], 0.0);
    for minute in 0..WARM_UP_MINUTES + MINUTES {
        let angle = TAU * minute.saturating_sub(WARM_UP_MINUTES) as f64 / MINUTES as f64;
        let load = LOAD.0 + (LOAD.1 - LOAD.0) * (1.0 - angle.cos()) / 2.0;
        for (at, millis) in TASK_MILLIS.into_iter().enumerate() {
            let count = (load * MACHINE_MILLIS as f64 / 3.0 / millis as f64) as u32;
            if std::mem::replace(&mut replicas[at], count) != count {
                let (change, spec) = (ChangeId(rng.bytes()), app_of(service(count, millis)));
                world.ask(
                    0,
                    IGNORED,
                    Request::Deploy { change, author: "sine".into(), app: format!("s{millis}"), spec },
                );
            }
        }
        let wanted: u64 = replicas.iter().zip(TASK_MILLIS).map(|(count, millis)| u64::from(*count) * millis).sum();
        // Sample at a random moment, because the load changes at the start of each minute.
        let (end_ms, before_ms) = (world.now_ms() + 60_000 / speed, rng.below(60_000 / speed));
        pools.run(&mut world, before_ms);
        if minute >= WARM_UP_MINUTES {
            let machines = pools.cloud.machines(POOL).len();
            let live = world.machines.iter().flat_map(|machine| machine.executor.live.values());
            let running: u64 =
                live.filter(|one| one.phase == Phase::Running).map(|one| one.spec.reserved_cpu_millis).sum();
            day.machine_hours += machines as f64 / 60.0;
            day.least_machine_hours += wanted.div_ceil(MACHINE_MILLIS) as f64 / 60.0;
            day.unserved += wanted.saturating_sub(running) as f64;
            day.peak = day.peak.max(machines);
            wanted_sum += wanted as f64;
        }
        let left_ms = end_ms.saturating_sub(world.now_ms());
        pools.run(&mut world, left_ms);
        if let Some(violation) = world.promises.violations().first() {
            return Err(format!("{violation:?}"));
        }
    }
    Ok(Day { unserved: day.unserved / wanted_sum, created: pools.cloud.created, ..day })
}
