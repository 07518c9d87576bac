//! The everyday actions of a user: deploying an app, setting a secret and reading from a task.

use std::fs;

use anyhow::{Result, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_chaos::netns::{Lab, Machine};
use serde_json::json;

use crate::cluster::retry;
use crate::http::Request;

/// The keys of a service that does nothing and stops at once.
pub const SLEEPER: &str = "image: host, init: true, command: sleep infinity";

/// Deploys an app through the first machine, and waits for its rollout.
pub fn deploy(lab: &Lab, namespace: &str, app: &str, yaml: &str) -> Result<()> {
    let file = lab.folder().join("compose.yaml");
    fs::write(&file, yaml)?;
    lab.machine(0).done(&["--namespace", namespace, "deploy", "--app", app, "-f", &file.to_string_lossy()])?;
    Ok(())
}

pub fn set_secret(machine: &Machine, namespace: &str, name: &str, value: &str) -> Result<()> {
    let request = Request::new(&format!("PUT /v1/secrets/{name}?namespace={namespace}"));
    request.json(json!({"value": STANDARD.encode(value)})).fetch(machine)?;
    Ok(())
}

/// Repeats a shell command in a task until it succeeds and prints `expected`.
pub fn expect_output(machine: &Machine, namespace: &str, task: &str, script: &str, expected: &str) -> Result<()> {
    retry(&format!("`{script}` in {task}"), || {
        let output = machine.done(&["--namespace", namespace, "exec", task, "--", "sh", "-c", script])?.stdout;
        ensure!(output == expected, "expected {expected:.80}, found {} bytes: {output:.80}", output.len());
        Ok(())
    })
}
