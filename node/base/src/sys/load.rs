//! The CPU and the memory that all processes of the host use.

use std::fs;

/// Measures the host's CPU usage between samples.
#[derive(Debug, Default)]
pub struct CpuMeter {
    last: Option<(u64, u64)>,
}

impl CpuMeter {
    /// Returns the CPU usage since the last call, in thousandths of a core. The first call returns 0.
    pub fn read(&mut self) -> u64 {
        let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
        let cores = stat.lines().filter(|line| line.starts_with("cpu")).count().saturating_sub(1) as u64;
        let seen = ticks(&stat);
        let before = std::mem::replace(&mut self.last, seen);
        let (Some((busy, all)), Some((busy_before, all_before))) = (seen, before) else { return 0 };
        match all.saturating_sub(all_before) {
            0 => 0,
            passed => busy.saturating_sub(busy_before) * cores * 1_000 / passed,
        }
    }
}

/// Returns the busy and total ticks from `/proc/stat` (user, nice, system, idle, iowait, irq, softirq, steal).
fn ticks(stat: &str) -> Option<(u64, u64)> {
    let line = stat.lines().next()?.strip_prefix("cpu ")?;
    let ticks: Vec<u64> = line.split_whitespace().take(8).map_while(|tick| tick.parse().ok()).collect();
    let all = ticks.iter().sum();
    let idle: u64 = ticks.get(3..5)?.iter().sum();
    Some((all - idle, all))
}

/// Returns the memory in use, in bytes. Caches that the kernel can reclaim do not count.
pub fn memory_used() -> u64 {
    let info = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    super::memory::of_host(&info).map_or(0, |host| host.total.saturating_sub(host.available))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_busy_or_idle() {
        assert_eq!(ticks("cpu  10 1 5 100 7 2 3 4 9 9\ncpu0 1"), Some((25, 132)));
        for bad in ["", "cpu", "cpu  1 2", "intr 5"] {
            assert_eq!(ticks(bad), None, "{bad:?}");
        }
    }
}
