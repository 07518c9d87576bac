//! Tests etcd compatibility by running Debian's etcdctl and curl against three replicas on loopback.
//!
//! `differential` compares the responses with those of a real etcd, `reserved` tests the protection of Rialto's own keys
//! and leases, `watches` tests watch streams, and `namespaces` tests isolation and limits. They use the client in
//! `gateway`.

mod differential;
mod gateway;
mod namespaces;
mod reserved;
mod watches;

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::process::{ChildStdout, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rialto_locks::KeySpace;
use rialto_locks::voters::{Candidate, PeerStatus};
use rialto_locks::wire::{Body, Envelope};
use rialto_locks_service::{Group, Settings, Transport, bootstrap, etcd, start};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

type Wires = Arc<Mutex<HashMap<u64, Group>>>;

/// What the transports of a cluster share, apart from the replicas.
#[derive(Default)]
struct Conditions {
    listeners: Mutex<Vec<SocketAddr>>,
    has_older_peers: AtomicBool,
    /// The node that receives Raft's messages late, or 0.
    lagging: AtomicU64,
    /// The node that receives every value `intact` with a flipped bit, or 0.
    corrupted: AtomicU64,
}

struct Wire {
    from: u64,
    wires: Wires,
    conditions: Arc<Conditions>,
}

impl Transport for Wire {
    fn carry(&self, to: u64, mut bytes: Vec<u8>) -> bool {
        if self.conditions.corrupted.load(SeqCst) == to
            && let Some(at) = bytes.windows(6).position(|window| window == b"intact")
        {
            bytes[at] ^= 1;
        }
        let Some(group) = self.wires.lock().unwrap().get(&to).cloned() else { return false };
        let from = self.from;
        let is_raft = || matches!(Envelope::decode(&bytes), Ok(Envelope { body: Body::Raft(_), .. }));
        let is_late = self.conditions.lagging.load(SeqCst) == to && is_raft();
        tokio::spawn(async move {
            if is_late {
                tokio::time::sleep(Duration::from_millis(60)).await;
            }
            group.deliver(from, bytes).await
        });
        true
    }

    fn directory(&self, node: u64) -> (String, Vec<String>) {
        let listener = self.conditions.listeners.lock().unwrap()[node as usize - 1];
        (format!("m{node}"), vec![format!("http://{listener}")])
    }

    fn require_upgraded_peers(&self, _: &'static str) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async { if self.conditions.has_older_peers.load(SeqCst) { Err("upgrade m4".into()) } else { Ok(()) } })
    }
}

/// Serves a key space on a new port.
async fn listen(group: Group, space: KeySpace, closing: CancellationToken) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let Ok(group) = group.in_key_space(space.clone()).await else { continue };
            tokio::spawn(etcd::serve(group, stream, closing.clone()));
        }
    });
    address
}

/// Three voters, each with a client listener.
struct TestCluster {
    wires: Wires,
    conditions: Arc<Conditions>,
    listeners: Vec<SocketAddr>,
    stops: Vec<CancellationToken>,
    _dirs: Vec<tempfile::TempDir>,
}

impl TestCluster {
    async fn new() -> Self {
        let (wires, conditions) = (Wires::default(), Arc::new(Conditions::default()));
        let (mut listeners, mut stops, mut dirs) = (vec![], vec![], vec![]);
        for node in 1..=3u64 {
            let folder = tempfile::tempdir().unwrap();
            let stop = CancellationToken::new();
            if node == 1 {
                bootstrap(folder.path(), node).unwrap();
            }
            let settings = Settings { node, cluster: 7, folder: folder.path().into(), seed: 100 + node };
            let wire = Wire { from: node, wires: wires.clone(), conditions: conditions.clone() };
            let group = start(settings, Arc::new(wire), stop.clone()).unwrap();
            wires.lock().unwrap().insert(node, group.clone());
            listeners.push(listen(group, KeySpace::default(), stop.clone()).await);
            stops.push(stop);
            dirs.push(folder);
        }
        conditions.listeners.lock().unwrap().clone_from(&listeners);
        let cluster = Self { wires, conditions, listeners, stops, _dirs: dirs };
        let peers =
            (1..=3).map(|node| Candidate { node, standing: PeerStatus::Alive(5_000), since_ms: node, rack: None });
        let peers: Vec<Candidate> = peers.collect();
        let groups: Vec<Group> = cluster.wires.lock().unwrap().values().cloned().collect();
        for group in &groups {
            group.candidates(peers.clone()).await;
        }
        for group in &groups {
            let mut told = group.changes();
            let voted = told.wait_for(|told| told.voters.len() == 3 && told.leader != 0);
            tokio::time::timeout(Duration::from_secs(10), voted).await.expect("three voters in time").unwrap();
        }
        cluster
    }

