//! No request fails while tasks, daemons and proxies are replaced, and no GET fails when a backend's machine dies.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Binaries, Lab, Machine, until};
use rialto_protocol::api::TaskRow;

use super::client::Client;
use super::deploy;
use crate::{TIMEOUT, cluster_of};

/// The index of the machine outside the cluster.
const OUTSIDE: usize = 3;
/// It outlasts a task's drain period.
const SLOW: &str = "/?delay=2500";

/// Any two machines both run `web`. The only task of `solo` stops before its replacement starts.
fn app(version: usize) -> String {
    format!(
        "services:
  web:
    <<: *backend
    environment: {{VERSION: '{version}'}}
    deploy: {{replicas: 3, placement: {{max_replicas_per_node: 2}}, update_config: {{parallelism: 2, monitor: 0s}}}}
    x-rialto: {{routes: [{{host: web.test, port: 8000, plain_http: true}}]}}
  solo:
    <<: *backend
    environment: {{VERSION: '{version}'}}
    x-rialto: {{routes: [{{host: solo.test, port: 8000, plain_http: true}}]}}"
    )
}

#[test]
fn no_request_fails_in_a_rollout_a_drain_a_restart_or_an_upgrade() {
    replace_everything(1);
}

#[test]
#[ignore = "takes five minutes"]
fn no_request_fails_in_twenty_rollouts() {
    replace_everything(20);
}

fn replace_everything(rollouts: usize) {
    let Some(mut lab) = cluster_of(3, 4) else { return };
    deploy(&lab, "shop", &app(0));
    let client = Client::new(&lab, OUTSIDE).trusting_cluster(lab.machine(0));
    let doors = [0, 1].map(|at| lab.machine(at).address());
    for url in ["https://web.test/", "https://solo.test/"] {
        doors.iter().for_each(|door| drop(client.until_status(*door, url, 200)));
    }

    let mut load = Load::default();
    for door in doors {
        for host in ["web.test", "solo.test"] {
            load.keep_alive(&lab, door, host, "POST /".into());
            load.keep_alive(&lab, door, host, format!("POST {SLOW}"));
        }
    }
    load.over_https(&client, doors[1]);
    for version in 1..=rollouts {
        deploy(&lab, "shop", &app(version));
        client.until(doors[1], "https://solo.test/", |response| response.field("version") == version.to_string());
        load.check(&format!("rollout {version}"));
    }

    let first = lab.machine(0);
    first.done(&["machine", "drain", "m2"]).unwrap();
    // A proxy without its daemon would not learn of a task that is still moving.
    wait_until("the end of the drain", || !has_task(first, "web", "m2") && !has_task(first, "solo", "m2"));
    first.done(&["machine", "undrain", "m2"]).unwrap();
    load.check("a drain");

    assert_eq!(lab.machine_mut(0).stop(TIMEOUT).unwrap(), 0);
    load.check("a stopped daemon");
    lab.machine_mut(0).start(&[]).unwrap();
    load.check("a restarted daemon");
    upgrade(&mut lab, 1);
    load.check("an upgrade");
    println!("{} requests without a failure", load.finish().0);

    doors.iter().for_each(|door| drop(client.until(*door, "https://web.test/", |one| one.field("machine") == "m3")));
    let mut load = Load::default();
    for door in doors {
        load.keep_alive(&lab, door, "web.test", "GET /".into());
        // Some of these are in progress on the machine when it dies.
        (0..4).for_each(|_| load.keep_alive(&lab, door, "web.test", "GET /?delay=100".into()));
    }
    load.check("the start of the load");
    lab.die(2).unwrap();
    lab.machine(0).sees(2, 3 * TIMEOUT).unwrap();
    load.check("a machine's death");
    println!("the slowest GET during a machine's death took {:.2?}", load.finish().1);
}

/// Whether a machine has a task of a service that has not ended, as `at` sees it.
fn has_task(at: &Machine, service: &str, machine: &str) -> bool {
    let is_live = |task: &TaskRow| ["starting", "running", "stopping"].contains(&task.state.as_str());
    at.ps()
        .unwrap()
        .iter()
        .any(|task| task.service == service && task.machine.as_deref() == Some(machine) && is_live(task))
}

/// Restarts a peer from a copy of its program, and waits until its old proxy has ended.
fn upgrade(lab: &mut Lab, at: usize) {
    let (built, rialtod) = (Binaries::find().unwrap(), lab.folder().join("rialtod"));
    // A file that this process writes could be open in another test's child, and could then not be executed.
    assert!(std::process::Command::new("cp").arg(&built.rialtod).arg(&rialtod).status().unwrap().success());
    let machine = lab.machine_mut(at);
    let before = machine.processes_named("rialto-proxy");
    assert_eq!(machine.stop(TIMEOUT).unwrap(), 0);
    machine.set_binaries(Binaries { rialtod, ..built });
    machine.start(&[]).unwrap();
    wait_until("the new proxy", || matches!(machine.processes_named("rialto-proxy")[..], [new] if before != [new]));
}

