//! Runs the browser tests of `node/ui-tests` on a machine outside a cluster of three. `RIALTO_UI_TESTS` selects among
//! their files.

use std::time::Duration;

use rialto_chaos::netns::Lab;
use serde_json::json;

use crate::require_lab;
use crate::scripted_faults::run_with_faults;

/// The machine that acts as the user's computer.
const LAPTOP: usize = 3;
const LIMIT: Duration = Duration::from_secs(840);
/// The files are divided among this many clusters, so that each stays well within the limit on a busy host.
const SHARDS: usize = 3;

#[test]
fn the_dashboard_passes_the_first_shard_of_its_browser_tests() {
    run_shard(0);
}

#[test]
fn the_dashboard_passes_the_second_shard_of_its_browser_tests() {
    run_shard(1);
}

#[test]
fn the_dashboard_passes_the_third_shard_of_its_browser_tests() {
    run_shard(2);
}

fn run_shard(shard: usize) {
    let Some(node) = rialto_test_support::browser_script("run.js") else { return };
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    let backups = format!("bind={}/backups/*", lab.folder().display());
    lab.set_flags(&["--api", "0.0.0.0:7401", "--api-tls", "0.0.0.0:7443", "--cpus", "4", "--allow", &backups]);
    lab.found_with(LAPTOP).unwrap();

    let faults = lab.folder().join("faults.sock");
    let machines = lab.machines()[..LAPTOP].iter().map(|machine| {
        let url = format!("http://{}:7401", machine.address());
        let tls = format!("https://{}:7443", machine.address());
        (machine.name().to_owned(), json!({"socket": machine.socket(), "url": url, "tls": tls}))
    });
    let description = json!({
        "machines": machines.collect::<serde_json::Map<_, _>>(),
        "faults": faults,
        "shard": [shard, SHARDS],
        "cli": lab.machine(0).cli_command(&[]).get_program().to_string_lossy(),
        "directory": lab.folder(),
    });
    let mut tests = lab.machine(LAPTOP).inside(node.get_program());
    // A process or socket that a test leaves open would keep Node.js running.
    tests.arg("--test-force-exit");
    tests.args(node.get_args()).envs(node.get_envs().filter_map(|(name, value)| Some((name, value?))));
    tests.env("RIALTO_TEST_LAB", description.to_string()).env("HOME", lab.folder()).env("TMPDIR", lab.folder());
    assert!(run_with_faults(&mut lab, &mut tests, &faults, LIMIT), "the browser tests failed; their report is above");
}
