//! Measures, on simulated machines, when a whole-machine task starts behind endless one-minute tasks, and how much
//! allocation its hold costs.

use anyhow::{Result, ensure};
use rialto_protocol::model::resources::CPU_MILLIS;
use rialto_sim::SimRng;
use rialto_sim::holds::job;
use rialto_sim::test_cluster::{TestCluster, service};

use crate::results::{Results, Target};

const MACHINES: usize = 20;
const MACHINE_MILLIS: u64 = 4_000;
const SMALL_MILLIS: u64 = 1_000;
const SMALL_MS: u64 = 60_000;
/// The time in which the first jobs are placed.
const FILL_MS: u64 = 20_000;
/// The large task must start within this time. The stream lasts longer.
const LIMIT_MS: u64 = 480_000;
const STEP_MS: u64 = 250;

/// Runs the seeds from 1 to `seeds`.
pub fn measure(results: &mut Results, seeds: usize) -> Result<()> {
    let mut rows: [Vec<f64>; 4] = Default::default();
    for seed in 1..=seeds as u64 {
        rows.iter_mut().zip(run(seed)?).for_each(|(row, value)| row.push(value));
    }
    let [until_hold, until_start, lost, lost_in_hold] = rows;
    results.add("a whole-machine task: from its submission to its hold", "s", until_hold, Target::AtMost(300.0));
    results.add("from its hold to its start", "s", until_start, Target::AtMost(120.0));
    results.add("CPU not allocated while it waits", "%", lost, Target::AtMost(2.0));
    results.add("CPU not allocated during its hold", "%", lost_in_hold, Target::None);
    Ok(())
}

/// Returns the seconds before and in the hold, and the unallocated percentage of the CPUs in both and in the hold. That
/// includes the gaps between small tasks.
fn run(seed: u64) -> Result<[f64; 4]> {
    let mut cluster = TestCluster::new(seed, MACHINES);
    let all_millis = MACHINES as u64 * MACHINE_MILLIS;
    let places = all_millis / SMALL_MILLIS;
    // Jobs of different lengths come first, so that the tasks of the stream do not end together.
    let mut rng = SimRng::new(seed, "first jobs");
    let names: Vec<String> = (0..places).map(|place| format!("job{place}")).collect();
    let first = names.iter().map(|name| (name.as_str(), job(1, SMALL_MILLIS, FILL_MS + rng.below(SMALL_MS))));
    cluster.deploy("first", first.collect());
    cluster.wait("the first jobs fill the cluster", FILL_MS, |cluster| cluster.running("first") as u64 == places);
    let tasks = places * (LIMIT_MS / SMALL_MS + 3);
    cluster.deploy("small", vec![("main", job(tasks as u32, SMALL_MILLIS, SMALL_MS))]);
    cluster.run(FILL_MS + SMALL_MS);

    cluster.deploy("large", vec![("main", service(1, MACHINE_MILLIS))]);
    let (mut idle, mut held_at) = (Vec::new(), None);
    while cluster.running("large") == 0 {
        ensure!(idle.len() as u64 * STEP_MS < LIMIT_MS, "seed {seed}: the large task did not start");
        if held_at.is_none() && !cluster.view(0).holds().is_empty() {
            held_at = Some(idle.len());
        }
        let allocated: u64 = (0..MACHINES).map(|at| cluster.world.promises.capacity.used(at).get(CPU_MILLIS)).sum();
        idle.push(100.0 * (1.0 - allocated as f64 / all_millis as f64));
        cluster.run(STEP_MS);
    }
    ensure!(held_at.is_some(), "seed {seed}: the large task started without a hold");
    let (before, during) = idle.split_at(held_at.unwrap_or(0));
    let seconds = |samples: &[f64]| samples.len() as f64 * STEP_MS as f64 / 1e3;
    let mean = |samples: &[f64]| samples.iter().sum::<f64>() / samples.len() as f64;
    Ok([seconds(before), seconds(during), mean(&idle), mean(during)])
}
