//! Compares Rialto with Nomad: the same workloads on three machines, one system after the other.
//!
//! | Module | Purpose |
//! |---|---|
//! | `workloads` | The measurements, and the operations that they need from a cluster |
//! | `rialto_cluster`, `nomad_cluster` | Those operations through each system's HTTP API |
//! | `agents` | The configuration and the processes of Nomad |

mod agents;
mod nomad_cluster;
mod rialto_cluster;
mod workloads;

use anyhow::Result;

use crate::results::{Results, Target, median};
use agents::Installation;
use nomad_cluster::NomadCluster;
use rialto_cluster::RialtoCluster;
use workloads::{JOBS, TASKS};

const MACHINES: usize = 3;

/// One of the compared systems.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Side {
    Rialto,
    Nomad,
}

/// Measures `singles` jobs of one task in sequence, and `rounds` times each of the two large workloads.
pub fn measure_jobs(results: &mut Results, side: Option<Side>, singles: usize, rounds: usize) -> Result<()> {
    let Some(Sides { nomad, rialto }) = Sides::select(side) else { return Ok(()) };
    let theirs = nomad.map(|nomad| workloads::run_jobs(&NomadCluster::start(&nomad)?, singles, rounds));
    let theirs = theirs.transpose()?.unwrap_or_default();
    let ours = rialto.then(|| workloads::run_jobs(&RialtoCluster::start()?, singles, rounds));
    let ours = ours.transpose()?.unwrap_or_default();
    for (what, unit, theirs, ours, ratio) in [
        ("one task, submission → exit seen".into(), "ms", theirs.one_task_ms, ours.one_task_ms, 30.0),
        (format!("a job of {TASKS} tasks"), "s", theirs.large_job_s, ours.large_job_s, 8.0),
        (format!("{JOBS} jobs of one task"), "s", theirs.many_jobs_s, ours.many_jobs_s, 8.0),
    ] {
        compare(results, &what, unit, theirs, ours, Target::AtLeast(ratio));
    }
    Ok(())
}

/// Measures the replacement of a failed machine's tasks. Each sample has a new cluster.
pub fn measure_failover(results: &mut Results, side: Option<Side>, samples: usize) -> Result<()> {
    let Some(Sides { nomad, rialto }) = Sides::select(side) else { return Ok(()) };
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    for _ in 0..samples {
        if let Some(nomad) = &nomad {
            theirs.push(workloads::fail_machine(NomadCluster::start(nomad)?)?.as_secs_f64());
        }
        if rialto {
            ours.push(workloads::fail_machine(RialtoCluster::start()?)?.as_secs_f64());
        }
    }
    compare(results, "machine failure → replacement runs", "s", theirs, ours, Target::None);
    Ok(())
}

/// The systems to measure.
struct Sides {
    nomad: Option<Installation>,
    rialto: bool,
}

impl Sides {
    /// Reports a skip and returns `None` if Nomad is needed and cannot run.
    fn select(side: Option<Side>) -> Option<Self> {
        let nomad = (side != Some(Side::Rialto)).then(Installation::find).transpose();
        let nomad = nomad.inspect_err(|reason| println!("skipping the comparison with Nomad: {reason:#}")).ok()?;
        Some(Self { nomad, rialto: side != Some(Side::Nomad) })
    }
}

/// Adds the times of each measured system, and the ratio of their medians if both were measured.
fn compare(results: &mut Results, what: &str, unit: &'static str, nomad: Vec<f64>, rialto: Vec<f64>, target: Target) {
    let ratio = (!nomad.is_empty() && !rialto.is_empty()).then(|| median(&nomad) / median(&rialto));
    for (system, samples) in [("Nomad", nomad), ("Rialto", rialto)] {
        if !samples.is_empty() {
            results.add(format!("{what}: {system}"), unit, samples, Target::None);
        }
    }
    if let Some(ratio) = ratio {
        results.add(format!("{what}: Nomad's time over Rialto's"), "×", vec![ratio], target);
    }
}
