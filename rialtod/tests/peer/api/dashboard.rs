//! The dashboard's files and overview, and its benchmark on a large simulated cluster.

use axum::body::Body;
use axum::http::Request as HttpRequest;
use futures::StreamExt;
use rialto_node::api::{Transport, serve_tcp};
use rialto_node::handle::{Call, Handle};
use rialto_node::updates::{Scope, Updates};
use rialto_protocol::effect::Reply;
use rialto_sim::size::large_cluster::WALL_MS;
use rialto_sim::size::{InitialState, LargeCluster};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tower::ServiceExt;

use super::fixture::{TOKEN, TestApi};

/// The API of the first peer of a simulated cluster. The other machines exist only in its ledger, and its clock
/// advances only while it handles a request, so it does not notice their silence.
fn simulated(machines: usize, tasks: usize) -> TestApi {
    let mut initial = InitialState::new(1, machines, tasks, WALL_MS);
    initial.peers.truncate(1);
    let me = initial.peers[0];
    let (calls, mut received) = mpsc::channel(64);
    let (updates, changes) = watch::channel(Updates::default());
    std::thread::spawn(move || {
        let mut cluster = LargeCluster::new(1, &initial, |_| {});
        while let Some(call) = received.blocking_recv() {
            match call {
                Call::Read(read) | Call::Watch(read) => read(cluster.brain(0), cluster.now()),
                Call::Request(request, reply) => {
                    cluster.ask(0, request);
                    cluster.run_for(20);
                    updates.send_modify(|updates| updates.tell(Scope::Everything));
                    let _ = reply.send(Ok(Reply::Done));
                }
            }
        }
    });
    TestApi::of_handle(Handle::new(calls, changes), me)
}

#[tokio::test]
async fn the_files_need_no_token_and_carry_a_strict_policy() {
    let api = TestApi::new(|_| Ok(Reply::Done));
    let get = async |path: &str, tag: &str| {
        let request = HttpRequest::get(path).header("host", "localhost").header("if-none-match", tag);
        api.router.clone().oneshot(request.extension(Transport::Tcp).body(Body::empty()).unwrap()).await.unwrap()
    };
    for (path, kind) in [("/ui/", "text/html"), ("/ui/tasks/a.b.js", "text/html"), ("/ui/assets/main.js", "text/java")]
    {
        let response = get(path, "").await;
        let header = |name: &str| response.headers()[name].to_str().unwrap().to_owned();
        assert_eq!(response.status(), 200, "{path}");
        assert!(header("content-type").starts_with(kind), "{path}");
        assert!(header("content-security-policy").starts_with("default-src 'none'; script-src 'self';"));
        assert_eq!(get(path, &header("etag")).await.status(), 304);
    }
    for (path, status) in [("/", 307), ("/ui", 307), ("/ui/assets/none.js", 404), ("/uix", 401), ("/v1/overview", 401)]
    {
        assert_eq!(get(path, "").await.status(), status, "{path}");
    }
}

#[tokio::test]
async fn an_overview_is_followed_by_only_the_machines_that_change() {
    let api = simulated(5, 20);
    let mut lines = api.lines("/v1/overview?follow").await;
    let first = lines.next().await.unwrap();
    let machines = first["machines"].as_object().unwrap();
    let tasks: usize = machines.values().map(|machine| machine["tasks"]["running"].as_array().unwrap().len()).sum();
    assert_eq!((machines.len(), tasks), (5, 20), "{first}");
    let this = first["this"].as_str().unwrap();
    assert_eq!(machines[this]["cpu"], json!([400, 16_000]));

    assert_eq!(api.send("POST", "/v1/machines/m0/drain", String::new()).await.0, 200);
    let second = lines.next().await.unwrap();
    assert_eq!(second["machines"].as_object().unwrap().len(), 1, "{second}");
    assert_eq!(second["machines"][this]["state"], "draining");
}

#[tokio::test]
async fn a_forecast_needs_a_bounded_change() {
    let api = TestApi::new(|_| Ok(Reply::Done));
    for body in
        [json!({}), json!({"add": [{"count": 1001, "like": "m1"}]}), json!({"add": [{"count": 0, "like": "m1"}]})]
    {
        assert_eq!(api.send("POST", "/v1/foresee", body.to_string()).await.0, 400, "{body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: make bench"]
async fn the_cluster_page_with_a_thousand_machines() {
    let Some(mut node) = rialto_test_support::browser_script("bench.js") else { return };
    let api = simulated(1_000, 10_000);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    node.arg(format!("http://{}", listener.local_addr().unwrap())).env("RIALTO_API_TOKEN", TOKEN);
    tokio::spawn(serve_tcp(api.router.clone(), listener, api.closing.clone()));
    assert!(tokio::task::spawn_blocking(move || node.status()).await.unwrap().unwrap().success());
}