    /// The same replicas, with listeners for another key space.
    async fn serving(&self, space: &KeySpace) -> Self {
        let mut listeners = vec![];
        for (node, stop) in (1..).zip(&self.stops) {
            let group = self.wires.lock().unwrap()[&node].clone();
            listeners.push(listen(group, space.clone(), stop.clone()).await);
        }
        let (wires, conditions) = (self.wires.clone(), self.conditions.clone());
        Self { wires, conditions, listeners, stops: self.stops.clone(), _dirs: vec![] }
    }

    fn ctl(&self, at: usize, arguments: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(self.listeners[at].to_string()).args(arguments);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    async fn run(&self, at: usize, arguments: &[&str]) -> Output {
        let mut command = self.ctl(at, arguments);
        tokio::task::spawn_blocking(move || command.output().expect("etcdctl")).await.unwrap()
    }

    async fn stdout_of(&self, at: usize, arguments: &[&str]) -> String {
        let output = self.run(at, arguments).await;
        assert!(output.status.success(), "{arguments:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Posts JSON to a path. Returns the HTTP status and the JSON values in the body.
    async fn posts(&self, at: usize, path: &str, json: &str) -> (u16, Vec<Value>) {
        let mut command = Command::new("curl");
        let url = format!("http://{}{path}", self.listeners[at]);
        command.args(["-s", "-m", "2", "-w", "\n%{http_code}", "-d", json, &url]);
        let output = tokio::task::spawn_blocking(move || command.output().expect("curl")).await.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let (body, status) = text.rsplit_once('\n').unwrap();
        let values = serde_json::Deserializer::from_str(body).into_iter().collect::<Result<_, _>>();
        (status.parse().unwrap(), values.unwrap_or_else(|error| panic!("{path}: {error}: {body}")))
    }

    /// Returns the index of the leader.
    fn leader(&self) -> usize {
        let leaders: Vec<u64> = self.wires.lock().unwrap().values().map(|group| group.told().leader).collect();
        *leaders.iter().max().unwrap() as usize - 1
    }

    fn kill(&self, at: usize) {
        self.wires.lock().unwrap().remove(&(at as u64 + 1));
        self.stops[at].cancel();
    }
}

fn has_etcdctl() -> bool {
    let there = Command::new("etcdctl").arg("version").env("ETCDCTL_API", "3").output().is_ok();
    if !there {
        rialto_test_support::skip("etcdctl is not installed (scripts/setup)");
    }
    there
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_leases_transactions_and_watches() {
    if !has_etcdctl() {
        return;
    }
    let cluster = TestCluster::new().await;
    assert_eq!(cluster.stdout_of(0, &["put", "a", "1"]).await, "OK\n");
    assert_eq!(cluster.stdout_of(1, &["get", "a"]).await, "a\n1\n");
    assert_eq!(cluster.stdout_of(2, &["put", "a", "2", "--prev-kv"]).await, "OK\na\n1\n");
    assert_eq!(cluster.stdout_of(0, &["put", "ab", "3"]).await, "OK\n");
    assert_eq!(cluster.stdout_of(1, &["get", "a", "--prefix", "--print-value-only"]).await, "2\n3\n");
    assert_eq!(cluster.stdout_of(1, &["get", "a", "--rev", "2"]).await, "a\n1\n");
    assert_eq!(
        cluster.stdout_of(1, &["get", "", "--prefix", "--keys-only", "--order", "DESCEND"]).await,
        "ab\n\na\n\n"
    );
    assert_eq!(cluster.stdout_of(2, &["del", "ab"]).await, "1\n");
    assert!(cluster.stdout_of(2, &["watch", "a", "--rev", "2", "--prefix", "-h"]).await.contains("watch"));

    let granted = cluster.stdout_of(0, &["lease", "grant", "60"]).await;
    let lease = granted.split_whitespace().nth(1).unwrap().to_owned();
    assert_eq!(cluster.stdout_of(1, &["put", "leased", "x", "--lease", &lease]).await, "OK\n");
    assert!(cluster.stdout_of(2, &["lease", "timetolive", &lease, "--keys"]).await.contains("leased"));
    assert!(cluster.stdout_of(2, &["lease", "keep-alive", "--once", &lease]).await.contains("TTL(60)"));
    assert!(cluster.stdout_of(2, &["lease", "list"]).await.contains(&lease));
    assert!(cluster.stdout_of(0, &["lease", "revoke", &lease]).await.contains("revoked"));
    assert_eq!(cluster.stdout_of(0, &["get", "leased"]).await, "");

    let mut watching = cluster.ctl(1, &["watch", "w", "--rev", "1", "--prev-kv"]).spawn().unwrap();
    cluster.stdout_of(0, &["put", "w", "1"]).await;
    cluster.stdout_of(0, &["del", "w"]).await;
    let mut out = watching.stdout.take().unwrap();
    let read = tokio::task::spawn_blocking(move || {
        let mut seen = String::new();
        let mut byte = [0];
        while seen != "PUT\nw\n1\nDELETE\nw\n1\nw\n\n" && out.read(&mut byte).unwrap() == 1 {
            seen.push(byte[0] as char);
        }
        seen
    });
    let seen = tokio::time::timeout(Duration::from_secs(10), read).await.expect("the watched events").unwrap();
    assert_eq!(seen, "PUT\nw\n1\nDELETE\nw\n1\nw\n\n");
    watching.kill().unwrap();
    watching.wait().unwrap();

    let to_status = cluster.run(0, &["get", "a", "--rev", "99999"]).await;
    assert!(String::from_utf8_lossy(&to_status.stderr).contains("future revision"), "{to_status:?}");
    let to_status = cluster.run(0, &["member", "remove", "1"]).await;
    assert!(String::from_utf8_lossy(&to_status.stderr).contains("chosen by the group itself"), "{to_status:?}");
    assert_eq!(cluster.stdout_of(0, &["member", "list"]).await.lines().count(), 3);
    assert!(cluster.stdout_of(0, &["endpoint", "status"]).await.contains("3.6.0"));
    // For this command, etcdctl 3.4 sends the whole URL as the authority.
    let url = format!("--endpoints=http://{}", cluster.listeners[1]);
    assert_eq!(cluster.stdout_of(0, &[&url, "endpoint", "status"]).await.lines().count(), 2);
    assert_eq!(cluster.stdout_of(0, &["endpoint", "status", "--cluster"]).await.lines().count(), 3);
    assert_eq!(cluster.stdout_of(0, &["alarm", "list"]).await, "");
    assert!(cluster.run(0, &["endpoint", "health"]).await.status.success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_is_handed_over_and_survives_leader_loss() {
    if !has_etcdctl() {
        return;
    }
    let cluster = TestCluster::new().await;
    let began = Instant::now();
    for _ in 0..10 {
        cluster.stdout_of(0, &["lock", "l", "true"]).await;
    }
    println!("etcdctl lock + unlock: {:.1} ms each", began.elapsed().as_secs_f64() * 100.0);
    // One client holds the lock, and another waits for its release.
    let mut holder = cluster.ctl(1, &["lock", "l", "sleep", "1"]).spawn().unwrap();
    tokio::time::sleep(Duration::from_millis(300)).await;
    let asked = Instant::now();
    cluster.stdout_of(2, &["lock", "l", "true"]).await;
    assert!(
        asked.elapsed() > Duration::from_millis(400),
        "the second client waited for the lock: {:?}",
        asked.elapsed()
    );
    holder.wait().unwrap();

    let leader = cluster.leader();
    cluster.kill(leader);
    let killed = Instant::now();
    let other = (leader + 1) % 3;
    loop {
        let output = cluster.run(other, &["--command-timeout=300ms", "put", "after", "1"]).await;
        if output.status.success() {
            break;
        }
        assert!(killed.elapsed() < Duration::from_secs(5), "no new leader was elected: {output:?}");
    }
    println!("leader killed -> next write: {:?}", killed.elapsed());
    cluster.stdout_of(other, &["lock", "l", "true"]).await;
    // Without a quorum, a write fails within the timeout.
    cluster.kill(other);
    let last = 3 - leader - other;
    let asked = Instant::now();
    let output = cluster.run(last, &["--command-timeout=9s", "put", "never", "1"]).await;
    assert!(!output.status.success() && asked.elapsed() < Duration::from_secs(6), "{:?} {output:?}", asked.elapsed());
}

fn has_curl() -> bool {
    let there = Command::new("curl").arg("--version").output().is_ok();
    if !there {
        rialto_test_support::skip("curl is not installed (scripts/setup)");
    }
    there
}

/// Reads until `bytes` appear. The flag is `false` if the output ended first.
async fn reads(mut out: ChildStdout, bytes: &'static [u8]) -> (ChildStdout, bool) {
    let read = move || {
        let (mut seen, mut byte) = (vec![], [0]);
        while !seen.ends_with(bytes) && out.read(&mut byte).unwrap() == 1 {
            seen.push(byte[0]);
        }
        (out, seen.ends_with(bytes))
    };
    tokio::task::spawn_blocking(read).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlives_its_request_stream_and_ends_without_a_leader() {
    if !has_curl() {
        return;
    }
    let cluster = TestCluster::new().await;
    let mut command = Command::new("curl");
    command.args(["-s", "-N", "-m", "20", "--http2-prior-knowledge", "--data-binary", "@-"]);
    command.args(["-H", "content-type: application/grpc", "-H", "te: trailers", "-H", "hasleader: true"]);
    command.arg(format!("http://{}/etcdserverpb.Watch/Watch", cluster.listeners[0]));
    let mut watching = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    // One frame with {"create_request": {"key": "foo"}}, then the end of the request stream.
    watching.stdin.take().unwrap().write_all(b"\0\0\0\0\x07\x0a\x05\x0a\x03foo").unwrap();
    let (out, created) = reads(watching.stdout.take().unwrap(), b"\x18\x01").await;
    assert!(created);
    assert_eq!(cluster.posts(1, "/v3/kv/put", r#"{"key":"Zm9v","value":"YmFy"}"#).await.0, 200);
    let (_out, told) = reads(out, b"bar").await;
    assert!(told, "the watch ended with the request stream");

    cluster.kill(1);
    cluster.kill(2);
    let ended = tokio::task::spawn_blocking(move || watching.wait().unwrap()).await.unwrap();
    assert!(ended.success(), "the watch did not end when the leader was lost: {ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn json_is_served_on_the_same_port() {
    if !has_curl() {
        return;
    }
    let cluster = TestCluster::new().await;
    // Put foo = bar through all three prefixes. Bytes are base64, numbers are strings, and zeros are omitted.
    for (at, prefix) in ["/v3", "/v3beta", "/v3alpha"].into_iter().enumerate() {
        let (status, put) = cluster.posts(at, &format!("{prefix}/kv/put"), r#"{"key":"Zm9v","value":"YmFy"}"#).await;
        assert!(status == 200 && put[0]["header"]["revision"].is_string(), "{put:?}");
        let (status, got) = cluster.posts(at, &format!("{prefix}/kv/range"), r#"{"key":"Zm9v"}"#).await;
        assert_eq!((status, &got[0]["count"], &got[0]["kvs"][0]["value"]), (200, &json!("1"), &json!("YmFy")));
        assert_eq!(got[0]["kvs"][0]["version"], json!((at + 1).to_string()));
        assert!(got[0]["kvs"][0].get("lease").is_none() && got[0].get("more").is_none(), "{got:?}");
    }
    let txn = r#"{"compare":[{"target":"VERSION","key":"Zm9v","version":"3"}],
                  "success":[{"requestDeleteRange":{"key":"Zm9v"}}],"failure":[{"requestRange":{"key":"Zm9v"}}]}"#;
    let (_, done) = cluster.posts(1, "/v3/kv/txn", txn).await;
    assert_eq!(done[0]["succeeded"], json!(true));
    assert_eq!(done[0]["responses"][0]["response_delete_range"]["deleted"], json!("1"));

    assert_eq!(cluster.posts(0, "/v3/lease/grant", r#"{"TTL":60,"ID":"77"}"#).await.0, 200);
    let (_, lease) = cluster.posts(1, "/v3/kv/lease/timetolive", r#"{"ID":77}"#).await;
    assert_eq!((&lease[0]["ID"], &lease[0]["grantedTTL"]), (&json!("77"), &json!("60")));
    let (_, kept) = cluster.posts(2, "/v3/lease/keepalive", r#"{"ID":"77"}"#).await;
    assert_eq!(kept[0]["result"]["TTL"], json!("60"));
    let (status, lock) = cluster.posts(2, "/v3/lock/lock", r#"{"name":"bA==","lease":77}"#).await;
    assert_eq!((status, &lock[0]["key"]), (200, &json!("bC80ZA==")), "l/4d");

    // A watch stays open until curl times out.
    let watch = r#"{"create_request":{"key":"Zm9v","start_revision":"1"}}"#;
    let (_, watched) = cluster.posts(0, "/v3/watch", watch).await;
    assert_eq!(watched[0]["result"]["created"], json!(true));
    let events: Vec<&Value> =
        watched[1..].iter().flat_map(|line| line["result"]["events"].as_array().unwrap()).collect();
    assert_eq!((events.len(), &events[3]["type"]), (4, &json!("DELETE")));

    let words = "etcdserver: key is not provided";
    let to_status = cluster.posts(0, "/v3/kv/range", "{}").await;
    assert_eq!(to_status, (400, vec![json!({"error": words, "message": words, "code": 3})]));
    for (path, asked, status) in [
        ("/v3/kv/range", r#"{"key":7}"#, 400),
        ("/v3/maintenance/alarm", r#"{"action":"ACTIVATE","alarm":"NOSPACE"}"#, 501),
        ("/v3/kv/range", "nonsense", 400),
        ("/v3/watch", "", 400),
        ("/v3/lease/revoke", r#"{"ID":"1234"}"#, 404),
        ("/v3/election/leader", r#"{"name":"bm9ib2R5"}"#, 404),
        ("/v3/auth/authenticate", r#"{"name":"a","password":"b"}"#, 501),
        ("/v3/nothing", "{}", 404),
        ("/nothing", "{}", 404),
    ] {
        let got = cluster.posts(0, path, asked).await;
        assert!(got.0 == status && got.1[0]["error"].is_string(), "{path}: {got:?}");
    }
    let version = json!({"etcdserver": "3.6.0", "etcdcluster": "3.6.0"});
    assert_eq!(cluster.posts(0, "/version", "").await, (200, vec![version]));
    let (_, members) = cluster.posts(0, "/v3/cluster/member/list", "{}").await;
    let urls: Vec<&Value> =
        members[0]["members"].as_array().unwrap().iter().flat_map(|one| one.get("clientURLs")).collect();
    let expected: Vec<Value> = cluster.listeners.iter().map(|at| json!([format!("http://{at}")])).collect();
    assert_eq!(urls, expected.iter().collect::<Vec<_>>());
    let (_, status) = cluster.posts(0, "/v3/maintenance/status", "{}").await;
    assert!(status[0]["version"] == "3.6.0" && status[0]["raftTerm"].is_string(), "{status:?}");

    for path in ["/livez", "/readyz"] {
        assert_eq!(gateway::get(cluster.listeners[0], path).await, (200, "ok\n".into()));
    }
    let (_, metrics) = gateway::get(cluster.listeners[0], "/metrics").await;
    assert!(metrics.contains("\netcd_server_has_leader 1\n"), "{metrics}");
    cluster.kill(1);
    cluster.kill(2);
    assert_eq!(gateway::get(cluster.listeners[0], "/livez").await.0, 200);
    assert_eq!(gateway::get(cluster.listeners[0], "/readyz").await.0, 503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_with_a_corrupt_value_stops_serving_until_it_is_repaired() {
    let cluster = TestCluster::new().await;
    let at = (cluster.leader() + 1) % 3;
    let (server, group) = (cluster.listeners[at], cluster.wires.lock().unwrap()[&(at as u64 + 1)].clone());
    let mut integrity = group.integrity();
    let read = gateway::with(gateway::span("key", ""), json!({"serializable": true}));
    // Every copy of the store that the leader sends is corrupted too, until the fault is lifted.
    cluster.conditions.corrupted.store(at as u64 + 1, SeqCst);
    gateway::call(server, "kv/put", &gateway::put("key", "intact")).await;
    let deadline = Instant::now() + Duration::from_secs(60);
    integrity.mark_unchanged();
    while gateway::call(server, "kv/range", &read).await["message"] != "etcdserver: no leader" {
        tokio::time::timeout_at(deadline.into(), integrity.changed()).await.expect("a hash check").unwrap();
    }
    cluster.conditions.corrupted.store(0, SeqCst);
    while gateway::call(server, "kv/range", &read).await["kvs"][0]["value"] != gateway::base64("intact") {
        assert!(Instant::now() < deadline, "{:?}", *integrity.borrow());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(integrity.borrow().repairs > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_can_finish_sending_a_request_that_is_too_large() {
    let cluster = TestCluster::new().await;
    // The body is larger than the buffers of a connection.
    let body = vec![b' '; 32 << 20];
    let mut stream = std::net::TcpStream::connect(cluster.listeners[0]).unwrap();
    write!(stream, "POST /v3/kv/put HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n", body.len()).unwrap();
    stream.write_all(&body).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("request is too large"), "{response}");
}
