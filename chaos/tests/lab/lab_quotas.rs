//! Limits, borrowing and reclaiming on real peers.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, require_lab};

/// The grace period that the borrower's policy allows. Its tasks ask for ten minutes and ignore SIGTERM.
const GRACE: Duration = Duration::from_secs(1);

/// Deploys tasks of half a core. Only those of the namespace `borrower` ignore SIGTERM.
fn deploy(lab: &Lab, namespace: &str, app: &str, replicas: usize, priority: i32) {
    let signal = if namespace == "borrower" { "" } else { "exit" };
    let text = format!(
        "services:
  work:
    image: host
    command: [sh, -c, \"trap '{signal}' TERM; sleep 1000 & wait\"]
    stop_grace_period: 10m
    deploy: {{replicas: {replicas}, resources: {{reservations: {{cpus: '0.5'}}}}}}
    x-rialto: {{priority: {priority}}}
"
    );
    let file = app_file(lab, app, &text);
    let arguments = ["--namespace", namespace, "deploy", "--detach", "--app", app, "-f", &file.to_string_lossy()];
    lab.machine(0).done(&arguments).unwrap();
}

/// Waits until exactly these apps of a namespace run these numbers of tasks.
fn wait_for(lab: &Lab, namespace: &str, expected: &[(&str, usize)]) {
    let probe = || {
        let rows: Vec<TaskRow> = lab.machine(1).json(&["--namespace", namespace, "ps"]).map_err(|e| e.to_string())?;
        let count = |app: &str| rows.iter().filter(|row| row.app == app && row.state == "running").count();
        if expected.iter().all(|(app, tasks)| count(app) == *tasks) { Ok(()) } else { Err(format!("{rows:?}")) }
    };
    until(&format!("{namespace} runs {expected:?}"), TIMEOUT, probe).unwrap();
}

/// Fills three machines with a borrower's tasks and deploys the owner's. Returns the time until the guarantee was back.
fn reclaim(lab: &mut Lab) -> Duration {
    lab.set_flags(&["--cpus", "1"]);
    lab.found_with(3).unwrap();
    let create = |settings: &[&str]| {
        lab.machine(0).done(&[&["namespace", "create", "--allow", "image=host"], settings].concat()).unwrap()
    };
    create(&["owner", "--guaranteed", "cpus=1.5", "--limit", "cpus=1.5"]);
    create(&["borrower", "--weight", "100", "--reclaim-grace", &format!("{}s", GRACE.as_secs())]);
    for (app, priority) in [("low", -1), ("old", 0), ("new", 0)] {
        deploy(lab, "borrower", app, 2, priority);
        wait_for(lab, "borrower", &[(app, 2)]);
    }
    let began = Instant::now();
    deploy(lab, "owner", "shop", 5, -100);
    wait_for(lab, "owner", &[("shop", 3)]);
    began.elapsed()
}

#[test]
fn a_guarantee_is_reclaimed_from_the_lowest_priority_and_the_newest() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    reclaim(&mut lab);
    wait_for(&lab, "borrower", &[("low", 0), ("old", 2), ("new", 1)]);
    let explained = lab.machine(2).cli(&["--namespace", "owner", "explain", "shop"]).unwrap().stdout;
    assert!(explained.contains("has a cpu limit of 1.5 cores, with 1.5 cores allocated"), "{explained}");
    let explained = lab.machine(2).cli(&["--namespace", "borrower", "explain", "low"]).unwrap().stdout;
    assert!(explained.contains("holds 50.0% of the cluster's cpu") && !explained.contains("shop"), "{explained}");
}

#[test]
#[ignore = "slow"]
fn timed_a_guarantee_is_back_within_the_grace_period_and_five_seconds() {
    if !require_lab() {
        return;
    }
    let took = reclaim(&mut Lab::new(3).unwrap());
    println!("the guarantee was back after {took:.1?}, with a grace period of {GRACE:?}");
    assert!(took < GRACE + Duration::from_secs(5), "{took:?}");
}
