//! Tests the API of a machine that was removed from the cluster and still runs.

use std::time::Duration;

use rialto_client::{Client, Endpoint};
use rialto_node::api;
use rialto_protocol::event::Request;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::fixture::cluster::{Peer, TestMesh};
use super::fixture::{TOKEN, TestApi};

/// Returns a member, and a machine that knows of its own removal.
async fn member_and_removed() -> (Peer, Peer) {
    let member = Peer::found(&TestMesh::default(), 4).await;
    let removed = member.join(2, 4).await;
    member.handle.request(Request::Depart { peer: removed.id, force: true, last: None }).await.unwrap();

    assert!(timeout(Duration::from_secs(20), removed.handle.departure(removed.id)).await.unwrap());
    (member, removed)
}

async fn serve(server: &TestApi) -> Endpoint {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    tokio::spawn(api::serve_tcp(server.router.clone(), listener, server.closing.clone()));
    endpoint
}

#[tokio::test]
async fn a_removed_machine_refuses_every_change_and_says_why() {
    const WHY: &str = "machine m2 was removed from the cluster, and accepts no changes";
    let (_member, removed) = member_and_removed().await;
    let server = TestApi::of_peer(&removed);

    let (reads, sessions) = (["/v1/backup", "/v1/foresee"], ["/v1/builds", "/v1/volumes/{name}/restore"]);
    let mut changes = api::routes();
    changes.retain(|(method, path)| sessions.contains(path) || !(method.is_safe() || reads.contains(path)));
    for (method, path) in changes {
        let path = path.replace(['{', '}', '*'], "");
        let (status, error) = server.send(method.as_str(), &path, "{}".into()).await;
        assert_eq!((status, &error["code"], &error["message"]), (503, &json!("busy"), &json!(WHY)), "{method} {path}");
    }
    assert_eq!(server.get("/v1/healthz").await.0, 503);
    assert_ne!(server.send("POST", "/v1/foresee", "{}".into()).await.0, 503);

    let (_, status) = server.get("/v1/status").await;
    let is_notice = |text: &serde_json::Value| {
        let text = text.as_str().unwrap();
        text.starts_with(WHY) && text.contains("to rejoin, move / away")
    };
    assert!(status["warnings"].as_array().unwrap().iter().any(is_notice), "{status}");
    let (_, doctor) = server.get("/v1/doctor").await;
    assert!(doctor["checks"][0]["result"] == "failed" && is_notice(&doctor["checks"][0]["text"]), "{doctor}");
}

#[tokio::test]
async fn a_client_moves_on_from_a_removed_machine() {
    let (member, removed) = member_and_removed().await;
    let servers = [TestApi::of_peer(&removed), TestApi::of_peer(&member)];
    let endpoints = vec![serve(&servers[0]).await, serve(&servers[1]).await];

    // The client would not repeat this request after a broken connection.
    let alone = Client::new(endpoints[..1].to_vec(), Some(TOKEN.into()));
    assert!(alone.unfreeze().await.unwrap_err().to_string().contains("was removed from the cluster"));
    Client::new(endpoints, Some(TOKEN.into())).unfreeze().await.unwrap();
}

#[tokio::test]
async fn the_tokens_of_a_stolen_key_cannot_be_kept() {
    let member = Peer::found(&TestMesh::current(), 4).await;
    let other = member.join(2, 4).await;
    let server = TestApi::of_peer(&member);

    let (status, error) = server.send("DELETE", "/v1/machines/m2?force&last=1&keep_tokens", String::new()).await;
    assert_eq!((status, &error["where"]), (400, &json!("keep_tokens")), "{error}");
    assert_eq!(member.handle.view(move |view| view.has_departed(&other.id)).await, Some(false));
}
