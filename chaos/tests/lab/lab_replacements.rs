//! Deploys that must not cause an outage, and the replacement of failing and unhealthy tasks.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, Machine, Output, until};
use rialto_protocol::api::TaskRow;

use crate::faulty_registry::{Registry, WEB};
use crate::{TIMEOUT, app_file, exactly, live, require_lab, three};

/// The orders to compare, each with the published port of its app.
const ORDERS: [(&str, u16); 2] = [("start-first", 18_001), ("stop-first", 18_002)];
const FIRST_VERSION: &str = "image: host, command: [/usr/bin/python3, -m, http.server, '8080']";

fn deploy(lab: &Lab, app: &str, text: &str, flags: &[&str]) -> Output {
    let file = app_file(lab, app, text);
    lab.machine(0).cli(&[&["deploy", "--app", app, "-f", file.to_str().unwrap()], flags].concat()).unwrap()
}

/// Deploys a web server with one task. It is pinned to the only machine that reaches the registry.
fn deploy_server(lab: &Lab, (order, port): (&str, u16), keys: &str, flags: &[&str]) -> Output {
    let text = format!(
        "services: {{web: {{{keys}, ports: ['{port}:8080'], stop_grace_period: 200ms, deploy: {{placement: \
         {{constraints: [node.hostname == m1]}}, update_config: {{order: {order}, monitor: 1s, failure_action: \
         continue}}}}}}}}\nsecrets: {{absent: {{external: true}}}}"
    );
    deploy(lab, order, &text, flags)
}

/// The results of a client that sends one request after another.
#[derive(Debug, Default)]
struct Traffic {
    requests: u32,
    failed: u32,
    /// The longest time between two successful requests.
    longest_gap: Duration,
}

/// Sends requests to both apps while `work` runs.
fn under_load(client: &Machine, server: &Machine, work: impl FnOnce()) -> [Traffic; 2] {
    /// Ends the clients even if `work` panics.
    struct Ends<'a>(&'a AtomicBool);
    impl Drop for Ends<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let ends = Ends(is_over);
        let clients = ORDERS.map(|(_, port)| {
            let address = SocketAddr::from((server.address(), port));
            until("a response", TIMEOUT, || client.fetch(address, "/").map_err(|error| error.to_string())).unwrap();
            scope.spawn(move || {
                let (mut traffic, mut last) = (Traffic::default(), Instant::now());
                while !is_over.load(Ordering::Relaxed) {
                    let response = client.fetch(address, "/");
                    traffic.requests += 1;
                    traffic.longest_gap = traffic.longest_gap.max(last.elapsed());
                    match response {
                        Ok(_) => last = Instant::now(),
                        Err(_) => traffic.failed += 1,
                    }
                    std::thread::sleep(Duration::from_millis(20));
                }
                traffic
            })
        });
        work();
        drop(ends);
        clients.map(|client| client.join().unwrap())
    })
}

/// Deploys revisions that cannot start, and then an image whose pull takes `pull_seconds`.
fn bad_and_slow_deploys(pull_seconds: u32) {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    let absent = lab.folder().join("absent").display().to_string();
    lab.set_flags(&["--allow", &format!("bind={absent}")]);
    lab.found_with(3).unwrap();
    let registry = Registry::start(&lab);
    for order in ORDERS {
        deploy_server(&lab, order, FIRST_VERSION, &[]).ok().unwrap();
    }
    let (server, client) = (lab.machine(0), lab.machine(3));
    let serving = || {
        let rows = server.ps().unwrap();
        rows.into_iter().filter(|row| row.state == "running").map(|row| row.claim).collect::<Vec<_>>()
    };
    let before = serving();

    let mount = format!(
        "{FIRST_VERSION}, volumes: [{{type: bind, source: '{absent}', target: /mnt, bind: {{create_host_path: false}}}}]"
    );
    let traffic = under_load(client, server, || {
        for (keys, cause) in [("image: '127.0.0.1:5001/web:typo'", "web:typo"), (&mount, &absent)] {
            for order in ORDERS {
                let output = deploy_server(&lab, order, keys, &[]);
                assert!(output.code != 0 && output.stderr.contains(cause), "{order:?}: {output:?}");
            }
        }
        // The peer may refuse the change, or accept it and keep the old task.
        let output = deploy_server(&lab, ORDERS[1], &format!("{FIRST_VERSION}, secrets: [absent]"), &[]);
        assert!(output.code != 0 && output.stderr.contains("absent"), "{output:?}");

        // The manifest passes, and the layer trickles.
        registry.stalls_after(32 << 10);
        for order in ORDERS {
            deploy_server(&lab, order, &format!("image: '{WEB}'"), &["--detach"]).ok().unwrap();
            registry.stalls_after(32 << 10);
        }
        for _ in 0..pull_seconds {
            std::thread::sleep(Duration::from_secs(1));
            registry.stalls_after(1 << 10);
        }
    });
    println!("missing image, mount and secret, and {pull_seconds} s of a pull: {traffic:?}");
    assert!(traffic.iter().all(|one| one.requests > 0 && one.failed == 0), "{traffic:?}");
    assert_eq!(serving(), before);

    let [start_first, stop_first] = under_load(client, server, || {
        registry.heal();
        for (app, port) in ORDERS {
            let is_new = |rows: &[TaskRow]| exactly(rows, app, 1) && !live(rows, app)[0].outdated;
            server.ps_until("the new task", 2 * TIMEOUT, is_new).unwrap();
            let address = SocketAddr::from((server.address(), port));
            until("a response", TIMEOUT, || client.fetch(address, "/").map_err(|error| error.to_string())).unwrap();
        }
    });
    println!("after the pull: start-first {start_first:?}, stop-first {stop_first:?}");
    assert_eq!(start_first.failed, 0, "{start_first:?}");
    assert!(stop_first.longest_gap < TIMEOUT / 2, "{stop_first:?}");
}

