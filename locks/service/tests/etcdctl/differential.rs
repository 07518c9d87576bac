//! Sends the same requests to a real etcd and to Rialto, and compares the responses, including their revisions.
//!
//! The requests are a script and seeded random sequences. Rialto's three members take turns. `ETCD_SEEDS=N` runs more
//! sequences, and `ETCD=PROGRAM` selects another version of etcd.

use std::net::{SocketAddr, TcpListener};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::TestCluster;
use crate::gateway::{Watch, base64, call, get, nested, put, span, with};

/// The keys of random requests. There are fewer than twelve, because etcd's sort keeps ties in order only up to there.
const KEYS: [&str; 8] = ["a", "a/1", "a/2", "b", "b/1", "c", "cc", "d"];
const VALUES: [&str; 4] = ["", "1", "2", "three"];
const REQUESTS_PER_SEED: usize = 250;

struct Etcd {
    process: Child,
    address: SocketAddr,
    _dir: tempfile::TempDir,
}

impl Etcd {
    /// Starts a single member, or returns `None` if etcd is not installed.
    async fn start() -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let url = format!("http://{address}");
        let mut command = Command::new(std::env::var("ETCD").unwrap_or_else(|_| "etcd".into()));
        command.arg("--data-dir").arg(dir.path().join("data")).args(["--listen-peer-urls", "http://127.0.0.1:0"]);
        command.args(["--listen-client-urls", &url, "--advertise-client-urls", &url]);
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().ok()?;
        let mut etcd = Self { process, address, _dir: dir };
        let deadline = Instant::now() + Duration::from_secs(60);
        while std::net::TcpStream::connect(address).is_err() || get(address, "/health").await.0 != 200 {
            assert!(Instant::now() < deadline && etcd.process.try_wait().unwrap().is_none(), "etcd did not start");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Some(etcd)
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Both servers, which have received the same requests.
struct Pair {
    etcd: Etcd,
    rialto: TestCluster,
    turn: usize,
    revision: i64,
    mismatches: Vec<String>,
}

/// Removes what must differ between two servers: their IDs and terms.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|name, _| !["cluster_id", "member_id", "raft_term"].contains(&name.as_str()));
            fields.values_mut().for_each(normalize);
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        _ => {}
    }
}

/// Normalizes a response. Also removes the remaining time of a lease, and the orders that etcd leaves undefined.
fn comparable(method: &str, mut response: Value) -> Value {
    normalize(&mut response);
    if response.get("grantedTTL").is_some() {
        response["TTL"].take();
    }
    for list in ["keys", "leases"] {
        if let Some(Value::Array(items)) = response.get_mut(list) {
            items.sort_by_key(Value::to_string);
        }
    }
    match response.get("code") {
        // etcd reports every error of an election as unknown. Rialto keeps the message and has specific codes.
        Some(_) if method.starts_with("election/") => response["message"].take(),
        Some(code) => json!([code, response["message"]]),
        // etcd sends no header with a list of alarms.
        None if method == "maintenance/alarm" => response["alarms"].take(),
        None => response,
    }
}

impl Pair {
    async fn new() -> Option<Self> {
        let Some(etcd) = Etcd::start().await else {
            rialto_test_support::skip("etcd is not installed (scripts/setup)");
            return None;
        };
        Some(Self { etcd, rialto: TestCluster::new().await, turn: 0, revision: 1, mismatches: Vec::new() })
    }

    fn servers(&mut self) -> [SocketAddr; 2] {
        self.turn += 1;
        [self.etcd.address, self.rialto.listeners[self.turn % 3]]
    }

    fn compare(&mut self, request: String, etcd: &Value, rialto: &Value) {
        if etcd != rialto {
            self.mismatches.push(format!(
                "{request:.700}\n  etcd:   {:.900}\n  Rialto: {:.900}",
                etcd.to_string(),
                rialto.to_string()
            ));
        }
    }

    /// Sends a request to both servers and returns etcd's response.
    async fn call(&mut self, method: &str, request: Value) -> Value {
        let [etcd, rialto] = self.servers();
        let (etcd, rialto) = tokio::join!(call(etcd, method, &request), call(rialto, method, &request));
        let (etcd, rialto) = (comparable(method, etcd), comparable(method, rialto));
        self.compare(format!("{method} {request}"), &etcd, &rialto);
        let revision = etcd["header"]["revision"].as_str().map(|revision| revision.parse().unwrap());
        self.revision = revision.unwrap_or(self.revision);
        etcd
    }

