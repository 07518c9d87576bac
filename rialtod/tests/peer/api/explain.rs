//! Tests the explain and ledger endpoints on three peers with real brains.

use std::time::Duration;

use http_body_util::BodyExt;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::view::snapshot::Snapshot;
use rialto_test_support::poll_async;
use serde_json::{Value, json};

use super::fixture::TestApi;
use super::fixture::cluster::{Peer, TestMesh};

fn change() -> String {
    ChangeId(*uuid::Uuid::now_v7().as_bytes()).hex()
}

fn deploy(cpus: u64, replicas: u32) -> String {
    let service = json!({"image": "host", "command": ["wait"], "replicas": replicas,
        "reservations": {"cpu_millis": cpus * 1000}, "constraints": [{"equal": false, "values": ["m3"]}]});
    json!({"change": change(), "spec": {"services": {"web": service}}}).to_string()
}

/// Starts a cluster of machines with 4, 2 and 8 cores.
async fn three() -> (Vec<TestApi>, Vec<Peer>) {
    let mesh = TestMesh::default();
    let first = Peer::found(&mesh, 4).await;
    let second = first.join(2, 2).await;
    let third = first.join(3, 8).await;
    let peers = vec![first, second, third];
    (peers.iter().map(TestApi::of_peer).collect(), peers)
}

async fn explained(server: &TestApi, name: &str, so: impl Fn(&Value) -> bool) -> Value {
    poll_async(Duration::from_secs(20), tokio::time::sleep, async || {
        let (status, answer) = server.get(&format!("/v1/explain/{name}")).await;
        assert_eq!(status, 200, "{answer}");
        if so(&answer) { Ok(answer) } else { Err(format!("{answer:#}")) }
    })
    .await
}

fn reasons(answer: &Value) -> Vec<(String, String)> {
    let rows = answer["services"][0]["machines"].as_array().unwrap();
    rows.iter().map(|row| (row["text"].as_str().unwrap().into(), row["machines"].to_string())).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_peer_returns_the_stewards_explanation() {
    let (servers, peers) = three().await;
    let (status, answer) = servers[0].send("PUT", "/v1/apps/shop", deploy(3, 3)).await;
    assert_eq!(status, 200, "{answer}");
    let mut received = Vec::new();
    for server in &servers {
        // Only the steward has solicited bids, so every peer must return its explanation.
        let full = |answer: &Value| {
            let one = &answer["services"][0];
            answer["by_steward"] == true && one["running"] == 1 && one["waiting"] == 2 && reasons(answer).len() == 3
        };
        let answer = explained(server, "shop.web", full).await;
        assert_eq!(answer["told_by"], answer["steward"]);
        assert_eq!(answer["services"][0]["tasks"][0]["why"], "no machine accepts it");
        received.push(reasons(&answer));
    }
    let wanted = [
        ("not enough cpu: needs 3 cores, at most 1 core free", r#"["m1"]"#),
        ("too small: needs 3 cores, has at most 2 cores", r#"["m2"]"#),
        ("the constraint node.hostname != m3 is not met", r#"["m3"]"#),
    ];
    for received in received {
        assert_eq!(received, wanted.map(|(text, names)| (text.to_string(), names.to_string())));
    }
    let ready = Request::Drain { on: true };
    peers[0].handle.request(ready).await.unwrap();
    let draining = |answer: &Value| reasons(answer).iter().any(|(text, at)| text == "draining" && at == r#"["m1"]"#);
    explained(&servers[1], "shop.web", draining).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_steward_is_named_in_a_remark() {
    let (servers, peers) = three().await;
    assert_eq!(servers[0].send("PUT", "/v1/apps/shop", deploy(9, 1)).await.0, 200);
    let steward = explained(&servers[0], "shop", |answer| answer["by_steward"] == true).await["steward"].clone();
    let at = peers.iter().position(|peer| steward == format!("m{}", peer.id.0[0])).unwrap();
    peers[at].mesh.lose(&peers[at].id);
    let other = &servers[(at + 1) % 3];
    let (status, answer) = other.get("/v1/explain/shop").await;
    assert_eq!((status, &answer["by_steward"]), (200, &json!(false)), "{answer}");
    let remark = answer["remarks"][0].as_str().unwrap();
    assert!(remark.contains(steward.as_str().unwrap()) && remark.contains("cannot query"), "{remark}");
    assert_eq!(answer["services"][0]["machines"][0]["code"], "too-small");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_subject_is_not_found() {
    let (servers, _peers) = three().await;
    assert_eq!(servers[0].send("PUT", "/v1/apps/shop", deploy(1, 2)).await.0, 200);
    for (name, place) in [
        ("nosuch", "app"),
        ("shop.nosuch", "service"),
        ("shop.web.3", "task"),
        ("shop.web.0", "task"),
        ("shop.web.x", "task"),
        ("%2e%2e", "app"),
    ] {
        for server in &servers {
            poll_async(Duration::from_secs(20), tokio::time::sleep, async || {
                // The app may not have reached this peer yet.
                let (status, answer) = server.get(&format!("/v1/explain/{name}")).await;
                assert_eq!(status, 404, "{name}: {answer}");
                if answer["where"] == place { Ok(()) } else { Err(format!("{name}: {answer}")) }
            })
            .await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ledger_snapshot_is_served_to_users_but_not_to_peers() {
    let (servers, peers) = three().await;
    assert_eq!(servers[0].send("PUT", "/v1/apps/shop", deploy(1, 2)).await.0, 200);
    let response = servers[0].respond("GET", "/v1/ledger", String::new()).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "application/cbor");
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    let snapshot = Snapshot::from_bytes(&bytes).unwrap();
    assert_eq!((snapshot.peer, snapshot.live.len()), (peers[0].id, 3));
    assert!(snapshot.records.len() >= 7, "admissions, machines and a change: {}", snapshot.records.len());

    use rialto_node::api::Peers;
    let request = axum::http::Request::get("/v1/ledger").body(axum::body::Body::empty()).unwrap();
    let response = peers[1].forward().call(peers[0].id, request).await.unwrap();
    assert_eq!(response.status(), 403);
}
