//! A cluster that outgrows its task range.

use std::io::read_to_string;
use std::net::{TcpListener, TcpStream};

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::TaskRow;
use rialto_protocol::model::Subnet;

use crate::lab_namespace_network::PROBE;
use crate::{TIMEOUT, app_file, require_lab, wait_for_output};

/// Each task responds on port 8080 with its service and its client's address.
const SHOP: &str = r#"
networks: {front: , back: {internal: true}, apart: }
x-server: &server
  image: host
  stop_grace_period: 0s
  command:
    - perl
    - -MIO::Socket::IP
    - -e
    - $$s = IO::Socket::IP->new(LocalPort => 8080, Listen => 64) or die; $$SIG{PIPE} = "IGNORE"; while ($$c = $$s->accept) { print $$c "$$ENV{RIALTO_SERVICE} " . $$c->peerhost; close $$c }
x-m1: &m1 {placement: {constraints: [node.hostname == m1]}}
x-m3: &m3 {placement: {constraints: [node.hostname == m3]}}
services:
  web: {<<: *server, networks: [front], deploy: *m1}
  db: {<<: *server, networks: [back], deploy: *m1}
  api: {<<: *server, networks: [front, back], ports: ["8088:8080"], deploy: *m3}
  other: {<<: *server, networks: [apart], deploy: *m3}
"#;

/// Waits until `count` tasks run, and returns them.
fn running(machine: &Machine, count: usize) -> Vec<TaskRow> {
    let runs = |row: &TaskRow| row.state == "running";
    let has_all = |rows: &[TaskRow]| rows.iter().filter(|row| runs(row)).count() == count;
    machine.ps_until("the tasks", TIMEOUT, has_all).unwrap().0.into_iter().filter(runs).collect()
}

fn address(rows: &[TaskRow], service: &str) -> String {
    rows.iter().find(|row| row.service == service).unwrap().address.clone().unwrap()
}

/// Waits until a service's task gets the expected response from each destination.
fn connects(machine: &Machine, service: &str, cases: &[(String, String)]) {
    let task = format!("shop.{service}.1");
    let mut command = vec!["exec", &task, "--", "perl", "-MIO::Socket::IP", "-MIO::Select", "-e", PROBE];
    command.extend(cases.iter().map(|(to, _)| to.as_str()));
    wait_for_output(&format!("{cases:?} from {service}"), machine, &command, |output| {
        cases.iter().all(|(to, result)| output.stdout.lines().any(|line| line == format!("{to}={result}")))
    });
}

fn route(machine: &Machine, action: &str) {
    let arguments = ["route", action, "blackhole", "246.7.0.0/16"];
    run_within(machine.inside("ip").args(arguments), TIMEOUT).unwrap().ok().unwrap();
}

#[test]
fn a_machine_beyond_the_task_range_gets_an_overflow_subnet() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--task-range", "10.208.0.0/20"]);
    let refused = lab.machine(0).start_in_vain(&["--overflow-range", "10.208.0.0/16"], TIMEOUT).unwrap();
    assert!(refused.stderr.contains("overlaps the task range 10.208.0.0/20"), "{refused:?}");
    lab.found_with(2).unwrap();
    // The rules that separate namespaces must cover both ranges too.
    lab.machine(0).done(&["namespace", "create", "team"]).unwrap();
    let file = app_file(&lab, "shop", SHOP);
    lab.machine(0).done(&["deploy", "--detach", "--app", "shop", "-f", &file.to_string_lossy()]).unwrap();
    let before = running(lab.machine(0), 2);
    let (web, db) = (address(&before, "web"), address(&before, "db"));

    route(lab.machine(2), "add");
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(2).start(&["--join", &token]).unwrap();
    wait_for_output("the conflict", lab.machine(0), &["status"], |output| {
        output.stdout.contains("m3 has no task subnet") && output.stdout.contains("network 246.7.0.0/16 of m3")
    });
    route(lab.machine(2), "del");
    lab.machine_mut(2).stop(TIMEOUT).unwrap();
    lab.machine_mut(2).start(&[]).unwrap();

    let (first, world) = (lab.machine(0), lab.machine(3));
    let rows = running(first, 4);
    let (api, other) = (address(&rows, "api"), address(&rows, "other"));
    assert!(api.starts_with("246.") && web.starts_with("10.208."), "{api} {web}");
    assert_eq!((address(&rows, "web"), address(&rows, "db")), (web.clone(), db.clone()));

    let _listener = world.within(|| TcpListener::bind("0.0.0.0:9000")).unwrap().unwrap();
    let outside = |result: &str| (format!("{}:9000", world.address()), result.to_string());
    let reply = |to: &str, service: &str, client: &str| (format!("{to}:8080"), format!("{service} {client}"));
    let denied = |to: &str| (format!("{to}:8080"), "unreachable".to_string());
    connects(first, "web", &[reply(&api, "api", &web), reply("api", "api", &web), denied(&other), outside("open")]);
    connects(first, "db", &[reply("api", "api", &db), outside("unreachable")]);
    connects(first, "api", &[reply(&web, "web", &api), reply("db", "db", &api), denied(&other), outside("open")]);
    connects(first, "other", &[reply("other", "other", &gateway(lab.machine(2))), denied(&web), denied(&db)]);
    let reverse = ["exec", "shop.web.1", "--", "getent", "hosts", &api];
    wait_for_output("a reverse lookup", first, &reverse, |output| output.stdout.contains("api.shop"));

    let ingress = (first.address(), 8088);
    until("the client's address behind a published port", TIMEOUT, || {
        match world.within(move || TcpStream::connect(ingress).and_then(read_to_string)).unwrap() {
            Ok(text) if text == format!("api {}", world.address()) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .unwrap();

    // A restarted peer keeps its subnet, and does not take its own bridge for a conflict.
    lab.machine_mut(2).stop(TIMEOUT).unwrap();
    lab.machine_mut(2).start(&[]).unwrap();
    connects(lab.machine(0), "api", &[reply("web", "web", &api)]);
    let doctor = lab.machine(2).cli(&["doctor", "--no-probe"]).unwrap().stdout;
    let usage = "2 of 2 in 10.208.0.0/20, 1 of 16384 in the overflow range 246.0.0.0/8";
    assert!(doctor.lines().any(|line| line.trim_end().ends_with(usage)), "{doctor}");
}

/// The address from which a task sees its own connections to its service.
fn gateway(machine: &Machine) -> String {
    machine.status().unwrap().subnet.unwrap().parse::<Subnet>().unwrap().gateway().to_string()
}
