//! The app `stream`, which follows the tag `stream:stable`.
//!
//! A user has rolled the tag's second image back. Only the follower's stored report keeps it from deploying that one again.

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine};

use super::{NAMESPACE, Project, run};
use crate::cluster::{retry, wait_for};
use crate::http::{Request, elements, get};
use crate::image::{self, Image};

pub(super) fn create(lab: &Lab) -> Result<()> {
    let machine = lab.machine(0);
    import(machine, "first")?;

    let app = "services:\n  main: {image: 'stream:stable', x-rialto: {follow_image: 2s}}\n";
    Project(lab.folder().join("stream")).deploy(machine, app)?;
    expect(machine, "first", 0)?;

    import(machine, "second")?;
    expect(machine, "second", 1)?;

    run(machine, &["rollback", "stream"])?;
    check(machine)
}

pub(super) fn check(machine: &Machine) -> Result<()> {
    expect(machine, "first", 1)
}

/// Checks that the tag's next image rolls out, and that the refused one has not done so before it.
pub(super) fn check_next_image(machine: &Machine) -> Result<()> {
    import(machine, "third")?;
    expect(machine, "third", 2)
}

fn greeting(version: &str) -> String {
    format!("hello from the {version} image of the tag\n")
}

fn import(machine: &Machine, version: &str) -> Result<()> {
    let request = Request::new(&format!("POST /v1/images?name=stream:stable&namespace={NAMESPACE}"));
    request.body(Image::new(&greeting(version)).to_archive()).fetch(machine)?;

    Ok(())
}

/// Waits until the app runs this version, and checks the number of the follower's changes.
fn expect(machine: &Machine, version: &str, changes: usize) -> Result<()> {
    // The recorded image holds an x86-64 program. The test of the imported image reports the skip.
    if !image::runs_here() {
        return Ok(());
    }

    let digest = image::digest(&Image::new(&greeting(version)).manifest);
    let app = format!("/v1/apps/stream?namespace={NAMESPACE}");
    wait_for(machine, &app, |app| app["spec"]["services"]["main"]["image_digest"] == digest)?;

    retry("the output of the followed image", || {
        let output = run(machine, &["logs", "stream.main.1"])?;
        ensure!(output.stdout.ends_with(&greeting(version)), "{output:?}");
        Ok(())
    })?;

    let history = get(machine, &format!("/v1/apps/stream/history?namespace={NAMESPACE}"))?;
    let followed = elements(&history["revisions"]).iter().filter(|revision| revision["author"] == "image follower");
    ensure!(followed.count() == changes, "expected {changes} changes by the follower: {history}");

    Ok(())
}