    /// Compares the first `count` responses of a watch stream.
    async fn watch(&mut self, requests: &[Value], count: usize) {
        let mut seen = [Vec::new(), Vec::new()];
        for (server, seen) in self.servers().into_iter().zip(&mut seen) {
            let mut watch = Watch::open(server, requests).await;
            for _ in 0..count {
                let mut response = watch.next().await;
                normalize(&mut response);
                if response.get("compact_revision").is_some() {
                    // Rialto adds a reason and a revision.
                    response = json!([response["canceled"], response["compact_revision"]]);
                }
                seen.push(response);
            }
        }
        self.compare(format!("watch {}", json!(requests)), &json!(seen[0]), &json!(seen[1]));
    }

    /// Compares the events from revision `from` on. How they are split into responses may differ.
    async fn history(&mut self, from: i64, options: Value) {
        self.call("kv/put", put("z", "end")).await;
        self.call("kv/deleterange", span("z", "")).await;
        let create = with(with(span("a", "\0"), options), json!({"start_revision": from}));
        let mut seen: [Vec<Value>; 2] = Default::default();
        let is_end =
            |event: &Value, end: i64| event["kv"]["mod_revision"].as_str().unwrap().parse::<i64>().unwrap() >= end;
        let end = self.revision - i64::from(create["filters"] == json!(["NODELETE"]));
        for (server, events) in self.servers().into_iter().zip(&mut seen) {
            let mut watch = Watch::open(server, &[json!({"create_request": create})]).await;
            while !events.last().is_some_and(|event| is_end(event, end)) {
                events.extend(watch.next().await["events"].as_array().into_iter().flatten().cloned());
            }
        }
        self.compare(format!("the events of {create}"), &json!(seen[0]), &json!(seen[1]));
    }

    fn assert_equal(&self, subject: &str) {
        let first = &self.mismatches[..self.mismatches.len().min(12)];
        assert!(first.is_empty(), "{subject}: {} responses differ:\n{}", self.mismatches.len(), first.join("\n"));
    }
}

fn puts(prefix: &str, count: usize) -> Vec<Value> {
    (0..count).map(|at| json!({"request_put": put(&format!("{prefix}/{at}"), "x")})).collect()
}

