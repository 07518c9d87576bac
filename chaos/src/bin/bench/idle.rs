//! Measures the memory and CPU use of an idle peer.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, Machine};

use crate::results::{Results, Target};

const PEERS: usize = 3;

/// The number of samples taken from each peer.
const SAMPLES: u32 = 20;

/// Leaves three peers idle for `rest`, then samples them for the same time.
pub fn measure(results: &mut Results, rest: Duration) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    lab.found()?;
    println!("{PEERS} peers idle for {rest:?} and are then sampled for the same time …");
    std::thread::sleep(rest);
    let (mut resident, mut proportional, mut anonymous, mut busy) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut before = read_usage(&lab)?;
    for _ in 0..SAMPLES {
        std::thread::sleep(rest / SAMPLES);
        let now = read_usage(&lab)?;
        for (now, before) in now.iter().zip(&before) {
            let used = now.used.saturating_sub(before.used).as_secs_f64();
            busy.push(used / now.at.duration_since(before.at).as_secs_f64() * 100.0);
            resident.push(now.memory.0 as f64 / 1e6);
            proportional.push(now.memory.1 as f64 / 1e6);
            anonymous.push(now.anonymous as f64 / 1e6);
        }
        before = now;
    }
    results.add("idle peer of three: memory (RSS)", "MB", resident, Target::AtMost(25.0));
    results.add("idle peer of three: memory (PSS)", "MB", proportional, Target::None);
    results.add("idle peer of three: anonymous memory", "MB", anonymous, Target::None);
    results.add("idle peer of three: CPU", "% of a core", busy, Target::AtMost(0.3));
    Ok(())
}

/// A peer's resource usage at one moment.
struct Usage {
    used: Duration,
    memory: (u64, u64),
    anonymous: u64,
    at: Instant,
}

fn read_usage(lab: &Lab) -> Result<Vec<Usage>> {
    let read_usage = |machine: &Machine| {
        let gone = || format!("the peer of {} exited", machine.name());
        let (used, memory) = (machine.processor_time().with_context(gone)?, machine.memory().with_context(gone)?);
        Ok(Usage { used, memory, anonymous: anonymous_bytes(machine).with_context(gone)?, at: Instant::now() })
    };
    lab.machines().iter().map(read_usage).collect()
}

/// The part of the RSS that no file backs. The kernel can drop the rest, which is mostly the program's code.
fn anonymous_bytes(machine: &Machine) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", machine.pid()?)).ok()?;
    let kibibytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?.split_whitespace().next()?;
    Some(kibibytes.parse::<u64>().ok()? * 1024)
}
