//! The app `built`, whose image the cluster has built. The image holds only the program of [`crate::image`].

use std::path::Path;

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine, Output};

use super::{NAMESPACE, Project, run};
use crate::cluster::retry;
use crate::http::{get, text};
use crate::image;

pub(crate) const DOCKERFILE: &str = "FROM scratch\nCOPY greet /\nSTOPSIGNAL SIGKILL\nENTRYPOINT [\"/greet\"]\n";
const GREETING: &str = "hello from the built image\n";

/// Builds and deploys the image, and returns its name.
pub(super) fn create(lab: &Lab) -> Result<String> {
    deploy(lab.machine(0), &lab.folder())?;
    deployed_image(lab.machine(0))
}

/// Checks that the image runs. The app is new, so its output cannot come from a recorded log.
pub fn check_run(machine: &Machine, name: &str) -> Result<()> {
    // The test of the imported image reports the skip.
    if !image::runs_here() {
        return Ok(());
    }

    retry("a run of the built image", || run(machine, &["run", "--detach", "--name", "fresh", name]))?;
    retry("the output of the built image", || {
        let output = run(machine, &["logs", "fresh"])?;
        ensure!(output.stdout.contains(GREETING), "{output:?}");
        Ok(())
    })
}

/// Checks that the same inputs still name the same image. Otherwise an upgrade would rebuild and restart every such app.
pub(super) fn check_next_deploy(machine: &Machine, projects: &Path, name: &str) -> Result<()> {
    // The architecture is an input.
    if !image::runs_here() {
        return Ok(());
    }

    let output = deploy(machine, projects)?;
    ensure!(deployed_image(machine)? == name && !output.stderr.contains("COPY greet"), "it built again: {output:?}");

    Ok(())
}

fn deploy(machine: &Machine, projects: &Path) -> Result<Output> {
    let project = Project(projects.join("built"));
    project.write("image/Dockerfile", DOCKERFILE)?;
    project.write("image/greet", image::program(GREETING))?;

    project.deploy(machine, "services:\n  main: {build: {context: image, x-rialto: {memory: 1g, disk: 1g}}}\n")
}

fn deployed_image(machine: &Machine) -> Result<String> {
    let app = get(machine, &format!("/v1/apps/built?namespace={NAMESPACE}"))?;
    Ok(text(&app["spec"]["services"]["main"]["image"]).into())
}
