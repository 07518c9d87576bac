//! Measures whether the cost of a deploy stays level while the history of its app grows.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rialto_client::new_change;

use crate::frameworks::{cluster, processor_times};
use crate::history::largest_memory;
use crate::placement::{client, spec};
use crate::results::{Results, Target};

/// The number of equal parts of the history. Each yields one sample.
const PARTS: usize = 10;

/// Deploys `total` revisions of one app without tasks, in sequence and round-robin over three peers.
pub fn measure(results: &mut Results, total: usize) -> Result<()> {
    let lab = cluster()?;
    let clients: Vec<_> = lab.machines().iter().map(client).collect();
    let mean_cpu = || processor_times(&lab).into_iter().sum::<Duration>() / clients.len() as u32;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (size, mut cpu_times) = (total / PARTS, Vec::new());
    for part in 0..PARTS {
        let (began, cpu_before) = (Instant::now(), mean_cpu());
        for number in part * size..(part + 1) * size {
            let mut app = spec(0, false);
            for service in app.services.values_mut() {
                service.environment.insert("REVISION".into(), number.to_string());
            }
            let deployed = runtime.block_on(clients[number % clients.len()].deploy("app", app, false, new_change()))?;
            ensure!(deployed.data.changed, "revision {number} changed nothing");
        }
        let each = |time: Duration| time.as_secs_f64() * 1e3 / size as f64;
        let (took, cpu_time) = (each(began.elapsed()), each(mean_cpu().saturating_sub(cpu_before)));
        let (done, (memory, _)) = ((part + 1) * size, largest_memory(&lab));
        println!("{done} revisions: {took:.1} ms per deploy, {cpu_time:.2} ms of CPU time per peer, {memory:.1} MB");
        cpu_times.push(cpu_time);
    }
    results.add(format!("each of {total} deploys of one app: CPU time per peer"), "ms", cpu_times, Target::None);
    Ok(())
}
