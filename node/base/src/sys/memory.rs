//! Measures how much memory a machine's tasks can still take.

use std::fs;
use std::path::{Path, PathBuf};

use super::cgroup::Hierarchies;

/// The lines of `memory.stat` that count memory which the kernel cannot free by dropping a cache. Shared memory is on the
/// lists of anonymous pages.
const HELD_V1: [&str; 3] = ["total_active_anon", "total_inactive_anon", "total_unevictable"];
const HELD_V2: [&str; 7] =
    ["active_anon", "inactive_anon", "unevictable", "slab_unreclaimable", "kernel_stack", "pagetables", "sock"];
/// The lines that count caches.
const CACHED_V1: [&str; 2] = ["total_active_file", "total_inactive_file"];
const CACHED_V2: [&str; 3] = ["active_file", "inactive_file", "slab_reclaimable"];
/// Current statistics differ from a cgroup's total by at most these bytes, plus one in `DRIFT_PARTS` of the total.
const DRIFT_BYTES: u64 = 4 << 20;
const DRIFT_PARTS: u64 = 100;

/// The memory of a machine at one moment, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Headroom {
    /// The most that tasks could have.
    pub total: u64,
    /// What tasks can still take.
    pub available: u64,
}

impl Headroom {
    /// Applies another limit, of which `used` is taken.
    fn within(self, limit: u64, used: u64) -> Self {
        Self { total: self.total.min(limit), available: self.available.min(limit.saturating_sub(used)) }
    }
}

/// The memory controller's hierarchy.
pub struct MemoryMeter {
    root: PathBuf,
    is_v2: bool,
}

impl MemoryMeter {
    /// Returns `None` on a machine without the controller.
    pub fn of(hierarchies: &Hierarchies) -> Option<Self> {
        Some(Self { root: hierarchies.of("memory")?.into(), is_v2: hierarchies.alone("", "memory").is_some() })
    }

    /// The bytes of `cgroup` and its descendants that the kernel cannot reclaim without swap. 0 if it does not exist.
    pub fn held(&self, cgroup: &str) -> u64 {
        self.held_at(&self.dir(cgroup))
    }

    /// The bytes that the tasks in `cgroup` need: what they hold, what was swapped out, and their programs. Other cache
    /// does not count, because it grows with every file that they read.
    pub fn need(&self, cgroup: &str) -> u64 {
        /// A database may map all its files, so only this much counts as its program.
        const PROGRAM_BYTES_MAX: u64 = 64 << 20;
        let dir = self.dir(cgroup);
        let stat = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let mapped = sum(&stat, &[if self.is_v2 { "file_mapped" } else { "total_mapped_file" }]);
        let shared = sum(&stat, &[if self.is_v2 { "shmem" } else { "total_shmem" }]);
        let swapped = number(&dir.join("memory.swap.current")).unwrap_or_else(|| sum(&stat, &["total_swap"]));
        let program = mapped.saturating_sub(shared).min(PROGRAM_BYTES_MAX);
        self.held_at(&dir).saturating_add(swapped).saturating_add(program)
    }

    /// The lowest limit of `cgroup` and its ancestors, in bytes.
    pub fn limit_above(&self, cgroup: &str) -> Option<u64> {
        let dir = self.dir(cgroup);
        dir.ancestors().filter(|dir| dir.starts_with(&self.root)).filter_map(|dir| self.limit_at(dir)).min()
    }

    /// The headroom of the tasks below `parents` under the tightest of three limits: the host's memory, the `capacity`
    /// that the machine offers, and the limits of `parents` and their ancestors.
    pub fn headroom(&self, parents: &[String], capacity: u64) -> Option<Headroom> {
        Some(self.narrow(of_host(&fs::read_to_string("/proc/meminfo").ok()?)?, parents, capacity))
    }

    fn narrow(&self, host: Headroom, parents: &[String], capacity: u64) -> Headroom {
        let dirs: Vec<PathBuf> = parents.iter().map(|parent| self.dir(parent)).collect();
        let mut headroom = host.within(capacity, dirs.iter().map(|dir| self.held_at(dir)).sum());
        let mut above: Vec<&Path> = dirs.iter().flat_map(|dir| dir.ancestors()).collect();
        above.retain(|dir| dir.starts_with(&self.root));
        above.sort_unstable();
        above.dedup();
        for dir in above {
            if let Some(limit) = self.limit_at(dir).filter(|limit| *limit < host.total) {
                headroom = headroom.within(limit, self.held_at(dir));
            }
        }
        headroom
    }

    /// Whether `cgroup` has reached its own limit. Cgroup v1 does not tell whether that was the cause of a kill.
    pub fn has_reached_limit(&self, cgroup: &str) -> bool {
        /// A charge of several pages fails a little below the limit.
        const SLACK: u64 = 1 << 20;
        let dir = self.dir(cgroup);
        if self.is_v2 {
            return sum(&fs::read_to_string(dir.join("memory.events")).unwrap_or_default(), &["oom"]) > 0;
        }
        let peaks =
            ["memory.max_usage_in_bytes", "memory.memsw.max_usage_in_bytes"].map(|name| number(&dir.join(name)));
        let peak = peaks.into_iter().flatten().max();
        peak.zip(self.limit_at(&dir)).is_some_and(|(peak, limit)| peak.saturating_add(SLACK) >= limit)
    }

    fn dir(&self, cgroup: &str) -> PathBuf {
        self.root.join(cgroup.trim_matches('/'))
    }

