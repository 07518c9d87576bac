//! Replays a trace of production jobs as services on 100 simulated machines, and measures what spare jobs add.

mod cluster;

use std::path::Path;

use anyhow::{Context, Result};

use crate::results::{Results, Target};
use cluster::Replay;

/// The simulated time for which one sample of the trace lasts, in ms. The trace runs ten times too fast, because each
/// simulated minute costs about eight CPU-seconds. The spare jobs and the machines' estimates run at normal speed.
const SAMPLE_MS: u64 = 30_000;

/// Replays the first `samples` samples of a trace.
pub fn measure(results: &mut Results, trace: &Path, samples: u64) -> Result<()> {
    let text = std::fs::read_to_string(trace).with_context(|| format!("cannot read the trace {}", trace.display()))?;
    let jobs = cluster::parse(&text).with_context(|| format!("invalid trace {}", trace.display()))?;
    let totals = Replay { machines: 100, samples, sample_ms: SAMPLE_MS }.run(&jobs)?;
    let percent = |part: u64, whole: u64| vec![100.0 * part as f64 / whole.max(1) as f64];
    let (ordinary, spare, capacity) = (totals.ordinary_cpu_ms, totals.spare_cpu_ms, totals.capacity_cpu_ms);
    results.add("replay: CPU in use by services", "%", percent(ordinary, capacity), Target::None);
    results.add("replay: CPU in use with spare jobs", "%", percent(ordinary + spare, capacity), Target::AtLeast(70.0));
    results.add("replay: spare work lost to evictions", "%", percent(totals.lost_cpu_ms, spare), Target::AtMost(5.0));
    let kills = vec![totals.ordinary_kills as f64];
    results.add("replay: ordinary tasks killed for memory", "tasks", kills, Target::AtMost(0.0));
    Ok(())
}
