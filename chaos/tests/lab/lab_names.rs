//! Networks separate an app's services, and tasks resolve the names that they have in Docker, with glibc and musl.

use std::net::TcpListener;
use std::process::Child;

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::TaskRow;

use crate::lab_dns::{compile_for_musl, use_name_server};
use crate::lab_namespace_network::PROBE;
use crate::{TIMEOUT, app_file, live};

/// The tasks that serve respond on port 8080 with the name of their service.
const SHOP: &str = r#"
name: my_shop
networks:
  front:
  back_end: {internal: true}
  edge: {name: edge.proxy}
x-idle: &idle {image: host, command: [sleep, "900"], stop_grace_period: 0s}
x-server: &server
  <<: *idle
  command:
    - perl
    - -MIO::Socket::IP
    - -e
    - $$s = IO::Socket::IP->new(LocalPort => $$ENV{LISTEN} // 8080, Listen => 64) or die; $$SIG{PIPE} = "IGNORE"; while ($$c = $$s->accept) { print $$c $$ENV{RIALTO_SERVICE}; close $$c }
x-m1: &m1 {placement: {constraints: [node.hostname == m1]}}
x-m2: &m2 {placement: {constraints: [node.hostname == m2]}}
services:
  web:
    <<: *server
    networks: [front, edge]
    links: ["api.v2:backend"]
    extra_hosts: ["fixed.example=192.0.2.9"]
    deploy: *m1
  api.v2:
    <<: *server
    hostname: r1
    domainname: example.org
    dns_search: other.test
    networks: {front: {aliases: [api.example.com]}, back_end: {aliases: [inner]}}
    deploy: *m2
  main_db:
    <<: *server
    container_name: postgres
    networks: [back_end]
    cap_add: [NET_ADMIN]
    healthcheck: {test: [CMD, "false"], start_period: 15m}
    deploy: *m1
  side: {<<: *server, network_mode: "service:api.v2", environment: {LISTEN: 8081}}
  batch: {<<: *idle, network_mode: none}
  agent: {<<: *idle, network_mode: host, deploy: {mode: global}}
"#;
const PROXY: &str = "
name: proxy
networks: {edge.proxy: {external: true}}
services: {proxy: {image: host, command: [sleep, '900'], stop_grace_period: 0s, networks: [edge.proxy]}}
";
/// The address of `pg.corp.test`, which the machines find through their search domain.
const PG: &str = "192.0.2.7";
const UNKNOWN: &str = "";
const UNREACHABLE: &str = "unreachable";

struct NameServer(Child);

impl Drop for NameServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Cluster<'a> {
    lab: &'a Lab,
    has_musl: bool,
}

impl Cluster<'_> {
    fn exec(&self, task: &str, command: &[&str]) -> String {
        self.lab.machine(0).done(&[&["exec", task, "--"], command].concat()).unwrap().stdout
    }

    /// Waits until a command prints `KEY=VALUE` for each case, when it is given the keys.
    fn expect(&self, task: &str, command: &[&str], cases: &[(&str, &str)]) {
        let keys: Vec<&str> = cases.iter().map(|(key, _)| *key).collect();
        let probe = || {
            let printed = self.exec(task, &[command, &keys].concat());
            let is_wrong = |(key, value): &&(&str, &str)| !printed.lines().any(|line| line == format!("{key}={value}"));
            let wrong: Vec<_> = cases.iter().filter(is_wrong).collect();
            if wrong.is_empty() { Ok(()) } else { Err(format!("{task} expects {wrong:?} in\n{printed}")) }
        };
        until("the expected results", TIMEOUT, probe).unwrap();
    }

    /// Checks the first address of each name, with both C libraries.
    fn resolves(&self, task: &str, cases: &[(&str, &str)]) {
        if self.has_musl {
            let program = self.lab.folder().join("ask");
            self.lab.machine(0).done(&["cp", &program.to_string_lossy(), &format!("{task}:/tmp/ask")]).unwrap();
        }
        for resolver in ["getent ahostsv4"].into_iter().chain(self.has_musl.then_some("/tmp/ask")) {
            let script = format!(r#"for name; do set -- $({resolver} "$name"); echo "$name=$1"; done"#);
            self.expect(task, &["sh", "-c", &script, "sh"], cases);
        }
    }

    fn connects(&self, task: &str, cases: &[(&str, &str)]) {
        self.expect(task, &["perl", "-MIO::Socket::IP", "-MIO::Select", "-e", PROBE], cases);
    }
}