/// A transaction with `outer` nested ones of `inner` puts each.
fn wide(outer: usize, inner: usize) -> Value {
    let txn = |at| json!({"request_txn": {"success": puts(&format!("wide/{at}"), inner)}});
    json!({"success": (0..outer).map(txn).collect::<Vec<_>>()})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scripted_requests_get_the_same_responses() {
    let Some(mut pair) = Pair::new().await else { return };
    let (write, delete) = (json!({"request_put": put("a", "x")}), json!({"request_delete_range": span("a", "b")}));
    let read = json!({"request_range": span("a", "")});
    let compare = |more| json!({"compare": [with(span("a", ""), more)]});
    let script = [
        ("kv/put", put("a", "1")),
        ("kv/put", with(put("b", "1"), json!({"unknown": {"field": 1}}))),
        ("kv/put", put("c", "1")),
        ("kv/put", put("", "1")),
        ("kv/put", with(put("none", ""), json!({"ignore_value": true}))),
        ("kv/put", with(put("a", "1"), json!({"ignore_value": true}))),
        ("kv/put", with(put("a", "1"), json!({"lease": 404}))),
        ("kv/range", with(span("a", "z"), json!({"sort_order": "DESCEND", "sort_target": "VALUE", "limit": 2}))),
        ("kv/range", with(span("a", ""), json!({"revision": 99}))),
        ("kv/range", span("z", "a")),
        ("kv/range", json!({})),
        ("kv/deleterange", json!({})),
        ("kv/txn", json!({})),
        ("kv/txn", json!({"success": [{}]})),
        ("kv/txn", compare(json!({"target": "VERSION", "result": "GREATER", "mod_revision": 9}))),
        ("kv/txn", compare(json!({"target": "VALUE", "result": "NOT_EQUAL", "version": 1}))),
        ("kv/txn", json!({"success": [read, write, read]})),
        ("kv/txn", json!({"failure": [write, write]})),
        ("kv/txn", json!({"failure": [write, delete]})),
        ("kv/txn", json!({"failure": [{"request_put": put("", "x")}]})),
        ("kv/txn", json!({"success": [{"request_txn": {"success": [write], "failure": [write]}}]})),
        ("kv/txn", json!({"success": [write, {"request_txn": {"failure": [delete]}}]})),
        ("kv/txn", json!({"success": puts("flat", 128)})),
        ("kv/txn", json!({"failure": puts("flat", 129)})),
        ("kv/txn", wide(3, 125)),
        ("kv/txn", wide(3, 126)),
        ("kv/txn", nested(write.clone(), 5)),
        ("kv/txn", nested(write.clone(), 32)),
        ("lease/grant", json!({"ID": 1, "TTL": 1})),
        ("lease/revoke", json!({"ID": 2})),
        ("lease/grant", json!({"ID": 2, "TTL": 600})),
        ("lease/grant", json!({"ID": 2, "TTL": 600})),
        ("lease/grant", json!({"ID": 3, "TTL": 9_000_000_001_i64})),
        ("lease/keepalive", json!({"ID": 2})),
        ("lease/keepalive", json!({"ID": 404})),
        ("lease/timetolive", json!({"ID": 404})),
        ("lock/lock", json!({"name": base64("lock"), "lease": 2})),
        ("lease/timetolive", json!({"ID": 2, "keys": true})),
        ("lock/unlock", json!({"key": base64("lock/2")})),
        ("election/leader", json!({"name": base64("vote")})),
        ("maintenance/alarm", json!({"action": "GET"})),
        ("kv/compaction", json!({"revision": 3})),
        ("kv/compaction", json!({"revision": 3})),
        ("kv/compaction", json!({"revision": 99})),
        ("kv/range", with(span("a", ""), json!({"revision": 2}))),
    ];
    for (method, request) in script {
        pair.call(method, request).await;
    }

    let campaign = json!({"name": base64("vote"), "lease": 2, "value": base64("1")});
    let leader = pair.call("election/campaign", campaign).await["leader"].take();
    let proclaim = json!({"leader": leader, "value": base64("2")});
    pair.call("election/proclaim", proclaim.clone()).await;
    pair.call("election/leader", json!({"name": base64("vote")})).await;
    pair.call("election/resign", json!({"leader": leader})).await;
    pair.call("election/proclaim", proclaim).await;

    let create = |request| json!({"create_request": request});
    let requests = [
        create(span("a", "")),
        json!({"cancel_request": {"watch_id": 0}}),
        create(span("a", "")),
        json!({}),
        create(span("", "")),
        create(span("a", "a")),
        create(span("b", "a")),
        create(with(span("a", ""), json!({"watch_id": 3}))),
        create(with(span("a", ""), json!({"watch_id": 3}))),
        create(span("", "\0")),
    ];
    pair.watch(&requests, requests.len() - 1).await;
    pair.watch(&[create(with(span("a", ""), json!({"start_revision": 2})))], 2).await;
    pair.history(4, json!({})).await;
    pair.assert_equal("the script");

    // Rialto's own limits: the nesting depth, and the size of transactions while the cluster has older peers.
    let server = pair.rialto.listeners[1];
    assert_eq!(call(server, "kv/txn", &nested(write, 33)).await["code"], 3);
    pair.rialto.conditions.has_older_peers.store(true, SeqCst);
    let rejected = call(server, "kv/txn", &wide(3, 125)).await;
    assert_eq!(rejected["message"], "etcdserver: too many operations in txn request: upgrade m4");
}

/// A seeded generator of requests.
struct Generator {
    state: u64,
    /// The revision of the servers when the request is drawn.
    revision: i64,
}

impl Generator {
    fn below(&mut self, bound: usize) -> usize {
        self.state = self.state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.state >> 33) as usize % bound
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn pick(&mut self, from: &[&'static str]) -> &'static str {
        from[self.below(from.len())]
    }

    fn lease(&mut self) -> usize {
        1 + self.below(3)
    }

    /// A recent revision, or the next one.
    fn revision(&mut self) -> i64 {
        (self.revision + 1 - self.below(12) as i64).max(1)
    }

    fn span(&mut self) -> Value {
        let end = if self.one_in(2) { "" } else { self.pick(&KEYS) };
        span(self.pick(&KEYS), end)
    }

    /// Inside a transaction, a request cannot fail in the store: of several failures, the servers report different ones.
    fn put(&mut self, may_fail: bool) -> Value {
        let mut request = with(put(self.pick(&KEYS), self.pick(&VALUES)), json!({"prev_kv": self.one_in(2)}));
        if may_fail {
            let lease = if self.one_in(3) { self.lease() } else { 0 };
            request =
                with(request, json!({"lease": lease, "ignore_value": self.one_in(8), "ignore_lease": self.one_in(8)}));
        }
        request
    }

    fn delete(&mut self) -> Value {
        with(self.span(), json!({"prev_kv": self.one_in(2)}))
    }

    fn range(&mut self) -> Value {
        let mut request = if self.one_in(2) { span("a", "\0") } else { self.span() };
        if self.one_in(2) {
            request["sort_order"] = self.pick(&["ASCEND", "DESCEND"]).into();
            request["sort_target"] = self.pick(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"]).into();
        }
        for field in ["revision", "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"]
        {
            request[field] = if self.one_in(6) { self.revision() } else { 0 }.into();
        }
        with(request, json!({"limit": self.below(4), "keys_only": self.one_in(4), "count_only": self.one_in(8)}))
    }

    fn comparison(&mut self) -> Value {
        let operand = match self.below(5) {
            0 => json!({"target": "VERSION", "version": self.below(3)}),
            1 => json!({"target": "CREATE", "create_revision": self.revision()}),
            2 => json!({"target": "MOD", "mod_revision": self.revision()}),
            3 => json!({"target": "VALUE", "value": base64(self.pick(&VALUES))}),
            _ => json!({"target": "LEASE", "lease": self.below(3)}),
        };
        with(with(self.span(), operand), json!({"result": self.pick(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"])}))
    }

    /// A branch has at most one nested transaction, because etcd overlooks some duplicate keys between two.
    fn branch(&mut self, depth: usize) -> Vec<Value> {
        let op = |this: &mut Self| match this.below(5) {
            0 | 1 => json!({"request_put": this.put(false)}),
            2 => json!({"request_delete_range": this.delete()}),
            _ => json!({"request_range": with(this.range(), json!({"revision": 0}))}),
        };
        let mut ops: Vec<Value> = (0..self.below(3)).map(|_| op(self)).collect();
        if depth < 6 && self.one_in(3) {
            ops.insert(self.below(ops.len() + 1), json!({"request_txn": self.txn(depth + 1)}));
        }
        ops
    }

    fn txn(&mut self, depth: usize) -> Value {
        let compare: Vec<Value> = (0..self.below(3)).map(|_| self.comparison()).collect();
        json!({"compare": compare, "success": self.branch(depth), "failure": self.branch(depth)})
    }

    fn request(&mut self) -> (&'static str, Value) {
        match self.below(40) {
            0..12 => ("kv/put", self.put(true)),
            12..22 => ("kv/range", self.range()),
            22..24 => ("kv/deleterange", self.delete()),
            24..34 => ("kv/txn", self.txn(0)),
            34..36 => ("lease/grant", json!({"ID": self.lease(), "TTL": 3_600})),
            36 => ("lease/revoke", json!({"ID": self.lease()})),
            37 => ("lease/timetolive", json!({"ID": self.lease(), "keys": true})),
            38 => ("lease/keepalive", json!({"ID": self.lease()})),
            _ => ("lease/leases", json!({})),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_requests_get_the_same_responses() {
    let Some(mut pair) = Pair::new().await else { return };
    // The script covers the default key space.
    pair.rialto.listeners = pair.rialto.serving(&rialto_locks::KeySpace::of("team", 0)).await.listeners;
    let seeds: u64 = std::env::var("ETCD_SEEDS").map_or(2, |seeds| seeds.parse().expect("ETCD_SEEDS is a number"));
    for seed in 1..=seeds {
        let (from, mut generator) = (pair.revision + 1, Generator { state: seed, revision: 0 });
        for _ in 0..REQUESTS_PER_SEED {
            generator.revision = pair.revision;
            let (method, request) = generator.request();
            pair.call(method, request).await;
        }
        assert!(pair.revision > from + 30, "seed {seed} changed too little");
        let filters = [json!([]), json!(["NOPUT"]), json!(["NODELETE"])];
        pair.history(from, json!({"prev_kv": seed % 2 == 1, "filters": filters[seed as usize % 3]})).await;
        pair.call("kv/compaction", json!({"revision": pair.revision - 2})).await;
        pair.assert_equal(&format!("seed {seed}"));
    }
}
