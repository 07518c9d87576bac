//! Runs the tests of `sdk/python` on a machine outside a cluster of three. `PYTEST_ADDOPTS` selects among them.

use std::time::Duration;

use rialto_chaos::netns::{Lab, python_sdk};
use serde_json::json;

use crate::require_lab;
use crate::scripted_faults::run_with_faults;
use crate::wait_for_output;

/// The machine that acts as the user's computer. It has no route to the task network.
const LAPTOP: usize = 3;
const LIMIT: Duration = Duration::from_secs(540);

#[test]
fn the_python_sdk_passes_its_tests() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--api-tls", "0.0.0.0:7443", "--cpus", "4"]);
    lab.found_with(LAPTOP).unwrap();
    let Some(python) = lab.install_python().unwrap() else {
        return rialto_test_support::skip("the tools of the Python SDK are not installed (scripts/setup)");
    };
    let create = ["token", "create", "--user", "ada", "--role", "deployer", "--connect-string"];
    wait_for_output("a connect string", lab.machine(0), &create, |output| output.code == 0);

    let faults = lab.folder().join("faults.sock");
    let machines = lab.machines()[..LAPTOP].iter().map(|machine| {
        (machine.name().to_owned(), json!({"socket": machine.socket(), "address": machine.address().to_string()}))
    });
    let description = json!({
        "machines": machines.collect::<serde_json::Map<_, _>>(),
        "faults": faults,
        "cli": lab.machine(0).cli_command(&[]).get_program().to_string_lossy(),
        "connect_string": lab.machine(0).done(&create).unwrap().stdout.trim(),
    });
    let mut pytest = lab.machine(LAPTOP).python_command(&python);
    pytest.args(["-m", "pytest", "-q"]).arg(python_sdk("tests")).env("RIALTO_TEST_LAB", description.to_string());
    pytest.envs(std::env::var_os("PYTEST_ADDOPTS").map(|options| ("PYTEST_ADDOPTS", options)));
    assert!(run_with_faults(&mut lab, &mut pytest, &faults, LIMIT), "pytest failed; its report is above");
}
