//! Watch streams: where they start on a lagging member, how many watchers they carry, and how large their responses are.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::SeqCst;

use etcd_client::{Client, DeleteOptions, WatchOptions};
use serde_json::json;

use crate::TestCluster;
use crate::gateway::{Watch, base64, call, put, span, with};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_watch_does_not_replay_an_acknowledged_write() {
    let cluster = TestCluster::new().await;
    let leader = cluster.leader();
    let lagging = (leader + 1) % 3;
    cluster.conditions.lagging.store(lagging as u64 + 1, SeqCst);
    let server = cluster.listeners[lagging];
    for writer in [lagging, leader] {
        let old = format!("old at {writer}");
        call(cluster.listeners[writer], "kv/put", &put("key", &old)).await;
        if writer == lagging {
            let read = call(server, "kv/range", &with(span("key", ""), json!({"serializable": true}))).await;
            assert_eq!(read["kvs"][0]["value"], base64(&old), "a member reads its own writes");
        }
        let mut watch = Watch::open(server, &[json!({"create_request": span("key", "")})]).await;
        assert_eq!(watch.next().await["created"], true);
        call(server, "kv/put", &put("key", "new")).await;
        assert_eq!(watch.next().await["events"][0]["kv"]["value"], base64("new"), "written at {writer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_stream_carries_many_watchers_and_never_reuses_an_id() {
    const WATCHERS: usize = 1_500;
    let cluster = TestCluster::new().await;
    let mut client = Client::connect([cluster.listeners[0].to_string()], None).await.unwrap();
    let mut stream = client.watch("key", None).await.unwrap();
    let first = stream.message().await.unwrap().unwrap().watch_id();
    stream.cancel(first).await.unwrap();
    assert!(stream.message().await.unwrap().unwrap().canceled());
    let mut ids = BTreeSet::new();
    for _ in 0..WATCHERS {
        stream.watch("key", None).await.unwrap();
        let created = stream.message().await.unwrap().unwrap();
        assert!(created.created() && !created.canceled() && created.watch_id() != first, "{created:?}");
        ids.insert(created.watch_id());
    }
    // A late second cancellation affects no other watcher.
    stream.cancel(first).await.unwrap();
    client.put("key", "value", None).await.unwrap();
    for _ in 0..WATCHERS {
        let response = stream.message().await.unwrap().unwrap();
        assert!(response.events().len() == 1 && ids.remove(&response.watch_id()), "{response:?}");
    }
}

/// The client rejects a message above 4 MiB.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missed_changes_and_a_large_revision_fit_in_grpc_messages() {
    const KEYS: usize = 10;
    let cluster = TestCluster::new().await;
    let mut client = Client::connect([cluster.listeners[0].to_string()], None).await.unwrap();
    let keys: Vec<String> = (0..KEYS).map(|number| format!("key{number}")).collect();
    for key in &keys {
        client.put(key.as_str(), vec![0; 512 << 10], None).await.unwrap();
    }

    let missed = WatchOptions::new().with_prefix().with_start_revision(1);
    let deletion = WatchOptions::new().with_prefix().with_prev_key().with_fragment();
    let mut streams = Vec::new();
    for options in [missed, deletion] {
        let mut stream = client.watch("key", Some(options)).await.unwrap();
        assert!(stream.message().await.unwrap().unwrap().created());
        streams.push(stream);
    }
    client.delete("key", Some(DeleteOptions::new().with_prefix())).await.unwrap();

    // The first watcher sees each key twice: its write and its deletion.
    for (mut stream, count) in streams.into_iter().zip([2 * KEYS, KEYS]) {
        let mut seen = Vec::new();
        while seen.len() < count {
            let response = stream.message().await.unwrap().unwrap();
            assert!(!response.canceled(), "{}", response.cancel_reason());
            seen.extend(response.events().iter().map(|event| event.kv().unwrap().key_str().unwrap().to_owned()));
        }
        assert!(seen.iter().eq(keys.iter().cycle().take(count)), "{seen:?}");
    }
}
