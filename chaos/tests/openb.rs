//! A quick check of GPU packing on 80 machines and 600 tasks of the trace that `make openb` replays in full
//! (cluster-trace-gpu-v2023, Apache-2.0). `openb` itself fails if a machine is overcommitted or allocates other
//! resources than requested.

use std::collections::BTreeMap;
use std::process::Command;

/// The minimum allocated percentage of all GPUs, slightly below the measured value.
const FRESH_MIN: f64 = 93.3;
const LAGGING_MIN: f64 = 93.3;

/// Runs `openb` and parses its summary line.
fn openb(extra: &[&str]) -> BTreeMap<String, f64> {
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/openb");
    let (machines, tasks) = (format!("{folder}/machines.csv"), format!("{folder}/tasks.csv"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_openb"));
    command.args(["--nodes", &machines, "--tasks", &tasks, "--seeds", "10"]).args(extra);
    let output = command.output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{text}{}", String::from_utf8_lossy(&output.stderr));
    let last = text.lines().last().unwrap();
    let figure = |word: &str| word.split_once('=').map(|(name, value)| (name.to_string(), value.parse().unwrap()));
    last.split(' ').filter_map(figure).collect()
}

#[test]
fn gpu_packing_does_not_regress() {
    let fresh = openb(&["--lag", "0"]);
    let lagging = openb(&["--lag", "60"]);
    assert!(fresh["gpu_allocated_percent_mean"] > FRESH_MIN, "{fresh:?}");
    assert!(lagging["gpu_allocated_percent_mean"] > LAGGING_MIN, "{lagging:?}");
    assert!(fresh["asked_per_task"] <= 8.0, "{fresh:?}");
    assert!(lagging["asked_per_task"] <= 16.0, "{lagging:?}");
}

#[test]
fn a_stale_ledger_costs_solicitations_but_not_capacity() {
    let blind = openb(&["--lag", "100000", "--bids", "3"]);
    assert!(blind["gpu_allocated_percent_mean"] > 80.0, "{blind:?}");
}
