//! App commands on a real peer: a refusal changes nothing, and a result says what is true.

use std::fs;

use rialto_chaos::netns::{Lab, Output};
use serde_json::Value;

use crate::{cluster_of, wait_for_output};

/// The keys of a service that only waits.
const IDLE: &str = "image: host, command: sleep 3600, stop_grace_period: 0s, healthcheck: {disable: true}";

/// Writes a Compose file into a directory of the lab, and runs a command on it.
fn run(lab: &Lab, directory: &str, text: &str, arguments: &[&str]) -> Output {
    let file = lab.folder().join(directory).join("compose.yaml");
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(&file, text).unwrap();
    lab.machine(0).cli(&[arguments, &["-f", file.to_str().unwrap()]].concat()).unwrap()
}

#[track_caller]
fn expect(output: &Output, code: i32, text: &str) {
    assert!(output.code == code && output.stderr.contains(text), "{output:?}");
}

#[test]
fn a_refused_command_changes_nothing() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let (machine, shop) = (lab.machine(0), lab.folder().join("shop"));
    let web =
        |keys: &str| format!("services: {{web: {{{IDLE}, secrets: [key], {keys}}}}}\nsecrets: {{key: {{file: key}}}}");
    fs::create_dir_all(shop.join("data")).unwrap();
    fs::write(shop.join("data/file"), "data").unwrap();
    fs::write(shop.join("key"), "old").unwrap();
    let first = format!("services: {{store: {{{IDLE}, ports: ['8000:80']}}}}");
    // The history shows the result of each deploy, so both must have ended before it is compared.
    run(&lab, "one/docker", &first, &["deploy"]).ok().unwrap();
    expect(&run(&lab, "shop", &web("ports: ['8001:80']"), &["deploy"]), 0, "updated secret shop/key");

    let state = || {
        let lists: [&[&str]; 4] = [&["secret", "ls"], &["volume", "ls"], &["history", "shop"], &["history", "docker"]];
        lists.map(|arguments| machine.json::<Value>(arguments).unwrap())
    };
    let before = state();
    fs::write(shop.join("key"), "new").unwrap();
    let clash = web("ports: ['8000:80'], volumes: ['./data:/data']");
    for command in ["plan", "deploy"] {
        expect(&run(&lab, "shop", &clash, &[command]), 4, "port 8000/tcp of web is already published");
        expect(&run(&lab, "shop", &web("volumes: ['/srv/in:/in:ro']"), &[command]), 7, "allows no bind mounts");
    }
    let images = "services: {a: {image: one}, b: {image: two}, c: {image: one}}";
    expect(&run(&lab, "shop", images, &["deploy"]), 7, "no machine has the images one, two;");
    let binds = "services: {a: {image: host, command: [a], volumes: ['/a:/a']}, b: {image: host, command: [b], volumes: ['/b:/b']}}";
    expect(&run(&lab, "shop", binds, &["deploy"]), 7, "bind mounts of a (/a), b (/b)");
    expect(&run(&lab, "shop", &web("mem_limit: 9000g"), &["deploy"]), 7, "nothing was changed");
    machine.done(&["namespace", "create", "team", "--limit", "disk=1m", "--allow", "image=host"]).unwrap();
    fs::write(shop.join("large"), vec![1; 2 << 20]).unwrap();
    for command in ["plan", "deploy"] {
        let refused = run(&lab, "shop", &web("volumes: ['./large:/large:ro']"), &["--namespace", "team", command]);
        expect(&refused, 4, "local paths do not fit");
    }
    for command in ["plan", "deploy", "down"] {
        let other = run(&lab, "two/docker", &format!("services: {{blog: {{{IDLE}}}}}"), &[command]);
        expect(&other, 4, "another project with the services store");
    }
    fs::create_dir(shop.join("below")).unwrap();
    let mut down = machine.cli_command(&["down", "--yes"]);
    let below = rialto_chaos::netns::run_within(down.current_dir(shop.join("below")), crate::TIMEOUT).unwrap();
    expect(&below, 3, "add -f ../compose.yaml");
    for arguments in [["scale", "shop.web=2", "shop.none=1"], ["stop", "shop", "none"], ["rm", "shop", "none"]] {
        expect(&machine.cli(&arguments).unwrap(), 3, "none");
    }
    assert_eq!(state(), before);

    // Another checkout may deploy the project, and its own directory may change everything.
    expect(&run(&lab, "two/docker", &first, &["deploy", "--detach"]), 0, "already up to date");
    expect(&run(&lab, "one/docker", &format!("services: {{new: {{{IDLE}}}}}"), &["deploy", "--detach"]), 0, "accepted");
    expect(&run(&lab, "shop", &web("ports: ['8001:80']"), &["deploy"]), 0, "updated secret shop/key");
    assert_eq!(machine.done(&["exec", "shop.web.1", "cat", "/run/secrets/key"]).unwrap().stdout, "new");
}