    /// The kernel updates a parent's statistics up to two seconds late, but its total at once. Where the two disagree,
    /// the children's statistics count.
    fn held_at(&self, dir: &Path) -> u64 {
        let stat = fs::read_to_string(dir.join("memory.stat")).unwrap_or_default();
        let (held, rest, total) = if self.is_v2 {
            (sum(&stat, &HELD_V2), sum(&stat, &CACHED_V2), "memory.current")
        } else {
            let kernel = number(&dir.join("memory.kmem.usage_in_bytes")).unwrap_or(0);
            (sum(&stat, &HELD_V1), sum(&stat, &CACHED_V1).saturating_add(kernel), "memory.usage_in_bytes")
        };
        let listed = held.saturating_add(rest);
        let is_off = |total: &u64| total.abs_diff(listed) > DRIFT_BYTES + total / DRIFT_PARTS;
        let Some(total) = number(&dir.join(total)).filter(is_off) else { return held };
        let entries = fs::read_dir(dir).into_iter().flatten().flatten();
        let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let below = children.map(|child| self.held_at(&child.path())).fold(0, u64::saturating_add);
        below.max(held.saturating_sub(listed.saturating_sub(total)))
    }

    /// Under cgroup v2, processes already stall at `memory.high`.
    fn limit_at(&self, dir: &Path) -> Option<u64> {
        let names: &[&str] = if self.is_v2 { &["memory.max", "memory.high"] } else { &["memory.limit_in_bytes"] };
        names.iter().filter_map(|name| number(&dir.join(name))).min()
    }
}

fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Sums the values of `names` in lines of the form `NAME NUMBER`.
fn sum(text: &str, names: &[&str]) -> u64 {
    let lines = text.lines().filter_map(|line| line.split_once(' ')).filter(|(name, _)| names.contains(name));
    lines.filter_map(|(_, value)| value.parse().ok()).fold(0, u64::saturating_add)
}

/// Parses the text of `/proc/meminfo`.
pub(super) fn of_host(info: &str) -> Option<Headroom> {
    let bytes = |name: &str| -> Option<u64> {
        let kib = info.lines().find_map(|line| line.strip_prefix(name))?.trim().trim_end_matches(" kB");
        kib.parse::<u64>().ok()?.checked_mul(1_024)
    };
    Some(Headroom { total: bytes("MemTotal:")?, available: bytes("MemAvailable:")? })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Plain files stand in for the kernel's.
    fn meter(is_v2: bool, files: &[(&str, &str)]) -> (tempfile::TempDir, MemoryMeter) {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let file = root.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        let meter = MemoryMeter { root: root.path().into(), is_v2 };
        (root, meter)
    }

    #[test]
    fn the_tightest_limit_decides_and_caches_are_free() {
        let files = [
            ("unit/a/memory.stat", "active_anon 100\ninactive_anon 20\nactive_file 900\n"),
            ("unit/b/memory.stat", "unevictable 30\ninactive_file 900\n"),
            ("unit/memory.stat", "active_anon 200\n"),
            ("unit/memory.max", "max\n"),
        ];
        let ((root, meter), parents) = (meter(true, &files), ["/unit/a", "unit/b", "unit/absent"].map(String::from));
        let headroom = |available, capacity| meter.narrow(Headroom { total: 2_000, available }, &parents, capacity);
        assert_eq!(headroom(1_500, 1_000), Headroom { total: 1_000, available: 850 });
        assert_eq!(headroom(400, 9_000), Headroom { total: 2_000, available: 400 });
        assert_eq!(headroom(1_500, 100).available, 0);
        fs::write(root.path().join("unit/memory.high"), "500\n").unwrap();
        assert_eq!(headroom(1_500, 1_000), Headroom { total: 500, available: 300 });
    }

    #[test]
    fn outdated_statistics_of_a_parent_give_way_to_those_of_its_children() {
        let held = |total: &str, child: &str| {
            let parent = "total_inactive_anon 100000000\ntotal_inactive_file 500000000\n";
            let child = format!("total_inactive_anon {child}\n");
            let files = [("a/memory.stat", parent), ("a/memory.usage_in_bytes", total), ("a/b/memory.stat", &child)];
            let (_root, meter) = meter(false, &files);
            meter.held("a")
        };
        assert_eq!(held("601000000", "1"), 100_000_000, "they are current");
        assert_eq!(held("800000000", "300000000"), 300_000_000, "a surge");
        assert_eq!(held("800000000", "100000000"), 100_000_000, "the cache has grown");
        assert_eq!(held("540000000", "40000000"), 40_000_000, "a task has ended");
    }

    #[test]
    fn a_kill_at_the_own_limit_is_told_from_a_shortage() {
        let (_root, v2) = meter(true, &[("a/memory.events", "oom 1\n"), ("b/memory.events", "oom 0\noom_kill 1\n")]);
        let files = [
            ("a/memory.limit_in_bytes", "67108864\n"),
            ("a/memory.max_usage_in_bytes", "67104768\n"),
            ("b/memory.limit_in_bytes", "67108864\n"),
            ("b/memory.max_usage_in_bytes", "33554432\n"),
        ];
        let (_root, v1) = meter(false, &files);
        for meter in [v1, v2] {
            assert_eq!(["a", "b", "absent"].map(|cgroup| meter.has_reached_limit(cgroup)), [true, false, false]);
        }
    }
}
