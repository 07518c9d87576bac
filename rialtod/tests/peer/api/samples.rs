//! Tests the samples of the last day on three peers with real brains.

use std::time::Duration;

use axum::http::StatusCode;
use axum::{Json, Router};
use rialto_node_samples::{Reading, ServiceId};
use rialto_protocol::base::ids::ChangeId;
use rialto_test_support::poll_async;
use serde_json::{Value, json};

use super::fixture::TestApi;
use super::fixture::cluster::{Peer, TestMesh};

const PATH: &str = "/v1/apps/shop/samples";

fn change() -> String {
    ChangeId(*uuid::Uuid::now_v7().as_bytes()).hex()
}

/// Starts three machines with the app `shop`. Its service `web` keeps running, and `job` fails on m2.
async fn three() -> (Vec<TestApi>, Vec<Peer>) {
    let first = Peer::found(&TestMesh::default(), 4).await;
    let second = first.join(2, 4).await;
    let third = first.join(3, 4).await;
    let peers = vec![first, second, third];
    let servers: Vec<TestApi> = peers.iter().map(TestApi::of_peer).collect();

    let on_m2 = json!([{"equal": true, "values": ["m2"]}]);
    let job = json!({"image": "host", "command": ["exit:3"], "replicas": 1, "restart": "no", "constraints": on_m2});
    deploy(&servers, json!({"web": web(), "job": job})).await;
    (servers, peers)
}

fn web() -> Value {
    json!({"image": "host", "command": ["wait"], "replicas": 2})
}

async fn deploy(servers: &[TestApi], services: Value) {
    let body = json!({"change": change(), "spec": {"services": services}});
    let (status, answer) = servers[0].send("PUT", "/v1/apps/shop", body.to_string()).await;
    assert_eq!(status, 200, "{answer}");
    wait_for(&servers[0], PATH, |samples| samples["gaps"] == json!([])).await;
}

async fn wait_for(server: &TestApi, path: &str, is_ready: impl Fn(&Value) -> bool) -> Value {
    poll_async(Duration::from_secs(30), tokio::time::sleep, async || {
        let (_, answer) = server.get(path).await;
        if is_ready(&answer) { Ok(answer) } else { Err(format!("{answer:#}")) }
    })
    .await
}

/// Measures task 1 of `web` on m1 and task 2 on m2, and counts requests on m3.
async fn record(servers: &[TestApi]) {
    let now = servers[0].get(PATH).await.1["as_of"].as_u64().unwrap();
    let web = ServiceId { namespace: "default".into(), app: "shop".into(), generation: 1, service: "web".into() };
    for (server, number) in servers.iter().zip(1..=2) {
        let reading = Reading {
            slot: number.to_string(),
            cpu_millis: 10 * number,
            cpu_limit_millis: None,
            memory_bytes: 100 * number,
            memory_limit_bytes: Some(512),
        };
        server.samples.record_usage(now, web.clone(), &[reading]);
    }
    servers[1].samples.flush_all(now).unwrap();
    servers[2].samples.record_requests(now, web, 7, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_peer_merges_the_samples_of_all_machines_and_names_those_without_an_answer() {
    let (servers, peers) = three().await;
    record(&servers).await;

    for server in &servers {
        let samples = wait_for(server, PATH, |samples| samples["services"][0]["kills"][0].is_object()).await;
        let [job, web] = &samples["services"].as_array().unwrap()[..] else { panic!("{samples}") };
        assert_eq!(job["kills"].as_array().unwrap().len(), 1);
        assert_eq!((&job["kills"][0]["cause"], &job["kills"][0]["exit_code"]), (&json!("crash"), &json!(3)));
        assert_eq!(job["points"], json!([]), "a minute without a measurement has no point");

        let used =
            json!({"cpu_millis": 30, "memory_bytes": 300, "task_memory_bytes": 200, "task_memory_limit_bytes": 512});
        assert_eq!(web["points"], json!([{"at": web["points"][0]["at"], "used": used, "requests": 7, "errors": 1}]));
        assert_eq!(samples["releases"][0]["author"], "ada");
        assert_eq!(samples["gaps"], json!([]));
    }

    let (_, of_task) = servers[2].get(&format!("{PATH}?service=web&slot=1&minutes=60")).await;
    assert_eq!(of_task["services"][0]["points"][0]["used"]["memory_bytes"], 100);

    // An older peer does not have the route.
    let unknown_route = json!({"code": "not_found", "message": "no such route", "where": "path"});
    let older = Router::new().fallback(async move || (StatusCode::NOT_FOUND, Json(unknown_route)));
    peers[0].mesh.add_router(peers[1].id, older);
    peers[0].mesh.lose(&peers[2].id);
    let (_, partial) = servers[0].get(&format!("{PATH}?service=web")).await;
    assert_eq!(partial["services"][0]["points"][0]["used"]["memory_bytes"], 100);
    assert_eq!(
        partial["gaps"][0],
        json!({"machine": "m2", "reason": "it runs an older version, which keeps no samples"})
    );
    assert_eq!(partial["gaps"][1]["machine"], "m3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_app_of_the_same_name_gets_no_earlier_samples_and_bad_queries_are_refused() {
    let (servers, _peers) = three().await;
    record(&servers).await;

    let (status, answer) =
        servers[0].send("DELETE", &format!("/v1/apps/shop?change={}", change()), String::new()).await;
    assert_eq!(status, 200, "{answer}");
    assert_eq!(servers[0].get(PATH).await.0, 404);

    deploy(&servers, json!({"web": web()})).await;
    let (_, samples) = servers[0].get(PATH).await;
    assert_eq!(samples["services"], json!([{"service": "web", "routed": false, "points": [], "kills": []}]));
    assert_eq!(samples["releases"].as_array().unwrap().len(), 1);

    for (query, status) in
        [("here=1", 409), ("minutes=0", 400), ("minutes=1441", 400), ("slot=1", 400), ("service=none", 404)]
    {
        assert_eq!(servers[0].get(&format!("{PATH}?{query}")).await.0, status, "{query}");
    }
}