#[test]
fn failed_jobs_are_reported_once_and_at_once() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let job = |keys: &str| format!("services: {{main: {{image: host, {keys}}}}}");
    expect(
        &run(&lab, "nightly", &job("command: 'false', x-rialto: {schedule: '*/2 * * * * *'}"), &["deploy"]),
        0,
        "scheduled run",
    );

    let broken = job("command: 'true', restart: 'no', user: absent");
    expect(&run(&lab, "job", &broken, &["deploy"]), 1, "the job job.main.1 has failed");
    expect(&run(&lab, "job", &broken, &["deploy"]), 1, "had already failed");
    expect(&machine.cli(&["wait", "job", "--until", "running"]).unwrap(), 1, "job.main.1");

    let shop = |code: u8| {
        let after = "depends_on: {migrate: {condition: service_completed_successfully}}";
        format!("services: {{migrate: {{image: host, command: [sh, -c, 'exit {code}']}}, web: {{{IDLE}, {after}}}}}")
    };
    expect(&run(&lab, "shop", &shop(3), &["deploy"]), 1, "shop.migrate.1 has failed");
    expect(&machine.cli(&["wait", "shop"]).unwrap(), 1, "shop.web cannot start");
    assert!(machine.status().unwrap().warnings.iter().any(|warning| warning.contains("shop.migrate failed")));
    let fixed = run(&lab, "shop", &shop(0), &["deploy"]);
    assert!(fixed.code == 0 && !fixed.stderr.contains("(3)") && !fixed.stderr.contains("code 3"), "{fixed:?}");
    machine.done(&["stop", "shop"]).unwrap();
    expect(&machine.cli(&["restart", "shop"]).unwrap(), 0, "scaled to 0");

    let shows =
        |arguments: &[&str], text: &str| wait_for_output(text, machine, arguments, |one| one.stdout.contains(text));
    shows(&["status"], "the last scheduled run of nightly.main failed (exit code 1)");
    shows(&["app", "ls"], "main (last run failed)");
    let series = r#"rialto_schedule_last_run_failed{namespace="default",app="nightly",service="main"}"#;
    assert_eq!(machine.metrics().unwrap().get(series), Some(&1.0));
}

/// The ID that a command has printed.
fn change_of(output: &Output) -> &str {
    output.stderr.lines().find_map(|line| line.strip_prefix("change ")).unwrap()
}

#[test]
fn a_deploy_exits_by_its_result_and_any_peer_has_that_result() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let other = lab.machine(1);
    let web = |script: &str, on_failure: &str| {
        let update = format!("{{order: start-first, monitor: 2s, failure_action: {on_failure}}}");
        let keys = format!("command: [sh, -c, '{script}'], stop_grace_period: 0s, deploy: {{update_config: {update}}}");
        format!("services: {{web: {{image: host, {keys}}}}}")
    };
    // A crash must fall within the monitoring period, also on a busy machine. It ends that period early.
    let crashing = |script: &str, on_failure: &str| web(script, on_failure).replace("monitor: 2s", "monitor: 20s");

    let good = run(&lab, "shop", &web("exec sleep 3600", "rollback"), &["deploy", "--detach"]);
    let result: Value = other.json(&["wait", "--change", change_of(&good)]).unwrap();
    assert_eq!((result["state"].as_str(), result["recorded"].as_bool()), (Some("succeeded"), Some(true)));

    let undone = run(&lab, "shop", &crashing("exit 3", "rollback"), &["deploy"]);
    expect(&undone, 1, "was rolled back");
    expect(&other.cli(&["wait", "--change", change_of(&undone)]).unwrap(), 1, "was rolled back");
    wait_for_output("the result", other, &["history", "shop"], |output| output.stdout.contains("rolled back"));

    // No machine has this label, so the deploy stays open until the next one replaces it.
    let stuck = format!("services: {{web: {{{IDLE}, deploy: {{placement: {{constraints: [node.labels.a == b]}}}}}}}}");
    let overtaken = run(&lab, "shop", &stuck, &["deploy", "--detach"]);
    let last_good = run(&lab, "shop", &web("exec sleep 3601", "pause"), &["deploy"]).ok().unwrap();
    expect(&lab.machine(0).cli(&["wait", "--change", change_of(&overtaken)]).unwrap(), 1, "was superseded");

    let failed = run(&lab, "shop", &crashing("echo no database; sleep 1; exit 3", "pause"), &["deploy"]);
    expect(&failed, 1, "  | no database");
    expect(&failed, 1, "serving now: web has ");
    expect(&failed, 1, &format!("`rialto rollback shop --revision {}`", &change_of(&last_good)[22..]));
}