#[test]
fn networks_isolate_and_every_name_resolves() {
    if !crate::require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--allow", "cap=NET_ADMIN"]);
    lab.found_with(2).unwrap();
    let (machine, world) = (lab.machine(0), lab.machine(2));
    let _name_server = NameServer(use_name_server(&lab, 2, "corp.test", &format!("/pg.corp.test/{PG}")));
    let _listener = world.within(|| TcpListener::bind("0.0.0.0:9000")).unwrap().unwrap();
    let outside = format!("{}:9000", world.address());
    for (name, text) in [("shop", SHOP), ("proxy", PROXY)] {
        machine.done(&["deploy", "--detach", "-f", &app_file(&lab, name, text).to_string_lossy()]).unwrap();
    }
    let all_run = |rows: &[TaskRow]| rows.iter().filter(|row| row.state == "running").count() == 8;
    let (rows, _) = machine.ps_until("all tasks", 3 * TIMEOUT, all_run).unwrap();
    let row =
        |rows: &[TaskRow], service: &str| live(rows, "my_shop").into_iter().find(|row| row.service == service).cloned();
    let address = |service| row(&rows, service).unwrap().address.unwrap();
    assert_eq!((address("side"), row(&rows, "batch").unwrap().address), (address("api-v2"), None));
    let virtual_address = |service: &str| {
        let mut found = machine.dig(&format!("{service}.my_shop.rialto.internal"), "A", &[]).unwrap().1;
        found.pop().unwrap()
    };
    let (web, api, db) = (address("web"), address("api-v2"), address("main_db"));
    let (web_service, api_service, db_service) =
        (virtual_address("web"), virtual_address("api-v2"), virtual_address("main_db"));
    let [m1, m2] = [0, 1].map(|at| lab.machine(at).address().to_string());
    let cluster = Cluster { lab: &lab, has_musl: compile_for_musl(&lab.folder().join("ask")) };

    let task = "my_shop.web.1";
    let of_api = ["api-v2", "api.v2", "api.example.com", "backend", "api-v2.my_shop"].map(|name| (name, &*api_service));
    let of_task = ["r1", "r1.example.org", "side", "tasks.api-v2.my_shop", "1.api-v2.my_shop", "my_shop-api-v2-1"];
    let hidden = ["main_db", "postgres", "inner", "main-db-1", "1.main_db", "batch-1"].map(|name| (name, UNKNOWN));
    let others = [("web-1", &*web), ("agent-m2", &*m2), ("fixed.example", "192.0.2.9"), ("pg", PG)];
    cluster.resolves(task, &[&of_api[..], &of_task.map(|name| (name, &*api)), &hidden, &others].concat());
    let (to_db, to_db_service, to_web) = (format!("{db}:8080"), format!("{db_service}:8080"), format!("{web}:8080"));
    let reachable = [("backend:8080", "api-v2"), ("r1:8081", "side"), (&*outside, "open")];
    cluster.connects(task, &[&reachable[..], &[(&*to_db, UNREACHABLE), (&*to_db_service, UNREACHABLE)]].concat());

    // The database has its names although it is not healthy yet. `dns_search` replaces the machine's domain.
    let task = "my_shop.api-v2.1";
    let names =
        [("main-db-1", &*db), ("postgres", &*db_service), ("backend", UNKNOWN), ("pg", UNKNOWN), ("pg.corp.test", PG)];
    cluster.resolves(task, &names);
    cluster.connects(task, &[("postgres:8080", "main_db"), ("web:8080", "web"), ("127.0.0.1:8081", "side")]);
    for task in [task, "my_shop.side.1"] {
        assert_eq!(
            cluster.exec(task, &["sh", "-c", "hostname; hostname -f; cat /etc/hostname"]),
            "r1\nr1.example.org\nr1\n"
        );
    }

    // An internal network has no way out, even for a task that adds a route.
    let task = "my_shop.main_db.1";
    cluster.resolves(task, &[("inner", &*api_service), ("api.example.com", UNKNOWN), ("pg.corp.test", UNKNOWN)]);
    let peer_port = format!("{m1}:7400");
    let ways_out =
        [("inner:8080", "api-v2"), (&*to_web, UNREACHABLE), (&*outside, UNREACHABLE), (&*peer_port, UNREACHABLE)];
    cluster.connects(task, &ways_out);
    let add_route = "ip route add default via $(awk '/^nameserver/ { print $2 }' /etc/resolv.conf) dev eth0 onlink";
    cluster.exec(task, &["sh", "-c", add_route]);
    cluster.connects(task, &ways_out);

    cluster.resolves("proxy.proxy.1", &[("web", &*web_service), ("web-1", &*web), ("api-v2", UNKNOWN)]);
    cluster.connects("proxy.proxy.1", &[("web:8080", "web"), (&format!("{api}:8080"), UNREACHABLE)]);
    cluster.resolves("my_shop.agent.m1", &[("agent-m1", &*m1), ("agent-m2", &*m2), ("r1", &*api), ("pg", PG)]);
    assert_eq!(cluster.exec("my_shop.batch.1", &["hostname", "-i"]), "127.0.0.1\n");
    cluster
        .connects("my_shop.batch.1", &[(&*to_web, UNREACHABLE), (&*outside, UNREACHABLE), ("127.0.0.1:1", "refused")]);

    // The guest follows its owner, and the tasks on the host network learn the new address.
    machine.done(&["restart", "--detach", "my_shop.api-v2"]).unwrap();
    let renewed = |rows: &[TaskRow]| row(rows, "api-v2").and_then(|row| row.address).filter(|new| *new != api);
    let (rows, _) = machine.ps_until("the new owner", 2 * TIMEOUT, |rows| renewed(rows).is_some()).unwrap();
    let api = renewed(&rows).unwrap();
    cluster.connects("my_shop.web.1", &[(&format!("{api}:8081"), "side")]);
    cluster.resolves("my_shop.agent.m1", &[("r1", &*api)]);
}
