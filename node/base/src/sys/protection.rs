//! Tells the kernel how much memory each task has reserved.
//!
//! The OOM killer ranks a process by its size plus its score, both in thousandths of the memory. A task's score is lower
//! by its reservation, so the rank follows the use beyond that. Under cgroup v2, `memory.low` also keeps the kernel from
//! reclaiming the reserved memory while other memory can be reclaimed.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::cgroup::Hierarchies;
use super::delegation;
use super::process::OOM_SCORE;

/// The rank of a process that uses exactly its task's reservation.
const RESERVED_RANK: i64 = 500;
/// The score of a task that was found beyond its reservation. It also covers a task with many small processes.
const EXCESS_SCORE: i64 = 700;

/// The OOM score of a task that has reserved these thousandths of its machine's memory.
pub fn score(reserved_permille: Option<u64>) -> i64 {
    match reserved_permille {
        Some(permille) => RESERVED_RANK - permille.min(1_000) as i64,
        None => OOM_SCORE.parse().unwrap_or(RESERVED_RANK),
    }
}

/// Sets the OOM score of a process and its future children. A negative score needs a capability that may be missing.
pub fn set_score(pid: i32, score: i64) {
    let file = format!("/proc/{pid}/oom_score_adj");
    let _ = fs::write(&file, score.to_string()).or_else(|_| fs::write(&file, score.max(0).to_string()));
}

/// The OOM score of a process.
pub fn score_of(pid: i32) -> Option<i64> {
    fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).ok()?.trim().parse().ok()
}

/// Adapts the scores in a running task's cgroup. A process whose score differs from that of `init` has chosen its own.
pub fn rescore(hierarchies: &Hierarchies, cgroup: &str, init: i32, reserved_permille: u64, is_beyond: bool) {
    let wanted = if is_beyond { EXCESS_SCORE } else { score(Some(reserved_permille)) };
    let Some(current) = score_of(init).filter(|current| *current != wanted) else { return };
    set_score(init, wanted);
    if score_of(init) != Some(current) {
        let followers = hierarchies.processes(cgroup).into_iter().filter(|pid| score_of(*pid) == Some(current));
        followers.for_each(|pid| set_score(pid, wanted));
    }
}

/// Protects the reserved bytes of a task from reclaim. It does nothing under cgroup v1.
pub fn protect(hierarchies: &Hierarchies, cgroup: &str, bytes: u64) {
    if let Some(dir) = hierarchies.alone(cgroup, "memory") {
        write_low(&dir, bytes);
    }
}

/// Gives the ancestors of the tasks below `parent` the sum of their protections, without which those have no effect.
pub fn protect_ancestors(hierarchies: &Hierarchies, parent: &str) {
    let Some(root) = hierarchies.alone("", "memory") else { return };
    let unit = delegation::unit_of(parent);
    let mut bytes = 0;
    for cgroup in Path::new(parent.trim_matches('/')).ancestors() {
        let Some(name) = cgroup.file_name() else { return };
        let dir = root.join(cgroup);
        if !unit.as_ref().is_some_and(|unit| Path::new(unit).starts_with(cgroup)) {
            let children = fs::read_dir(&dir).into_iter().flatten().flatten();
            bytes = children.filter_map(|child| low(&child.path())).fold(0, u64::saturating_add);
            write_low(&dir, bytes);
        } else if low(&dir).is_some_and(|current| current < bytes) {
            // The attributes of units and slices belong to systemd.
            let mut command = Command::new("systemctl");
            command.args(["set-property", "--runtime", "--"]).arg(name).arg(format!("MemoryLow={bytes}"));
            let _ = command.stdin(Stdio::null()).stderr(Stdio::null()).status();
        }
    }
}

fn low(dir: &Path) -> Option<u64> {
    let text = fs::read_to_string(dir.join("memory.low")).ok()?;
    Some(text.trim().parse().unwrap_or(u64::MAX))
}

fn write_low(dir: &Path, bytes: u64) {
    if low(dir).is_some_and(|current| current != bytes) {
        let _ = fs::write(dir.join("memory.low"), bytes.to_string());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_task_within_its_reservation_ranks_below_a_small_one_beyond_its_own() {
        let rank = |used: i64, reserved: u64| used + score(Some(reserved));
        assert!(rank(780, 800) < rank(70, 60));
        assert!(rank(1_000, 1_000) < 1_000, "a spare task has the score 1000");
    }

    #[test]
    fn every_ancestor_protects_the_sum_of_its_children() {
        let root = tempfile::tempdir().unwrap();
        for cgroup in ["rialto", "rialto/one", "rialto/one/a", "rialto/one/b", "rialto/two"] {
            fs::create_dir(root.path().join(cgroup)).unwrap();
            fs::write(root.path().join(cgroup).join("memory.low"), "0\n").unwrap();
        }
        let hierarchies = Hierarchies::unified_at(root.path());
        for (cgroup, bytes) in [("rialto/one/a", 100), ("rialto/one/b", 20), ("rialto/two", 3)] {
            protect(&hierarchies, cgroup, bytes);
        }
        protect_ancestors(&hierarchies, "/rialto/one");
        let lows = ["rialto/one", "rialto"].map(|cgroup| low(&root.path().join(cgroup)));
        assert_eq!(lows, [Some(120), Some(123)]);
    }
}
