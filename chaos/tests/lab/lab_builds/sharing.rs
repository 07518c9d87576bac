//! An app's equal inputs are built once, and a changed argument or download builds again.

use rialto_chaos::netns::{GitServer, Machine, run_within};

use super::{BUSYBOX, Project, image_of, publish};
use crate::{TIMEOUT, cluster_of};

const COMPOSE: &str = "x-service: &service
  {build: {context: ., args: {WORD: first}}, command: [sleep, '600'], stop_grace_period: 0s}
services: {web: *service, worker: *service}
";
/// The last step gives another result each time that it runs.
const STEPS: &str = "ARG WORD\nENV WORD=$WORD\nRUN cat /proc/sys/kernel/random/uuid >/built\n";

/// What a script prints. Both services must print the same.
fn shared_output(machine: &Machine, script: &str) -> String {
    let [web, worker] = ["shop.web.1", "shop.worker.1"]
        .map(|task| machine.done(&["exec", task, "--", "sh", "-c", script]).unwrap().stdout);
    assert_eq!(web, worker);
    web
}

#[test]
fn two_services_share_one_build_that_follows_its_argument_and_its_download() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let server = GitServer::start(&lab, machine).unwrap();
    let project = Project::new(&lab);
    let url = publish(&server, "old");
    project.write("compose.yaml", COMPOSE);
    project.write("Dockerfile", format!("{BUSYBOX}ADD {url} /rules\n{STEPS}ENV LAST=$WORD\n"));
    let deploy = || {
        let output = project.deploy(machine, "default").ok().unwrap().stderr;
        assert_eq!(output.matches(" as build-").count(), 1, "{output}");
        output
    };

    deploy();
    assert!(shared_output(machine, "echo $LAST $(cat /rules /built)").starts_with("first old"));
    assert!(image_of(machine, "worker").starts_with("shop-worker:build-"));
    assert!(deploy().contains("already up to date"));

    publish(&server, "new");
    deploy();
    assert!(shared_output(machine, "cat /rules /built").starts_with("new"));

    project.write("compose.yaml", COMPOSE.replace("first", "second"));
    deploy();
    assert_eq!(shared_output(machine, "echo $WORD $LAST"), "second second\n");
}

#[test]
fn the_services_of_a_source_share_a_build_that_has_no_cache() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let server = GitServer::start(&lab, machine).unwrap();
    std::fs::copy("/bin/busybox", server.repository().with_file_name("work").join("busybox")).unwrap();
    let compose = COMPOSE.replace("context: .", "context: ., no_cache: true");
    let dockerfile = format!("{BUSYBOX}{STEPS}");
    server.commit("Build", &[("compose.yaml", compose.as_str()), ("Dockerfile", dockerfile.as_str())]).unwrap();
    server.push().unwrap();

    let login = lab.folder().join("login");
    std::fs::write(&login, GitServer::LOGIN).unwrap();
    machine.done(&["secret", "set", "login", login.to_str().unwrap()]).unwrap();
    let add = ["source", "add", "shop", "--repo", &server.url(), "--secret", "login", "--timeout", "5m"];
    run_within(&mut machine.cli_command(&add), 20 * TIMEOUT).unwrap().ok().unwrap();

    assert!(!shared_output(machine, "cat /built").is_empty());
}
