//! `examples/docker`: a job builds and runs a container in the engine of another task.

use rialto_chaos::netns::Lab;

use crate::lab_examples_kubernetes::remains::{self, KernelSettings};
use crate::readme::{Readme, shell};
use crate::require_lab;
use crate::slow::wait_for;

#[test]
#[ignore = "builds an image from Debian's packages"]
fn a_job_builds_and_runs_a_container_and_nothing_remains() {
    if !require_lab() {
        return;
    }
    let Some(readme) = Readme::open("docker") else { return };
    let mut lab = Lab::new(1).unwrap();
    lab.set_flags(&["--allow", "privileged"]);
    lab.found().unwrap();
    let settings = KernelSettings::read();
    let mounts = remains::mounts(&lab);
    let printed = readme.run(&lab, 0, "Run a job");
    assert!(printed.ends_with("built and run in a task\n"), "{printed}");

    let job = |script: &str| shell(&lab, 0, &format!("rialto run --rm --service ci.job -- sh -ec '{script}'"));
    shell(&lab, 0, "rialto restart ci.engine").ok().unwrap();
    let shared = job("echo kept >/work/file; docker run --rm -v /work:/work site cat /work/file");
    assert_eq!(shared.ok().unwrap().stdout, "kept\n", "the image survives a restart");
    assert_eq!(job("docker run --rm --memory 16m site dd if=/dev/zero of=/dev/null bs=200M count=1").code, 137);

    let started = job("docker run -d site; docker pause $(docker run -d site)").ok().unwrap();
    let containers: Vec<String> = started.stdout.lines().map(Into::into).collect();
    let held = remains::cgroups_and_processes(&lab, &containers);
    assert!(held.iter().any(|path| path.ends_with(&containers[1])), "{held:?}");
    readme.run(&lab, 0, "Remove it");
    wait_for(&lab, 0, "ci", "nothing remains", || match held.iter().find(|path| path.exists()) {
        Some(path) => Err(path.display().to_string()),
        None => Ok(()),
    });
    assert_eq!(remains::mounts(&lab), mounts);
    settings.assert_unchanged();
}
