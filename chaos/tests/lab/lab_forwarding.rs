//! Logs reach their receivers, and `port-forward` reaches private ports.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Stdio;

use rialto_chaos::netns::{Machine, OtlpReceiver, until};
use rialto_operations::forwarding::LogReceiverRow;
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, at_most, cluster_of, in_namespace};

/// A receiver that accepts everything, and a task on another machine that counts to 100.
const TEAM: &str = r#"
services:
  sink:
    image: host
    stop_grace_period: 0s
    logging: {driver: none}
    deploy: {placement: {constraints: [node.hostname == m1]}}
    command:
      - python3
      - -c
      - |
        import http.server, socketserver
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                self.rfile.read(int(self.headers["Content-Length"]))
                self.send_response(204)
                self.end_headers()
        socketserver.TCPServer(("", 4318), Handler).serve_forever()
  count:
    image: host
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == m2]}}
    command: [sh, -c, 'for n in $$(seq 100); do echo $$n; sleep 0.03; done; sleep 600']
"#;

/// Each task listens on 127.0.0.1. It sends its slot, and after the client's end all that it has received.
const ECHO: &str = r#"
services:
  db:
    image: host
    stop_grace_period: 0s
    deploy: {replicas: 2, placement: {constraints: [node.hostname != m1], max_replicas_per_node: 1}}
    command:
      - python3
      - -c
      - |
        import os, socketserver
        class Handler(socketserver.StreamRequestHandler):
            def handle(self):
                self.wfile.write(os.environ["RIALTO_TASK_INDEX"].encode())
                self.wfile.write(self.rfile.read())
        socketserver.ThreadingTCPServer(("127.0.0.1", 5432), Handler).serve_forever()
"#;

fn receivers(machine: &Machine, namespace: &str) -> Vec<LogReceiverRow> {
    in_namespace(machine, namespace, &["log-receiver", "ls", "-o", "json"]).json().unwrap()
}

#[test]
fn logs_reach_their_receivers_after_an_outage_and_a_restart() {
    let Some(mut lab) = cluster_of(2, 3) else { return };
    let Some(mut receiver) = OtlpReceiver::new(&lab) else {
        return rialto_test_support::skip("opentelemetry-proto is not installed (scripts/setup)");
    };
    let first = lab.machine(0);
    for namespace in ["team", "other"] {
        first.done(&["namespace", "create", namespace, "--allow", "image=host"]).unwrap();
    }
    let headers = app_file(&lab, "headers", "X-Key: k1\n");
    first.done(&["secret", "set", "key", &headers.to_string_lossy()]).unwrap();
    let url = OtlpReceiver::url(lab.machine(2));
    first.done(&["log-receiver", "add", "all", &url, "--cluster", "--headers-secret", "key"]).unwrap();
    // A receiver of the cluster has its own copy.
    first.done(&["secret", "rm", "key"]).unwrap();
    for (namespace, name) in [("team", "sink.app"), ("other", "sink.app.team.ns")] {
        let url = format!("http://{name}.rialto.internal:4318");
        in_namespace(first, namespace, &["log-receiver", "add", "own", &url]).ok().unwrap();
    }
    let file = app_file(&lab, "team", TEAM);
    in_namespace(first, "team", &["deploy", "--app", "app", "-f", &file.to_string_lossy()]).ok().unwrap();
    lab.machine_mut(1).stop(TIMEOUT).unwrap();
    lab.machine_mut(1).start(&[]).unwrap();
    let first = lab.machine(0);
    let short = ["run", "--rm", "--name", "short", "--constraint", "node.hostname==m1", "host", "sh", "-c"];
    in_namespace(first, "other", &[&short[..], &["printf brief >&2"]].concat()).ok().unwrap();

    // A namespace reaches neither a machine nor the task of another namespace.
    let tasks: Vec<TaskRow> = in_namespace(first, "team", &["ps", "app.sink", "-o", "json"]).json().unwrap();
    let add = |url: &str| in_namespace(first, "other", &["log-receiver", "add", "second", url]);
    let machine = OtlpReceiver::url(lab.machine(1));
    let task = format!("http://{}:4318", tasks[0].address.as_ref().unwrap());
    assert!(add(&machine).stderr.contains("network=machines"));
    assert!(add(&task).stderr.contains("no task or service of namespace other"));

    let wait_for = |namespace: &str, is_reached: &dyn Fn(&[LogReceiverRow]) -> bool| {
        let probe = || Some(receivers(first, namespace)).filter(|rows| is_reached(rows)).ok_or(namespace.to_owned());
        until("the counts", TIMEOUT, probe).unwrap_or_else(|_| panic!("{:?}", receivers(first, namespace))).0
    };
    wait_for("team", &|rows| rows[0].problems.len() == 2 && rows[1].counts.sent_lines == 100);
    wait_for("other", &|rows| rows[1].problems.values().any(|problem| problem.contains("cannot resolve")));
    receiver.start(lab.machine(2)).unwrap();
    let counts = wait_for("team", &|rows| rows[0].counts.sent_lines >= 101 && rows[0].problems.is_empty())[0].counts;
    assert_eq!((counts.dropped_lines, counts.missed_bytes, counts.buffered_bytes), (0, 0, 0));
    let rows = receiver.rows();
    let (counted, brief): (Vec<&str>, Vec<&str>) = rows.lines().partition(|row| row.contains(" team "));
    assert_eq!(counted, Vec::from_iter((1..=100).map(|n| format!("k1 team app.count.1 m2 stdout {n}"))));
    assert!(
        matches!(brief[..], [row] if row.starts_with("k1 other short.") && row.ends_with(" m1 stderr brief")),
        "{rows}"
    );
    let sent = r#"rialto_log_receiver_sent_lines_total{namespace="",receiver="all"}"#;
    assert_eq!(lab.machine(1).metrics().unwrap().get(sent), Some(&100.0));

    first.done(&["namespace", "set", "other", "--allow", "network=machines"]).unwrap();
    assert!(add(&task).code != 0 && add(&machine).code == 0);
    for (namespace, words) in [("team", "all --cluster"), ("team", "own"), ("other", "own"), ("other", "second")] {
        let arguments: Vec<&str> = ["log-receiver", "rm"].into_iter().chain(words.split(' ')).collect();
        in_namespace(first, namespace, &arguments).ok().unwrap();
    }
    let is_clean = || (!lab.machine(1).data().join("forwarding").exists()).then_some(()).ok_or_else(String::new);
    until("the deletion of the buffers", TIMEOUT, is_clean).unwrap();
}

