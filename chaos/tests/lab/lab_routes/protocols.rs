//! Real clients of each protocol, and what `rialto route ls` and the metrics then show.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use rialto_chaos::netns::{Lab, example, run_within, until};
use rialto_protocol::api::RouteRow;
use rialto_test_support::require_program;

use super::client::Client;
use super::deploy;
use crate::{TIMEOUT, cluster_of, in_namespace, tool, wait_for_output};

/// The index of the machine outside the cluster.
const OUTSIDE: usize = 2;

const APP: &str = "services:
  web:
    <<: *backend
    x-rialto: {routes: [{host: shop.test, port: 8000}, {host: shop.test, path: /counted, port: 8000}]}";

const ETCD: &str = "services:
  etcd:
    image: host
    command: [etcd, --data-dir=/tmp/etcd, --listen-client-urls=http://0.0.0.0:2379, --advertise-client-urls=http://etcd:2379]
    x-rialto: {routes: [{host: etcd.test, port: 2379}]}";

const WEBSOCKET: &str = "const socket = new WebSocket('wss://shop.test/chat');
socket.onopen = () => socket.send('hello');
socket.onmessage = ({data}) => { console.log(data); process.exit(0); };";

#[test]
fn real_clients_reach_their_services_and_are_counted() {
    let Some(mut lab) = cluster_of(2, 3) else { return };
    let first = lab.machine(0);
    assert!(first.done(&["route", "ls"]).unwrap().stderr.contains("no routes yet"));
    assert!(!first.metrics().unwrap().keys().any(|name| name.starts_with("rialto_proxy_")));
    deploy(&lab, "shop", APP);
    let client = Client::new(&lab, OUTSIDE).trusting_cluster(first);
    // The machine has its own mount namespace.
    let hosts = lab.folder().join("hosts");
    std::fs::write(&hosts, format!("{} shop.test etcd.test\n", lab.machine(1).address())).unwrap();
    succeed(lab.machine(OUTSIDE).inside("mount").arg("--bind").arg(hosts).arg("/etc/hosts"));

    both_versions_of_http_work(&lab, &client);
    events_arrive_while_their_stream_is_open(&lab, &client);
    if let Some(node) = tool("node").filter(|node| has_websockets(node)) {
        let mut node = lab.machine(OUTSIDE).inside(node);
        node.args(["--experimental-websocket", "-e", WEBSOCKET]).env("NODE_EXTRA_CA_CERTS", client.roots());
        assert_eq!(succeed(&mut node), "hello\n");
    }
    if require_program("etcd") {
        grpc_works(&lab, &client);
    }
    the_example_redirects_and_asks_for_a_password(&lab, &client);
    the_traffic_of_all_machines_is_summed(&lab, &client);
    a_namespace_sees_only_its_routes(&lab);

    // Once the other peer is marked down, it is no longer asked.
    lab.machine_mut(1).kill_peer();
    let listed = lab.machine(0).done(&["route", "ls"]).unwrap();
    let is_down = lab.machine(0).machines().unwrap().iter().any(|machine| machine.state == "down");
    assert!(listed.stdout.contains("https://shop.test") && (is_down || listed.stderr.contains("m2")), "{listed:?}");
}

fn succeed(command: &mut Command) -> String {
    run_within(command, 2 * TIMEOUT).unwrap().ok().unwrap().stdout
}

fn both_versions_of_http_work(lab: &Lab, client: &Client) {
    for machine in &lab.machines()[..OUTSIDE] {
        client.until_status(machine.address(), "https://shop.test/", 200);
        for (option, version) in [("--http1.1", "1.1"), ("--http2", "2")] {
            let response = client.send(machine.address(), "https://shop.test/a?b", &[option, "-d", "text"]).unwrap();
            let seen = ["task", "path", "received", "x-forwarded-proto"].map(|name| response.field(name));
            assert_eq!((response.version.as_str(), seen), (version, ["shop.web.1", "/a?b", "4", "https"]));
            assert_eq!(response.field("x-forwarded-for"), lab.machine(OUTSIDE).address().to_string());
        }
        let plain = client.get(machine.address(), "http://shop.test/a?b").unwrap();
        assert_eq!((plain.status, plain.header("location")), (308, "https://shop.test/a?b"));
    }
}

fn events_arrive_while_their_stream_is_open(lab: &Lab, client: &Client) {
    for version in ["--http1.1", "--http2"] {
        let mut curl = lab.machine(OUTSIDE).inside("curl");
        curl.args(["-sN", version, "--noproxy", "*", "--max-time", "30", "https://shop.test/events", "--cacert"]);
        let mut curl = curl.arg(client.roots()).stdout(Stdio::piped()).spawn().unwrap();
        let lines: Vec<_> = BufReader::new(curl.stdout.take().unwrap()).lines().take(3).map(Result::unwrap).collect();
        curl.kill().unwrap();
        curl.wait().unwrap();
        assert_eq!(lines, ["data: 1", "", "data: 2"], "{version}");
    }
}

fn grpc_works(lab: &Lab, client: &Client) {
    deploy(lab, "store", ETCD);
    let etcdctl = |arguments: &[&str]| {
        let mut etcdctl = lab.machine(OUTSIDE).inside("etcdctl");
        etcdctl.env("no_proxy", "*").args(["--endpoints", "https://etcd.test:443", "--cacert"]).arg(client.roots());
        run_within(etcdctl.args(arguments), TIMEOUT).map_err(|error| error.to_string())
    };
    until("etcd", 2 * TIMEOUT, || etcdctl(&["put", "key", "value"])?.ok().map_err(|error| error.to_string())).unwrap();
    assert_eq!(etcdctl(&["get", "key"]).unwrap().stdout, "key\nvalue\n");
    let refused = etcdctl(&["get", "key", "--rev", "99"]).unwrap();
    assert!(refused.stderr.contains("future revision"), "{refused:?}");
}

/// Follows the README of `examples/https`.
fn the_example_redirects_and_asks_for_a_password(lab: &Lab, client: &Client) {
    lab.import_web(0).unwrap();
    let mut deploy = lab.machine(0).cli_command(&["deploy", "-f"]);
    succeed(deploy.arg(example("https/compose.yaml")).env("USERS", "ada:sesame").env_remove("DOMAIN"));
    let (to, admin) = (lab.machine(0).address(), "https://admin.site.localhost");
    assert!(client.until_status(to, admin, 401).header("www-authenticate").starts_with("Basic"));
    assert_eq!(client.send(to, admin, &["-u", "ada:wrong"]).unwrap().status, 401);
    assert!(client.send(to, admin, &["-u", "ada:sesame"]).unwrap().body.starts_with("site.admin.1"));
    assert!(client.send(to, "http://www.site.localhost", &["-L"]).unwrap().body.starts_with("site.home."));
}

fn the_traffic_of_all_machines_is_summed(lab: &Lab, client: &Client) {
    let requests = [(0, "status=200"), (0, "status=404"), (1, "delay=300"), (1, "status=500")];
    // Each attempt adds the same mix, in case the last minute has already dropped a part of the one before.
    let mut rounds = 0.0;
    let probe = || {
        for (at, query) in requests {
            client.get(lab.machine(at).address(), &format!("https://shop.test/counted?{query}")).unwrap();
        }
        rounds += 1.0;
        let rows: Vec<RouteRow> = lab.machine(0).json(&["route", "ls"]).unwrap();
        let row = rows.into_iter().find(|row| row.url == "https://shop.test/counted").unwrap();
        let is_complete = row.traffic.errors > 0 && row.traffic.requests == 4 * row.traffic.errors;
        if is_complete { Ok(row) } else { Err(format!("{row:?}")) }
    };
    let (row, _) = until("the requests of both machines", 4 * TIMEOUT, probe).unwrap();
    assert!(row.traffic.requests_per_second > 0.0, "{row:?}");
    assert!(row.traffic.p99_ms > Some(250.0), "{row:?}");
    assert_eq!(
        (row.state.as_str(), row.ready_tasks, row.certificate.unwrap().source.as_str()),
        ("ready", 1, "cluster")
    );

    let metrics = lab.machine(1).metrics().unwrap();
    let labels = r#"namespace="default",app="shop",service="web",route="shop.test/counted""#;
    for (name, expected) in [
        (format!(r#"rialto_route_responses_total{{{labels},class="2xx"}}"#), rounds),
        (format!(r#"rialto_route_responses_total{{{labels},class="4xx"}}"#), 0.0),
        (format!(r#"rialto_route_responses_total{{{labels},class="5xx"}}"#), rounds),
        (format!("rialto_route_duration_seconds_count{{{labels}}}"), 2.0 * rounds),
        ("rialto_proxy_up{}".into(), 1.0),
    ] {
        assert_eq!(metrics.get(&name), Some(&expected), "{name} in {metrics:?}");
    }
    client.get(lab.machine(1).address(), "http://invented.test/invented").unwrap();
    assert!(!lab.machine(1).metrics().unwrap().keys().any(|name| name.contains("invented")));
}

fn a_namespace_sees_only_its_routes(lab: &Lab) {
    let first = lab.machine(0);
    first.done(&["namespace", "create", "team"]).unwrap();
    assert_eq!(in_namespace(first, "team", &["-o", "json", "route", "ls"]).stdout.trim(), "[]");
    let all = in_namespace(first, "team", &["route", "ls", "-A"]).stdout;
    assert!(all.lines().any(|line| line.starts_with("default") && line.contains("https://shop.test")), "{all}");
    first.done(&["stop", "shop"]).unwrap();
    wait_for_output("the stopped route", first, &["route", "ls"], |output| output.stdout.contains("stopped"));
}

/// Returns whether this version of Node.js has a WebSocket client. Reports a skip if it has none.
fn has_websockets(node: &Path) -> bool {
    let probe = Command::new(node).args(["--experimental-websocket", "-e", ""]).output().unwrap();
    if !probe.status.success() {
        rialto_test_support::skip("the WebSocket client needs Node.js 20.10");
    }
    probe.status.success()
}