#[test]
fn a_task_serves_until_its_replacement_can_start() {
    bad_and_slow_deploys(2);
}

#[test]
#[ignore = "slow"]
fn a_pull_of_thirty_seconds_causes_no_outage() {
    bad_and_slow_deploys(30);
}

#[test]
fn start_first_falls_back_and_failing_and_unhealthy_tasks_are_replaced() {
    let Some(lab) = three() else { return };
    let host = "image: host, stop_grace_period: 200ms";
    let checked = |policy: &str| {
        format!(
            "{{{host}, command: [sh, -c, 'touch /tmp/ok; exec sleep 999'], x-rialto: {{on_unhealthy: {policy}}}, \
             healthcheck: {{test: [CMD, test, -e, /tmp/ok], interval: 500ms, retries: 2}}}}"
        )
    };
    let text = format!("services: {{kept: {}, replaced: {}}}", checked("keep"), checked("replace"));
    deploy(&lab, "checked", &text, &[]).ok().unwrap();
    for task in ["checked.kept.1", "checked.replaced.1"] {
        lab.machine(0).done(&["exec", task, "--", "rm", "/tmp/ok"]).unwrap();
    }
    let command = "[sh, -c, 'test $$RIALTO_MACHINE != m2 && exec sleep 999']";
    let text = format!("services: {{web: {{{host}, command: {command}, deploy: {{replicas: 3}}}}}}");
    deploy(&lab, "fragile", &text, &["--detach"]).ok().unwrap();

    // Each machine has only one port 8443.
    let proxy = |version: u32| {
        let text = format!(
            "services: {{proxy: {{{host}, command: [sleep, '999'], environment: {{V: '{version}'}}, healthcheck: \
             {{disable: true}}, ports: [{{target: 80, published: 8443, mode: host}}], deploy: {{mode: global, \
             update_config: {{order: start-first, parallelism: 2, monitor: 1s}}}}}}}}"
        );
        deploy(&lab, "edge", &text, &["--timeout", "60s"]).ok().unwrap()
    };
    proxy(1);
    let output = proxy(2);
    assert!(output.stderr.contains("fell back to stop-first"), "{output:?}");

    let has_moved = |rows: &[TaskRow]| {
        exactly(rows, "fragile", 3) && live(rows, "fragile").iter().all(|row| row.machine.as_deref() != Some("m2"))
    };
    lab.machine(0).ps_until("three tasks on other machines", TIMEOUT, has_moved).unwrap();
    let is_settled = |rows: &[TaskRow]| {
        let states = live(rows, "checked").into_iter().map(|row| (row.attempt, row.health.as_deref()));
        states.eq([(1, Some("unhealthy")), (2, Some("healthy"))])
    };
    lab.machine(2).ps_until("one kept and one replaced task", TIMEOUT, is_settled).unwrap();
    let status = lab.machine(2).done(&["status"]).unwrap().stdout;
    assert!(
        status.contains("checked.kept has 1 unhealthy task") && !status.contains("checked.replaced has"),
        "{status}"
    );
    let explained = lab.machine(2).done(&["explain", "checked"]).unwrap().stdout;
    assert!(explained.contains("checked.kept.1 is unhealthy on m"), "{explained}");
}
