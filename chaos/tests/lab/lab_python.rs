//! Runs the tests of `sdk/python` on a machine outside a cluster of three. `PYTEST_ADDOPTS` selects among them.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, python_sdk};
use serde_json::json;

use crate::permit::permit;
use crate::{TIMEOUT, wait_for_output};

/// The machine that acts as the user's computer. It has no route to the task network.
const LAPTOP: usize = 3;
const LIMIT: Duration = Duration::from_secs(540);

/// Injects the fault that a Python test asks for, as a line `ACTION MACHINE`.
fn inject(lab: &mut Lab, mut request: UnixStream) {
    let mut line = String::new();
    BufReader::new(&request).read_line(&mut line).unwrap();
    let (action, name) = line.trim().split_once(' ').unwrap();
    let index = lab.index_of(name).unwrap();
    match action {
        "kill-peer" => lab.machine_mut(index).kill_peer(),
        "start-peer" => {
            lab.machine_mut(index).start(&[]).unwrap();
            lab.machine(index).sees(3, TIMEOUT).unwrap();
        }
        "power-off" => lab.die(index).unwrap(),
        other => panic!("unknown action {other}"),
    }
    request.write_all(b"done\n").unwrap();
}

#[test]
fn the_python_sdk_passes_its_tests() {
    let Some(_permit) = permit() else { return };
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--api-tls", "0.0.0.0:7443", "--cpus", "4"]);
    lab.found_with(LAPTOP).unwrap();
    let Some(python) = lab.install_python().unwrap() else {
        return rialto_test_support::skip("the tools of the Python SDK are not installed (scripts/setup)");
    };
    let create = ["token", "create", "--user", "ada", "--role", "deployer", "--connect-string"];
    wait_for_output("a connect string", lab.machine(0), &create, |output| output.code == 0);

    let faults = lab.folder().join("faults.sock");
    let listener = UnixListener::bind(&faults).unwrap();
    listener.set_nonblocking(true).unwrap();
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
    let mut pytest = pytest.spawn().unwrap();
    let began = Instant::now();
    while pytest.try_wait().unwrap().is_none() {
        match listener.accept() {
            Ok((request, _)) => inject(&mut lab, request),
            Err(_) if began.elapsed() > LIMIT => pytest.kill().unwrap(),
            Err(_) => std::thread::sleep(Duration::from_millis(20)),
        }
    }
    assert!(pytest.wait().unwrap().success(), "pytest failed; its report is above");
}
