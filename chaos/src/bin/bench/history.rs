//! Measures whether the cost of a single run stays level while finished runs accumulate.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use rialto_chaos::netns::Lab;

use crate::frameworks::{cluster, processor_times};
use crate::placement::{client, submit_runs};
use crate::results::{Results, Target};

/// The number of equal parts of the load. Each yields one sample.
const PARTS: usize = 10;
/// The number of runs after which the memory has a target.
const MEMORY_RUNS: usize = 10_000;

/// Follows `total` single runs to their end on three peers with the null executor.
pub fn measure(results: &mut Results, total: usize) -> Result<()> {
    let lab = cluster()?;
    let clients: Vec<_> = lab.machines().iter().map(|machine| Arc::new(client(machine))).collect();
    let mean_cpu = || processor_times(&lab).into_iter().sum::<Duration>() / clients.len() as u32;
    let (mut rates, mut cpu_times, mut early_memory) = (Vec::new(), Vec::new(), None);
    let mut relative_times = Vec::new();
    let began = Instant::now();
    let mut part = (0, began, mean_cpu(), client_cpu());
    let sample = |done: usize, at: Instant| {
        if done == MEMORY_RUNS {
            early_memory = Some(largest_memory(&lab));
        }
        if done.is_multiple_of(total.div_ceil(PARTS)) || done == total {
            let (first, part_began, cpu_before, client_before) =
                std::mem::replace(&mut part, (done, at, mean_cpu(), client_cpu()));
            let runs = (done - first) as f64;
            let rate = runs / at.duration_since(part_began).as_secs_f64();
            let cpu_time = part.2.saturating_sub(cpu_before).as_secs_f64() * 1e6 / runs;
            let (memory, _) = largest_memory(&lab);
            let relative = part.2.saturating_sub(cpu_before).div_duration_f64(part.3.saturating_sub(client_before));
            let cost = format!("{cpu_time:.0} µs of CPU time per run and peer ({relative:.2} × the client's)");
            println!("{done} runs: {rate:.0}/s, {cost}, {memory:.1} MB");
            relative_times.push(relative);
            rates.push(rate);
            cpu_times.push(cpu_time);
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(submit_runs(&clients, 0..total, sample))?;

    let overall = total as f64 / began.elapsed().as_secs_f64();
    results.add(format!("{total} single runs, 32 in flight"), "/s", vec![overall], Target::AtLeast(600.0));
    results.add("  each tenth of them", "/s", rates, Target::None);
    results.add("  CPU time per run and peer", "µs", cpu_times, Target::None);
    results.add("  that time over the client's", "×", relative_times, Target::None);
    if let Some((memory, proportional)) = early_memory {
        let what = format!("  memory (RSS) of the largest peer after {MEMORY_RUNS} runs");
        results.add(what, "MB", vec![memory], Target::AtMost(60.0));
        results.add("  the same as PSS", "MB", vec![proportional], Target::None);
    }
    results.add("  memory (RSS) of the largest peer at the end", "MB", vec![largest_memory(&lab).0], Target::None);
    Ok(())
}

/// The CPU time of this thread. The client does the same work for every run, so its cost shows the speed of the host.
fn client_cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
    Duration::from_nanos(stat.split(' ').next().and_then(|nanos| nanos.parse().ok()).unwrap_or_default())
}

/// The RSS and the PSS of the largest peer, in MB.
pub fn largest_memory(lab: &Lab) -> (f64, f64) {
    let (rss, pss) = lab.machines().iter().filter_map(|machine| machine.memory()).max().unwrap_or_default();
    (rss as f64 / 1e6, pss as f64 / 1e6)
}
