//! Converts a task's limits to the kernel's units, and changes those of a running task.

use std::fs::File;
use std::io::{self, Write};

use rialto_data::model::Resources;
use rialto_data::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_node_base::sys::cgroup::Hierarchies;
use rialto_node_base::sys::memory::MemoryMeter;

use super::dir::Limits;

/// The period of a CPU quota.
pub const PERIOD_US: u64 = 100_000;
/// The kernel's minimum quota is 1 ms.
const QUOTA_US_MIN: u64 = 1_000;
/// The limit on processes and threads for a task that sets none.
const PIDS_DEFAULT: u64 = 4096;
/// The reservation that has the kernel's default weight.
const CORE_MILLIS: u64 = 1_000;

/// Converts a CPU limit to a quota per [`PERIOD_US`].
pub fn cpu_quota_us(millis: u64) -> i64 {
    millis.saturating_mul(PERIOD_US / 1000).clamp(QUOTA_US_MIN, i64::MAX as u64) as i64
}

/// Converts a reservation to `cpu.weight` of cgroup v2. One core has the kernel's default weight.
pub fn cpu_weight(millis: u64) -> u64 {
    (millis / 10).clamp(1, 10_000)
}

/// Converts a reservation to `cpu.shares` of cgroup v1. One core has the kernel's default shares.
pub fn cpu_shares(millis: u64) -> u64 {
    (millis.saturating_mul(1_024) / 1_000).clamp(2, 262_144)
}

impl Limits {
    /// The limits for the two fields of a task's specification, in which 0 means none.
    pub fn of(reserved_cpu_millis: u64, limits: &Resources) -> Self {
        let limit = |name: &str| Some(limits.get(name)).filter(|amount| *amount > 0);
        Self {
            cpu_millis: limit(CPU_MILLIS),
            memory_bytes: limit(MEMORY_BYTES),
            pids: limit("pids").unwrap_or(PIDS_DEFAULT),
            reserved_cpu_millis: Some(reserved_cpu_millis).filter(|millis| *millis > 0),
        }
    }

    /// Changes the limits of `cgroup` from these to `wanted`, and returns those that now apply.
    ///
    /// The memory limit is not lowered while the task holds more than nine tenths of the new one. The kernel would kill
    /// the task under cgroup v2, and refuse under v1.
    pub fn change(self, hierarchies: &Hierarchies, cgroup: &str, mut wanted: Limits) -> io::Result<Limits> {
        let held = || MemoryMeter::of(hierarchies).map_or(0, |meter| meter.held(cgroup));
        if self.lowers_memory(&wanted) && wanted.memory_bytes.is_some_and(|bytes| held() > bytes - bytes / 10) {
            wanted.memory_bytes = self.memory_bytes;
        }
        for (name, value) in self.writes(&wanted, hierarchies.is_unified(), hierarchies.counts_swap(cgroup)) {
            let top = hierarchies.of(name.split('.').next().unwrap_or_default()).ok_or(io::ErrorKind::NotFound)?;
            let file = File::options().write(true).open(top.join(cgroup.trim_start_matches('/')).join(name));
            file.and_then(|mut file| file.write_all(value.as_bytes()))
                .map_err(|error| io::Error::new(error.kind(), format!("cannot write {value} to {name}: {error}")))?;
        }
        Ok(wanted)
    }

    fn lowers_memory(&self, wanted: &Limits) -> bool {
        wanted.memory_bytes.unwrap_or(u64::MAX) < self.memory_bytes.unwrap_or(u64::MAX)
    }

    /// The files to write, in order, with their values.
    fn writes(&self, wanted: &Limits, is_v2: bool, counts_swap: bool) -> Vec<(&'static str, String)> {
        let text =
            |value: Option<i64>| value.map_or(if is_v2 { "max" } else { "-1" }.into(), |value| value.to_string());
        let mut writes = Vec::new();
        if wanted.memory_bytes != self.memory_bytes {
            let bytes = text(wanted.memory_bytes.map(|bytes| bytes.min(i64::MAX as u64) as i64));
            let swap = match is_v2 {
                true => ("memory.swap.max", text(wanted.memory_bytes.map(|_| 0))),
                false => ("memory.memsw.limit_in_bytes", bytes.clone()),
            };
            writes.push((if is_v2 { "memory.max" } else { "memory.limit_in_bytes" }, bytes));
            writes.extend(counts_swap.then_some(swap));
            // Under cgroup v1, the limit on memory and swap together must never be the lower one.
            if !self.lowers_memory(wanted) {
                writes.reverse();
            }
        }
        if wanted.cpu_millis != self.cpu_millis {
            let quota = text(wanted.cpu_millis.map(cpu_quota_us));
            writes.push(if is_v2 { ("cpu.max", format!("{quota} {PERIOD_US}")) } else { ("cpu.cfs_quota_us", quota) });
        }
        if wanted.reserved_cpu_millis != self.reserved_cpu_millis {
            let millis = wanted.reserved_cpu_millis.unwrap_or(CORE_MILLIS);
            let (name, weight) =
                if is_v2 { ("cpu.weight", cpu_weight(millis)) } else { ("cpu.shares", cpu_shares(millis)) };
            writes.push((name, weight.to_string()));
        }
        if wanted.pids != self.pids {
            writes.push(("pids.max", wanted.pids.to_string()));
        }
        writes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_weights_are_proportional_within_the_kernels_range() {
        let millis = [1, 500, 1_000, 1_400, u64::MAX];
        assert_eq!(millis.map(cpu_weight), [1, 50, 100, 140, 10_000]);
        assert_eq!(millis.map(cpu_shares), [2, 512, 1_024, 1_433, 262_144]);
    }

    #[test]
    fn only_changes_are_written_and_in_an_order_that_the_kernel_accepts() {
        let (small, none) = (Limits::of(500, &Resources::of(250, 4_096)), Limits::of(0, &Resources::default()));
        let writes = |from: &Limits, to: &Limits, is_v2| {
            let lines = from.writes(to, is_v2, true).into_iter().map(|(name, value)| format!("{name}={value}"));
            lines.collect::<Vec<_>>().join(", ")
        };
        assert_eq!(writes(&small, &small, true), "");
        assert_eq!(
            writes(&none, &small, true),
            "memory.max=4096, memory.swap.max=0, cpu.max=25000 100000, cpu.weight=50"
        );
        assert_eq!(
            writes(&small, &none, true),
            "memory.swap.max=max, memory.max=max, cpu.max=max 100000, cpu.weight=100"
        );
        assert_eq!(
            writes(&none, &small, false),
            "memory.limit_in_bytes=4096, memory.memsw.limit_in_bytes=4096, cpu.cfs_quota_us=25000, cpu.shares=512"
        );
        assert_eq!(
            writes(&small, &none, false),
            "memory.memsw.limit_in_bytes=-1, memory.limit_in_bytes=-1, cpu.cfs_quota_us=-1, cpu.shares=1024"
        );
    }
}
