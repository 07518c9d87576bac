//! Replays the worst day of a trace of production jobs as services on simulated machines, and measures what spare jobs add.

mod cluster;

use std::path::Path;

use anyhow::{Context, Result};

use crate::results::{Results, Target};
use cluster::{GIB, Job, Replay, TASKS_PER_MACHINE};

/// The samples of one day.
pub const DAY: usize = 288;
/// The samples in the life of the longest spare task.
const LIFE: usize = 6;
/// The simulated time for which one sample of the trace lasts, in ms. The trace runs ten times too fast to save CPU time.
/// The spare jobs and the machines' estimates run at normal speed, so each spare task meets ten times as many surges.
const SAMPLE_MS: u64 = 30_000;
/// The shapes of the spare tasks in each queue, in millicores and bytes.
const QUEUES: [(&str, [(u64, u64); 4]); 2] = [
    ("mixed jobs", [(500, GIB), (1_000, 2 * GIB), (1_000, 4 * GIB), (2_000, 6 * GIB)]),
    ("jobs that fill the memory", [(250, GIB), (500, 2 * GIB), (1_000, 4 * GIB), (1_000, 6 * GIB)]),
];

/// Replays the first `samples` samples of the worst day, on the fewest machines that hold a task of each job.
pub fn measure(results: &mut Results, trace: &Path, samples: u64) -> Result<()> {
    let text = std::fs::read_to_string(trace).with_context(|| format!("cannot read the trace {}", trace.display()))?;
    let jobs = cluster::parse(&text).with_context(|| format!("invalid trace {}", trace.display()))?;
    let day = worst_day(&jobs);
    let machines = (jobs.len() as u64).div_ceil(TASKS_PER_MACHINE);
    println!("replay: day {} on {machines} machines", day + 1);
    for (queue, shapes) in QUEUES {
        let totals = Replay { machines, shapes, first: day * DAY, samples, sample_ms: SAMPLE_MS }.run(&jobs)?;
        let mut add = |what: &str, part: u64, whole: u64, target: Target| {
            let percent = 100.0 * part as f64 / whole.max(1) as f64;
            results.add(format!("replay with {queue}: {what}"), "%", vec![percent], target);
        };
        let used = totals.ordinary_cpu_ms + totals.spare_cpu_ms;
        add("CPU in use by services", totals.ordinary_cpu_ms, totals.capacity_cpu_ms, Target::None);
        add("CPU in use with spare jobs", used, totals.capacity_cpu_ms, Target::AtLeast(70.0));
        add("spare work lost to evictions", totals.lost_cpu_ms, totals.spare_cpu_ms, Target::AtMost(5.0));
        let kills = vec![totals.ordinary_kills as f64];
        results.add(format!("replay with {queue}: ordinary tasks killed"), "tasks", kills, Target::AtMost(0.0));
    }
    Ok(())
}

/// The day with the largest rise in one job's memory use within a spare task's life. Such rises cause evictions.
fn worst_day(jobs: &[Job]) -> usize {
    let rises = jobs.iter().flat_map(|[_, memory]| memory.chunks(DAY).enumerate()).flat_map(|(day, samples)| {
        samples.windows(LIFE + 1).map(move |life| (life.iter().copied().fold(0.0, f64::max) - life[0], day))
    });
    rises.max_by(|one, other| one.0.total_cmp(&other.0)).map_or(0, |(_, day)| day)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_worst_day_has_the_steepest_rise_and_not_the_highest_use() {
        let mut memory = [[90.0; DAY], [10.0; DAY], [10.0; DAY]].concat();
        memory[DAY + 100] = 40.0;
        memory[2 * DAY + 100] = 30.0;
        assert_eq!(worst_day(&[[Vec::new(), memory]]), 1);
    }
}