fn wait_until(what: &str, mut is_met: impl FnMut() -> bool) {
    until(what, 4 * TIMEOUT, || is_met().then_some(()).ok_or_else(|| "not yet".to_owned())).unwrap();
}

/// Clients that each repeat one request, and never retry it.
#[derive(Default)]
struct Load {
    shared: Arc<Shared>,
    clients: Vec<(JoinHandle<()>, Arc<AtomicUsize>)>,
}

#[derive(Default)]
struct Shared {
    is_over: AtomicBool,
    failures: Mutex<Vec<String>>,
    slowest: Mutex<Duration>,
}

impl Load {
    fn repeat(&mut self, name: String, mut request: impl FnMut() -> Result<(), String> + Send + 'static) {
        let (shared, count) = (self.shared.clone(), Arc::new(AtomicUsize::new(0)));
        let counted = count.clone();
        let thread = std::thread::spawn(move || {
            while !shared.is_over.load(Ordering::Relaxed) {
                let began = Instant::now();
                if let Err(error) = request() {
                    shared.failures.lock().unwrap().push(format!("{name}: {error}"));
                }
                let mut slowest = shared.slowest.lock().unwrap();
                *slowest = began.elapsed().max(*slowest);
                drop(slowest);
                counted.fetch_add(1, Ordering::Relaxed);
                // Other tests share the cores.
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        self.clients.push((thread, count));
    }

    /// Adds a client of HTTP/1.1 that reconnects only when a response tells it to.
    fn keep_alive(&mut self, lab: &Lab, to: Ipv4Addr, host: &str, line: String) {
        let body = if line.starts_with("POST") { "text" } else { "" };
        let request = format!("{line} HTTP/1.1\r\nhost: {host}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let (from, mut open) = (lab.machine(OUTSIDE).entrance(), None);
        let mut send = move || -> io::Result<()> {
            let connect = || from.within(|| TcpStream::connect((to, 80))).unwrap().map(BufReader::new);
            let mut connection = open.take().map_or_else(connect, Ok)?;
            connection.get_ref().set_read_timeout(Some(4 * TIMEOUT))?;
            connection.get_mut().write_all(request.as_bytes())?;
            open = read_response(&mut connection)?.then_some(connection);
            Ok(())
        };
        self.repeat(format!("{line} for {host} at {to}"), move || send().map_err(|error| error.to_string()));
    }

    /// Adds a client of HTTP/2 with a connection for each request.
    fn over_https(&mut self, client: &Client, to: Ipv4Addr) {
        let client = client.clone();
        self.repeat(format!("HTTPS at {to}"), move || {
            let response = client.send(to, "https://web.test/?delay=500", &["--http2", "-d", "text"])?;
            (response.status == 200).then_some(()).ok_or_else(|| format!("{response:?}"))
        });
    }

    /// Waits until each client has finished its current request, and asserts that none has failed so far.
    fn check(&self, after: &str) {
        let before: Vec<usize> = self.clients.iter().map(|(_, count)| count.load(Ordering::Relaxed)).collect();
        for ((_, count), before) in self.clients.iter().zip(before) {
            wait_until("a client's next response", || count.load(Ordering::Relaxed) > before);
        }
        let failures = self.shared.failures.lock().unwrap().clone();
        assert!(
            failures.is_empty(),
            "{} failures in {after}: {:#?}",
            failures.len(),
            &failures[..failures.len().min(9)]
        );
    }

    /// Returns the number of requests and the duration of the slowest.
    fn finish(mut self) -> (usize, Duration) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let mut requests = 0;
        for (thread, count) in self.clients.drain(..) {
            thread.join().unwrap();
            requests += count.load(Ordering::Relaxed);
        }
        self.check("the last requests");
        (requests, *self.shared.slowest.lock().unwrap())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

/// Reads a response with the status 200. Returns whether the connection stays open.
fn read_response(connection: &mut BufReader<TcpStream>) -> io::Result<bool> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if connection.read_line(&mut head)? == 0 {
            return Err(io::Error::other(format!("the connection ended after {head:?}")));
        }
    }
    let head = head.to_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    connection.read_exact(&mut body)?;
    if !head.starts_with("http/1.1 200 ") {
        return Err(io::Error::other(head + &String::from_utf8_lossy(&body)));
    }
    Ok(!head.contains("connection: close"))
}
