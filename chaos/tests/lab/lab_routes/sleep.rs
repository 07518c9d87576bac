//! Services that sleep, and a rollout that is rolled back for its 5xx responses.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::Duration;

use rialto_chaos::netns::{Machine, until};
use rialto_protocol::api::{History, SLEEPING};

use super::client::Client;
use super::deploy;
use crate::{TIMEOUT, cluster_of, live};

const SHOP: &str = "services:
  web:
    <<: *backend
    depends_on: {db: {condition: service_healthy}}
    x-rialto:
      routes: [{host: shop.test, port: 8000, plain_http: true}]
      autoscale: {min: 0, max: 2, idle: 3s}
      drain: 0s
  db:
    <<: *backend
    volumes: [data:/data]
    x-rialto: {autoscale: {min: 0, max: 1}, health: 'http://:8000/health', drain: 0s}
volumes: {data: {}}";

/// A service whose canary gets half of the requests.
fn guarded(status: u16) -> String {
    format!(
        "services:
  web:
    <<: *backend
    scale: 2
    environment: {{STATUS: {status}}}
    x-rialto:
      routes: [{{host: api.test, port: 8000, plain_http: true}}]
      canary: 1
      canary_share: 50%
      error_limit: {{rate: 10%, min_requests: 5}}
      drain: 0s"
    )
}

/// Waits until this many replicas of an app sleep.
fn await_sleep(at: &Machine, app: &str, replicas: usize) {
    let sleeps = |rows: &[rialto_protocol::api::TaskRow]| {
        rows.iter().filter(|row| row.app == app && row.state == SLEEPING).count() == replicas
    };
    at.ps_until("sleep", 4 * TIMEOUT, sleeps).unwrap();
}

/// Opens a stream of events from the shop. The backend sends ten a second.
fn open_stream(from: &Machine, to: &Machine) -> impl Iterator<Item = String> + use<> {
    let address = to.address();
    let mut stream = from.within(|| TcpStream::connect((address, 80))).unwrap().unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"GET /events HTTP/1.1\r\nHost: shop.test\r\n\r\n").unwrap();
    BufReader::new(stream).lines().map(Result::unwrap).filter(|line| line.starts_with("data:"))
}

/// The shop's live tasks with their claims.
fn shop_tasks(at: &Machine) -> Vec<(String, Option<String>)> {
    live(&at.ps().unwrap(), "shop").iter().map(|row| (row.task.clone(), row.claim.clone())).collect()
}

#[test]
fn a_service_sleeps_and_wakes_and_a_bad_canary_is_rolled_back() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let (one, other) = (lab.machine(0), lab.machine(1));
    let client = Client::new(&lab, 0);
    deploy(&lab, "shop", SHOP);
    let write =
        || one.done(&["exec", "shop.db", "sh", "-c", "echo kept >/data/file"]).map_err(|error| error.to_string());
    let wake = || client.get(other.address(), "http://shop.test/").map(drop);
    until("a write", 2 * TIMEOUT, || wake().and_then(|()| write())).unwrap();

    // A stream keeps both services awake, without any further request.
    let mut events = open_stream(one, other);
    assert!(events.next().is_some(), "the stream has no event");
    let awake = shop_tasks(one);
    assert_eq!(awake.len(), 2, "{awake:?}");

    deploy(&lab, "api", &guarded(200));
    deploy(&lab, "api", &guarded(500));
    let is_rolled_back = || {
        client.get(other.address(), "http://api.test/")?;
        let status = one.done(&["rollout", "status", "api"]).map_err(|error| error.to_string())?.stdout;
        if status.contains("5xx") && status.contains("rolled back") { Ok(()) } else { Err(status) }
    };
    until("the rollback", 4 * TIMEOUT, is_rolled_back).unwrap();

    // These events take five times the service's `idle`.
    assert!(events.nth(150).is_some(), "the stream has ended");
    assert_eq!(shop_tasks(one), awake);
    drop(events);
    await_sleep(one, "shop", 2);
    for command in [&["start", "shop"][..], &["wait", "shop"], &["explain", "shop"], &["status"], &["app", "ls"]] {
        let output = one.done(command).unwrap();
        assert!((output.stdout + &output.stderr).contains(SLEEPING), "{command:?}");
    }
    assert!(deploy(&lab, "shop", SHOP).stderr.contains("shop is sleeping"));
    assert!(one.done(&["exec", "shop.web", "true"]).unwrap_err().to_string().contains("shop.web is sleeping"));
    let response = client.get(other.address(), "http://shop.test/").unwrap();
    assert_eq!((response.status, response.field("task")), (200, "shop.web.1"));
    let read = || one.done(&["exec", "shop.db", "cat", "/data/file"]).map_err(|error| error.to_string());
    assert_eq!(until("a read", 2 * TIMEOUT, || wake().and_then(|()| read())).unwrap().0.stdout, "kept\n");
    assert_eq!(one.json::<History>(&["history", "shop"]).unwrap().revisions.len(), 1);

    one.done(&["stop", "shop"]).unwrap();
    for machine in [one, other] {
        client.until_status(machine.address(), "http://shop.test/", 503);
    }
    let rows = one.done(&["ps", "shop"]).unwrap().stdout;
    assert!(!["running", "pending", SLEEPING].iter().any(|state| rows.contains(state)), "{rows}");
}

#[test]
#[ignore = "prints a measurement"]
fn timed_waking() {
    const ROUNDS: usize = 20;
    let Some(lab) = cluster_of(3, 3) else { return };
    let client = Client::new(&lab, 0);
    let service = |name: &str, more: &str| {
        let route = format!("routes: [{{host: {name}.test, port: 8000, plain_http: true}}]");
        format!(
            "services:\n  web:\n    <<: *backend\n    x-rialto: {{{route}, autoscale: {{min: 0, max: 1, idle: 3s}}, {more}}}"
        )
    };
    let cases = [
        ("plain", "without a health check", service("plain", ""), 1),
        ("checked", "with a health check", service("checked", "health: 'http://:8000/health'"), 1),
        ("shop", "after a dependency with a volume and a health check", SHOP.into(), 2),
    ];
    cases.iter().for_each(|(app, _, text, _)| drop(deploy(&lab, app, text)));
    let mut times = [const { Vec::new() }; 3];
    for round in 0..ROUNDS {
        cases.iter().for_each(|(app, .., replicas)| await_sleep(lab.machine(0), app, *replicas));
        for ((app, ..), times) in cases.iter().zip(&mut times) {
            std::thread::sleep(Duration::from_millis(300));
            let response = client.get(lab.machine(round % 3).address(), &format!("http://{app}.test/")).unwrap();
            assert_eq!(response.status, 200);
            times.push(response.took.as_millis());
        }
    }
    for ((_, case, ..), mut times) in cases.iter().zip(times) {
        times.sort_unstable();
        println!("waking {case}: median {} ms, slowest {} ms; all: {times:?}", times[ROUNDS / 2], times[ROUNDS - 1]);
    }
}
