//! Schemathesis generates valid and invalid requests from a peer's OpenAPI description, and checks each response
//! against it. The peer runs no containers, and its network namespace leads nowhere, so a generated name reaches nothing.

use std::path::Path;
use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within};

use crate::permit;

const ADDRESS: &str = "127.0.0.1:7401";
const LIMIT: Duration = Duration::from_secs(480);

#[test]
fn every_response_matches_the_description() {
    // scripts/setup creates this environment in the target directory.
    let tool = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("python/schemathesis");
    if !tool.join("ready").exists() {
        return rialto_test_support::skip("schemathesis is not installed (scripts/setup)");
    }
    let Some(_permit) = permit() else { return };
    let mut lab = Lab::new(1).unwrap();
    lab.set_flags(&["--executor", "null", "--api", ADDRESS]);
    lab.found().unwrap();
    let machine = lab.machine(0);
    let token = std::fs::read_to_string(machine.data().join("api-token")).unwrap();
    let clients = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/lab/clients");

    // Entering the machine resets the working directory, in which the tool keeps its caches.
    let mut command = machine.inside("env");
    command.arg("--chdir").arg(lab.folder()).arg(tool.join("bin/schemathesis"));
    command.arg("--config-file").arg(clients.join("schemathesis.toml"));
    command.args(["run", "--no-color", &format!("http://{ADDRESS}/v1/openapi.json")]);
    command.args(["--header", &format!("Authorization: Bearer {}", token.trim())]);
    command.env("SCHEMATHESIS_HOOKS", clients.join("schemathesis_hooks.py"));
    command.env("RIALTO_API", format!("http://{ADDRESS}")).env("RIALTO_API_TOKEN", token.trim());
    command.env("no_proxy", "*").env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONHASHSEED", "0");
    let output = run_within(&mut command, LIMIT).unwrap();
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    println!("{}", output.stdout);

    let log = machine.log();
    assert!(!log.contains("panicked"), "{log}");
    assert_eq!(machine.status().unwrap().machines_alive, 1);
}
