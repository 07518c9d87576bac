//! Tools that read a peer's OpenAPI description. The peer runs no containers, and its network namespace leads nowhere, so
//! a generated name reaches nothing.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within};
use rialto_test_support::quick_or_full;

use crate::require_lab;

const ADDRESS: &str = "127.0.0.1:7401";
const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/clients");

/// The programs of the Python environment that scripts/setup creates in the target directory.
fn tools() -> Option<PathBuf> {
    let environment = std::env::current_exe().unwrap().ancestors().nth(3).unwrap().join("python/openapi");
    if !environment.join("ready").exists() {
        rialto_test_support::skip("the OpenAPI tools are not installed (scripts/setup)");
        return None;
    }
    Some(environment.join("bin"))
}

/// Starts a peer and returns its API token.
fn start() -> (Lab, String) {
    let mut lab = Lab::new(1).unwrap();
    lab.set_flags(&["--executor", "null", "--api", ADDRESS]);
    lab.found().unwrap();
    let token = std::fs::read_to_string(lab.machine(0).data().join("api-token")).unwrap();
    (lab, token.trim().into())
}

/// A tool that runs on the peer's machine, in the lab's directory.
fn beside_peer(lab: &Lab, token: &str, program: &Path) -> Command {
    // Entering the machine resets the working directory, in which the tools keep their files.
    let mut command = lab.machine(0).inside("env");
    command.arg("--chdir").arg(lab.folder()).arg(program);
    command.env("RIALTO_API", format!("http://{ADDRESS}")).env("RIALTO_API_TOKEN", token);
    command.env("no_proxy", "*").env("PYTHONDONTWRITEBYTECODE", "1").env("PYTHONHASHSEED", "0");
    command
}

fn succeed(command: &mut Command) {
    // The limit ends a tool that hangs. A full run generates three times as many requests.
    let limit = Duration::from_secs(quick_or_full(480, 1_440));
    let output = run_within(command, limit).unwrap();
    assert_eq!(output.code, 0, "{}{}", output.stdout, output.stderr);
    println!("{}", output.stdout);
}

/// Schemathesis generates valid and invalid requests, and checks each response.
#[test]
fn every_response_matches_the_description() {
    let Some(tools) = tools() else { return };
    if !require_lab() {
        return;
    }
    let (lab, token) = start();
    let mut command = beside_peer(&lab, &token, &tools.join("schemathesis"));
    command.args(["--config-file", &format!("{CLIENTS}/schemathesis.toml")]);
    command.args(["run", "--no-color", &format!("http://{ADDRESS}/v1/openapi.json")]);
    command.args(["--max-examples", quick_or_full("3", "10")]);
    command.args(["--header", &format!("Authorization: Bearer {token}")]);
    succeed(command.env("SCHEMATHESIS_HOOKS", format!("{CLIENTS}/schemathesis_hooks.py")));

    let log = lab.machine(0).log();
    assert!(!log.contains("panicked"), "{log}");
    assert_eq!(lab.machine(0).status().unwrap().machines_alive, 1);
}

#[test]
fn a_generated_python_client_manages_an_app() {
    let Some(tools) = tools() else { return };
    if !require_lab() {
        return;
    }
    let (lab, token) = start();
    let mut generate = beside_peer(&lab, &token, &tools.join("openapi-python-client"));
    // A warning means that the client lacks a type or a response.
    generate.args(["generate", "--fail-on-warning", "--meta", "none", "--output-path", "generated"]);
    generate.args(["--config", &format!("{CLIENTS}/openapi-python-client.yaml")]);
    succeed(generate.args(["--path", concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/openapi.json")]));

    let mut client = beside_peer(&lab, &token, &tools.join("python"));
    succeed(client.arg(format!("{CLIENTS}/generated_client.py")).env("PYTHONPATH", lab.folder()));
}