/// Connects through a forwarded port. Returns the connection and the slot of its task.
fn connect(local: SocketAddr) -> std::io::Result<(TcpStream, String)> {
    let (mut stream, mut slot) = (TcpStream::connect(local)?, [0]);
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.read_exact(&mut slot)?;
    Ok((stream, char::from(slot[0]).into()))
}

#[test]
fn a_forwarded_port_reaches_a_private_listener_and_outlasts_its_machine() {
    let Some(mut lab) = cluster_of(3, 3) else { return };
    let first = lab.machine(0);
    first.set_up(&["deploy", "--app", "shop", "-f", &app_file(&lab, "shop", ECHO).to_string_lossy()]).unwrap();
    let token = |role: &str| {
        let created = first.done(&["token", "create", "--user", "ada", "--namespace", "default", "--role", role]);
        created.unwrap().stdout.trim().to_owned()
    };
    let forward = |name: &str, token: &str| {
        let mut command = at_most(4 * TIMEOUT, &first.cli_command(&["port-forward", name, ":5432", ":9"]));
        command.env("RIALTO_API_TOKEN", token);
        command
    };
    let deployer = token("deployer");
    assert_eq!(forward("shop.db", &token("viewer")).output().unwrap().status.code(), Some(4));
    assert_eq!(forward("shop.none", &deployer).output().unwrap().status.code(), Some(3));
    let mut process = forward("shop.db", &deployer).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
    let mut next = || lines.next().unwrap().unwrap().split(' ').next().unwrap().parse::<SocketAddr>().unwrap();
    let (local, unused) = (next(), next());
    let reach = |slot: &str| {
        let probe = || connect(local).ok().filter(|(_, found)| found == slot).ok_or_else(|| slot.to_owned());
        until("the task", TIMEOUT, probe).unwrap().0.0
    };

    let (idle, mut busy) = (reach("1"), reach("1"));
    let (sent, mut received): (Vec<u8>, _) = ((0..2_000_000u32).map(|n| (n % 251) as u8).collect(), Vec::new());
    busy.write_all(&sent).and_then(|()| busy.shutdown(Shutdown::Write)).unwrap();
    busy.read_to_end(&mut received).unwrap();
    assert!(received == sent, "{} bytes", received.len());
    assert!(connect(unused).is_err());
    // A connection beyond the limit is reset, and does not wait for a place.
    let crowd: Vec<TcpStream> = (0..128).map_while(|_| connect(local).ok()).map(|(stream, _)| stream).collect();
    assert_eq!(connect(local).map(drop).map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionReset));
    drop((idle, crowd));

    let rows = first.ps().unwrap();
    let victim = rows.iter().find(|row| row.slot == "1").and_then(|row| lab.index_of(row.machine.as_ref()?)).unwrap();
    lab.die(victim).unwrap();
    let mut open = reach("2");
    lab.machine(0).done(&["token", "revoke", &deployer]).unwrap();
    assert_eq!(open.read(&mut [0]).map_err(|error| error.kind()), Err(std::io::ErrorKind::ConnectionReset));
    // The task's machine may close the session before this peer refuses the token.
    let has_ended = || process.try_wait().unwrap().ok_or_else(|| format!("{:?}", connect(local).is_ok()));
    until("the command's end", TIMEOUT, has_ended).unwrap();
    let stderr = String::from_utf8(process.wait_with_output().unwrap().stderr).unwrap();
    assert!(stderr.contains("refusing new connections while 128 are open"), "{stderr}");
    assert!(stderr.contains("port 9 of shop.db.1: nothing listens") && stderr.contains("revoked"), "{stderr}");
}
