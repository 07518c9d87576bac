//! Each namespace has a complete etcd of its own, with its own limits.

use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use rialto_locks::kv::{LIVE_BYTES_MAX, Op, Put, RequestError, VALUE_BYTES_MAX};
use rialto_locks::wire::Request;
use rialto_locks::{KeySpace, Store};
use rialto_locks_service::reserved::LEASES;
use rialto_locks_service::{Group, Slot};
use serde_json::json;

use crate::gateway::{Watch, base64, call, get, nested, put, span, with};
use crate::{TestCluster, has_etcdctl};

const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";

async fn group_of(cluster: &TestCluster, at: usize, space: &KeySpace) -> Group {
    let group = cluster.wires.lock().unwrap()[&(at as u64 + 1)].clone();
    group.in_key_space(space.clone()).await.unwrap()
}

async fn error_of(cluster: &TestCluster, arguments: &[&str]) -> String {
    let output = cluster.run(0, arguments).await;
    assert!(!output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stderr).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn namespaces_share_no_key_lease_lock_or_history() {
    if !has_etcdctl() {
        return;
    }
    let default = TestCluster::new().await;
    let space = KeySpace::of("red", 0);
    let (red, blue) = (default.serving(&space).await, default.serving(&KeySpace::of("blue", 0)).await);
    let all = [("default", &default), ("red", &red), ("blue", &blue)];
    let mut watch = Watch::open(red.listeners[2], &[json!({"create_request": span("\0", "\0")})]).await;
    assert_eq!(watch.next().await["created"], true);

    // All use the same keys, revisions, lease ID and lock.
    for (name, cluster) in all {
        let server = cluster.listeners[1];
        assert_eq!(call(server, "kv/put", &put("key", name)).await["header"]["revision"], "2", "{name}");
        assert_eq!(call(server, "lease/grant", &json!({"ID": 7, "TTL": 600})).await["ID"], "7", "{name}");
        let campaign = json!({"name": base64("lock"), "lease": 7, "value": base64(name)});
        assert_eq!(call(server, "election/campaign", &campaign).await["leader"]["rev"], "3", "{name}");
    }
    for (name, cluster) in all {
        let expected = format!("key\n{name}\nlock/7\n{name}\n");
        assert_eq!(cluster.stdout_of(0, &["get", "", "--from-key"]).await, expected);
        assert_eq!(cluster.stdout_of(1, &["get", "", "--prefix", "--consistency=s"]).await, expected);
        let first = call(cluster.listeners[2], "kv/range", &with(span("\0", "\0"), json!({"limit": 1}))).await;
        assert_eq!((&first["count"], &first["more"]), (&json!("2"), &json!(true)));
        let leader = call(cluster.listeners[2], "election/leader", &json!({"name": base64("lock")})).await;
        assert_eq!(leader["kv"]["value"], base64(name));
        assert!(get(cluster.listeners[2], "/metrics").await.1.contains("\netcd_debugging_mvcc_keys_total 2\n"));
    }
    assert_eq!(watch.next().await["events"][0]["kv"]["value"], base64("red"));
    let deep = call(blue.listeners[0], "kv/txn", &nested(json!({"request_put": put("deep", "x")}), 32)).await;
    assert_eq!(deep["header"]["revision"], "4", "{deep}");
    red.stdout_of(0, &["lock", "free", "true"]).await;

    // Another namespace's lease looks absent.
    call(red.listeners[0], "lease/grant", &json!({"ID": 8, "TTL": 600})).await;
    for other in [&default, &blue] {
        assert_eq!(other.stdout_of(2, &["lease", "list"]).await, "found 1 leases\n0000000000000007\n");
        assert!(other.stdout_of(2, &["lease", "timetolive", "8"]).await.contains("already expired"));
        assert!(call(other.listeners[1], "lease/keepalive", &json!({"ID": 8})).await["result"].get("TTL").is_none());
        for command in [&["lease", "revoke", "8"][..], &["put", "a", "b", "--lease", "8"]] {
            assert!(error_of(other, command).await.contains("lease not found"));
        }
    }
    assert!(red.stdout_of(1, &["lease", "keep-alive", "--once", "8"]).await.contains("TTL(600)"));

    // Deleting and compacting everything affects one namespace.
    for emptied in [&default, &blue] {
        emptied.stdout_of(0, &["lease", "revoke", "7"]).await;
        emptied.stdout_of(0, &["del", "--from-key", "a"]).await;
        emptied.stdout_of(0, &["compact", "5"]).await;
        assert!(error_of(emptied, &["get", "key", "--rev", "2"]).await.contains("compacted"));
    }
    assert_eq!(red.stdout_of(1, &["get", "", "--prefix", "--rev", "2"]).await, "key\nred\n");
    assert_eq!(red.stdout_of(1, &["get", "", "--prefix", "--keys-only"]).await, "key\n\nlock/7\n\n");

    // A client that adopts the member list stays in its namespace.
    let members = red.stdout_of(1, &["member", "list"]).await;
    assert!(members.matches("http://").count() == 1 && members.contains(&red.listeners[1].to_string()), "{members}");
    let status = call(red.listeners[1], "maintenance/status", &json!({})).await;
    assert_eq!((&status["raftIndex"], &status["header"]["revision"]), (&json!("5"), &json!("5")));
    assert!(error_of(&red, &["endpoint", "hashkv"]).await.contains("maintains its storage automatically"));

    // A removal deletes the key space and ends its streams.
    let mut revisions = group_of(&default, 2, &space).await.revisions();
    group_of(&default, 0, &KeySpace::default()).await.remove_key_space(space).await.unwrap();
    let ended = async { while revisions.changed().await.is_ok() {} };
    tokio::time::timeout(Duration::from_secs(30), ended).await.expect("the key space is closed");
    assert_eq!(red.stdout_of(1, &["get", "", "--prefix"]).await, "");
    assert_eq!(red.stdout_of(1, &["lease", "list"]).await, "found 0 leases\n");
}

/// Writes keys of one size until the key space is full.
async fn fill(group: &Group, bytes: usize) {
    for at in 0.. {
        let put = Put { key: format!("{bytes}/{at}").into(), value: vec![0; bytes], ..Put::default() };
        match group.ask(Request::Write(Op::Put(put))).await {
            Err(RequestError::NoSpace) => return,
            result => assert!(matches!(result, Ok(_) | Err(RequestError::Unknown | RequestError::NoLeader))),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_at_its_limits_affects_no_other() {
    let cluster = TestCluster::new().await;
    let space = KeySpace::of("red", 0);
    let (red, blue) = (cluster.serving(&space).await, cluster.serving(&KeySpace::of("blue", 0)).await);
    let (red, blue, group) = (red.listeners[0], blue.listeners[0], group_of(&cluster, 0, &space).await);
    call(blue, "lease/grant", &json!({"ID": 1, "TTL": 2})).await;
    call(blue, "kv/put", &put("key", "old")).await;

    fill(&group, VALUE_BYTES_MAX - 200).await;
    let value = "x".repeat(2_000);
    assert_eq!(call(red, "kv/put", &put("key", &value)).await["message"], NO_SPACE);
    assert_eq!(call(blue, "kv/put", &put("key", &value)).await["header"]["revision"], "3");
    let old = call(blue, "kv/range", &with(span("key", ""), json!({"revision": 2}))).await;
    assert_eq!(old["kvs"][0]["value"], base64("old"));
    group.grant_as(LEASES.start, 600).await.unwrap();
    group.enqueue(b"_rialto/singleton/red/shop/db", LEASES.start, value.clone().into()).await.unwrap();
    assert_eq!(call(red, "kv/deleterange", &span("0", "9")).await["deleted"], "8");
    assert!(call(red, "kv/put", &put("key", &value)).await["header"].is_object());

    // Writes above the limit on uncommitted bytes wait for the earlier ones.
    let client = group.clone().for_client();
    let large = Put { key: b"large".to_vec(), value: vec![0; VALUE_BYTES_MAX], ..Put::default() };
    futures::future::try_join_all((0..5).map(|_| client.ask(Request::Write(Op::Put(large.clone()))))).await.unwrap();

    let create = [json!({"create_request": span("key", "")})];
    let held: Vec<_> = std::iter::from_fn(|| group.reserve(Slot::Watcher).ok()).collect();
    assert_eq!(held.len(), 8_192);
    assert_eq!(Watch::open(red, &create).await.next().await["cancel_reason"], "etcdserver: too many requests");
    assert!(Watch::open(blue, &create).await.next().await.get("canceled").is_none());
    drop(held);
    assert!(Watch::open(red, &create).await.next().await.get("canceled").is_none());
    for (slot, method) in [(Slot::Waiter, "lock/lock"), (Slot::Request, "kv/put")] {
        let _held: Vec<_> = std::iter::from_fn(|| group.reserve(slot).ok()).collect();
        let request = if slot == Slot::Waiter { json!({"name": base64("lock")}) } else { put("key", "x") };
        assert_eq!(call(red, method, &request).await["message"], "etcdserver: too many requests");
        assert!(call(blue, method, &request).await["header"].is_object());
        group.renew(LEASES.start).await.expect("Rialto's own requests need no slot");
    }

    let deadline = Instant::now() + Duration::from_secs(60);
    while call(blue, "lease/timetolive", &json!({"ID": 1})).await["TTL"] != "-1" {
        assert!(Instant::now() < deadline, "a namespace's lease does not expire");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reserve_of_a_full_default_store_needs_upgraded_peers() {
    let mut store = Store::default();
    for at in 0..64 {
        let value = vec![0; LIVE_BYTES_MAX / 64 - 100];
        store.apply(&Op::Put(Put { key: vec![at + 1], value, ..Put::default() })).unwrap();
    }
    let folder = tempfile::tempdir().unwrap();
    rialto_locks_service::bootstrap_with(folder.path(), 1, &store.reborn()).unwrap();
    let wire = crate::Wire { from: 1, wires: Default::default(), conditions: Default::default() };
    let conditions = wire.conditions.clone();
    let settings = rialto_locks_service::Settings { node: 1, cluster: 7, folder: folder.path().into(), seed: 1 };
    let group = rialto_locks_service::start(settings, std::sync::Arc::new(wire), Default::default()).unwrap();
    group.changes().wait_for(|status| status.leader != 0).await.unwrap();

    let holder = "x".repeat(4_000);
    conditions.has_older_peers.store(true, SeqCst);
    assert_eq!(group.claim_once("_rialto/once/job", "1", None, &holder).await, Err(RequestError::NoSpace));
    conditions.has_older_peers.store(false, SeqCst);
    assert_eq!(group.claim_once("client", "1", None, &holder).await, Err(RequestError::NoSpace));
    group.claim_once("_rialto/once/job", "1", None, &holder).await.unwrap();
}
