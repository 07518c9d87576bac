//! Disruption budgets, sidecars and `pre_start` steps on real peers.

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::{Locks, TaskRow};

use crate::{TIMEOUT, app_file, cluster_of, three, wait_for_output};

/// One replica on each machine. The update policy would replace all at once.
const DB: &str = "services:
  main:
    image: host
    command: [sleep, 'SECONDS']
    stop_grace_period: 0s
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}, update_config: {parallelism: 0, monitor: 0s}}
    x-rialto: {max_unavailable: 1, drain: 0s}
";

/// The first step has its own image and hands the volume to the service's user. The sidecar reads what the steps wrote,
/// once through the volume and once from its owner's server.
const SHOP: &str = "volumes: {data: }
services:
  web:
    image: web
    user: '1000'
    command: [httpd, -f, -p, '8080', -h, /data]
    environment: {WORD: service}
    volumes: ['data:/data']
    stop_grace_period: 0s
    pre_start:
      - {image: host, command: [sh, -c, 'chown 1000 /data && echo first as $$(id -u)']}
      - command: [sh, -c, 'echo $$WORD as $$(id -u) | busybox tee /data/index.html']
        environment: {WORD: second}
  probe:
    image: web
    stop_grace_period: 0s
    command:
      - sh
      - -c
      - |
        echo volume: $$(cat /data/index.html)
        until printf 'GET / HTTP/1.0\\r\\n\\r\\n' | busybox nc 127.0.0.1 8080; do sleep 0.1; done
        exec sleep 600
    x-rialto: {sidecar_of: web}
  broken:
    image: web
    restart: 'no'
    command: [sh, -c, 'echo started']
    pre_start: [{command: [sh, -c, 'echo no schema; exit 3']}]
  slow:
    image: web
    stop_grace_period: 0s
    pre_start: [{command: [sh, -c, 'echo waiting; exec sleep 600']}]
";

fn deploy(lab: &Lab, app: &str, text: &str) {
    let file = app_file(lab, app, text);
    lab.machine(0).done(&["deploy", "--yes", "--detach", "--app", app, "-f", &file.to_string_lossy()]).unwrap();
}

fn wait_for_text(lab: &Lab, arguments: &[&str], expected: &str) {
    wait_for_output(expected, lab.machine(0), arguments, |output| output.stdout.contains(expected));
}

/// Waits until the rows of `rialto ps --all` meet a condition, and returns them.
fn wait_for_rows(lab: &Lab, what: &str, is_expected: impl Fn(&[TaskRow]) -> bool) -> Vec<TaskRow> {
    let probe = || match lab.machine(0).json::<Vec<TaskRow>>(&["ps", "--all"]) {
        Ok(rows) if is_expected(&rows) => Ok(rows),
        other => Err(format!("{other:?}")),
    };
    until(what, TIMEOUT, probe).unwrap().0
}

#[test]
fn a_rollout_stays_within_its_budget_and_waits_for_a_dead_replica() {
    let Some(mut lab) = three() else { return };
    let votes = || match lab.machine(0).json::<Locks>(&["locks", "status"]) {
        Ok(status) if status.voters.len() == 3 && status.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", TIMEOUT, votes).unwrap();
    let current = |rows: &[TaskRow]| rows.iter().filter(|row| row.state == "running" && !row.outdated).count();
    deploy(&lab, "db", &DB.replace("SECONDS", "601"));
    wait_for_rows(&lab, "three replicas", |rows| current(rows) == 3);
    deploy(&lab, "db", &DB.replace("SECONDS", "602"));
    let has_ended = |rows: &[TaskRow]| rows.iter().filter(|row| row.ended_at.is_some()).count() == 3;
    let rows = wait_for_rows(&lab, "the rollout", |rows| current(rows) == 3 && has_ended(rows));
    // Each old task ends only after the replacement of the previous one has started. The machines share one clock.
    let time = |row: &TaskRow| (row.ended_at.clone().or(row.started_at.clone()), row.slot.clone());
    let mut changes: Vec<_> = rows.iter().map(time).collect();
    changes.sort();
    assert!(changes.chunks(2).all(|pair| pair[0].1 == pair[1].1), "{changes:?}");

    lab.die(2).unwrap();
    lab.machine(0).sees(2, TIMEOUT).unwrap();
    deploy(&lab, "db", &DB.replace("SECONDS", "603"));
    wait_for_text(&lab, &["explain", "db"], "waits for the disruption budget: max_unavailable is 1, and replica");
    deploy(&lab, "db", &DB.replace("SECONDS", "603").replace("max_unavailable: 1", "max_unavailable: 2"));
    wait_for_rows(&lab, "the rollout under a larger budget", |rows| current(rows) >= 1);
}

#[test]
fn steps_run_before_a_task_and_a_sidecar_next_to_it() {
    let Some(mut lab) = cluster_of(1, 1) else { return };
    lab.import_web(0).unwrap();
    deploy(&lab, "shop", SHOP);
    wait_for_text(&lab, &["logs", "shop.web.1"], "first as 0\nsecond as 1000\n");
    wait_for_text(&lab, &["logs", "shop.probe.1"], "volume: second as 1000\n");
    wait_for_text(&lab, &["logs", "shop.probe.1"], "200 OK");

    let has = |rows: &[TaskRow], service: &str, state: &str, reason: Option<&str>| {
        rows.iter().any(|row| row.service == service && row.state == state && row.reason.as_deref() == reason)
    };
    wait_for_rows(&lab, "the failed step", |rows| {
        has(rows, "broken", "failed", Some("pre_start step 1 exited with code 3"))
    });
    wait_for_output("only the step's output", lab.machine(0), &["logs", "shop.broken.1"], |output| {
        output.stdout == "no schema\n"
    });

    // A step outlives the daemon, and ends with its task.
    wait_for_text(&lab, &["logs", "shop.slow.1"], "waiting\n");
    lab.machine_mut(0).kill_peer();
    lab.machine_mut(0).start(&[]).unwrap();
    wait_for_rows(&lab, "the adopted step", |rows| has(rows, "slow", "starting", None));
    lab.machine(0).done(&["scale", "shop.slow=0"]).unwrap();
    wait_for_rows(&lab, "the stopped step", |rows| has(rows, "slow", "stopped", Some("pre_start step 1 was stopped")));
}
