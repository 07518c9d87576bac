//! The app `wiki`, whose writable `./data` is a mirror.

use std::path::Path;

use anyhow::Result;
use rialto_chaos::netns::{Lab, Machine};

use super::{NAMESPACE, Project, run};
use crate::cluster::wait_for;
use crate::features::volumes::wait_for_copies;
use crate::http::text;
use crate::user::{self, SLEEPER};

const TASK: &str = "wiki.main.1";
const VOLUME: &str = "wiki/dir-data";
const SEED: &str = "copied from the directory\n";
const WRITTEN: &str = "written by the task";

pub(super) fn create(lab: &Lab) -> Result<()> {
    let machine = lab.machine(0);
    deploy(machine, &lab.folder(), "first", SEED)?;
    wait_for_copies(machine, NAMESPACE, VOLUME, |_| true)?;

    let script = format!("printf '{WRITTEN}' >/data/written && sync /data/written /data");
    user::expect_output(machine, NAMESPACE, TASK, &script, "")
}

/// Checks that both copies are in sync, and that the task has both files.
pub(super) fn check(machine: &Machine) -> Result<()> {
    wait_for_copies(machine, NAMESPACE, VOLUME, |_| true)?;
    expect(machine, "first")
}

/// Checks that a deploy of a changed directory finds the same mirror and leaves its files alone, on the other copy too.
pub(super) fn check_next_deploy(machine: &Machine, projects: &Path) -> Result<()> {
    deploy(machine, projects, "second", "changed on the user's computer\n")?;
    expect(machine, "second")?;

    let copies = wait_for_copies(machine, NAMESPACE, VOLUME, |_| true)?;
    let other = text(&copies[1]["machine"]);
    run(machine, &["volume", "promote", VOLUME, "--machine", other])?;

    let task = format!("/v1/tasks/{TASK}?namespace={NAMESPACE}");
    wait_for(machine, &task, |task| task["machine"] == other && task["state"] == "running")?;
    expect(machine, "second")
}

fn deploy(machine: &Machine, projects: &Path, version: &str, seed: &str) -> Result<()> {
    let app = format!(
        "services:
  main: {{{SLEEPER}, environment: {{VERSION: {version}}}, volumes: ['./data:/data']}}
volumes:
  dir-data: {{x-rialto: {{copies: 2, size: 64m, accept: [backup_missing]}}}}
"
    );

    let project = Project(projects.join("wiki"));
    project.write("data/seed", seed)?;
    project.deploy(machine, &app)?;

    Ok(())
}

fn expect(machine: &Machine, version: &str) -> Result<()> {
    let script = "echo $VERSION; cat /data/seed /data/written";
    user::expect_output(machine, NAMESPACE, TASK, script, &format!("{version}\n{SEED}{WRITTEN}"))
}
