//! Tests signed tokens through the API: invalid ones, the choice of a namespace, forwarding and the end of streams.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use http_body_util::BodyExt;
use rialto_node::api::{Credential, Transport};
use rialto_node::identity::Identity;
use rialto_protocol::base::ids::{ClusterId, PeerId};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::token::{Grant, TOKEN_PREFIX};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::fixture::cluster::TestMesh;
use super::fixture::users::{Issuer, forwarded, json_of, send, with_token};
use super::fixture::{TOKEN, TestApi};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn get(router: &Router, token: &str, path: &str) -> (u16, Value) {
    let response = send(router, token, "GET", path, Value::Null).await;
    (response.status().as_u16(), json_of(response).await)
}

async fn revoke(router: &Router, by: &str, token: &str) -> Value {
    json_of(send(router, by, "DELETE", &format!("/v1/tokens/{token}"), Value::Null).await).await
}

/// Reads a stream to its end, and returns the message of the error in its last line.
async fn reason(stream: Response) -> String {
    assert_eq!(stream.status(), 200);
    let bytes = timeout(TIMEOUT, stream.into_body().collect()).await.expect("the stream ends").unwrap().to_bytes();
    let last: Value = serde_json::from_str(str::from_utf8(&bytes).unwrap().lines().last().unwrap()).unwrap();
    assert_eq!(last["failed"]["code"], "unauthorized", "{last}");
    last["failed"]["message"].as_str().unwrap().into()
}

fn user(role: &str, namespaces: &[&str]) -> Value {
    json!({"user": "ada", "role": role, "namespaces": namespaces})
}

#[tokio::test]
async fn forged_truncated_and_foreign_tokens_get_the_same_refusal() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let token = issuer.token(user("viewer", &["default"])).await;
    let altered = |seed: u8, alter: &dyn Fn(&mut Grant)| {
        let mut grant = Grant::from_text(&token, |_, _, _| true).unwrap();
        alter(&mut grant);
        grant.to_text(|hash| Identity::from_secret([seed; 32]).sign(hash).0)
    };
    assert_eq!(altered(1, &|_| {}), token);
    let invalid = [
        altered(9, &|grant| grant.cluster_admin = true),
        altered(9, &|grant| grant.issuer = Identity::from_secret([9; 32]).peer()),
        altered(9, &|grant| (grant.issuer, grant.expires) = (Identity::from_secret([9; 32]).peer(), 0)),
        altered(1, &|grant| grant.cluster = ClusterId([9; 16])),
        Issuer::found(&TestMesh::default(), 2, 4, &[]).await.token(user("viewer", &["default"])).await,
        token[..token.len() - 1].to_string(),
        token[..token.len() / 2].to_string(),
        format!("{token}A"),
        TOKEN_PREFIX.to_string(),
    ];
    let expected = json!({
        "code": "unauthorized",
        "message": "the API token is not valid for this cluster",
        "hint": "check that the token is complete and was created in this cluster",
        "where": null,
    });
    for (number, token) in invalid.iter().enumerate() {
        for transport in [Transport::Tcp, Transport::Socket("root")] {
            let request = with_token(Request::get("/v1/apps"), transport, token).body(Body::empty()).unwrap();
            let response = issuer.router.clone().oneshot(request).await.unwrap();
            assert_eq!(response.status(), 401, "token {number}");
            assert_eq!(json_of(response).await, expected, "token {number}");
        }
        let error = revoke(&issuer.router, TOKEN, token).await;
        assert!(error["code"] == "not_found" && !error.to_string().contains(TOKEN_PREFIX), "{error}");
    }
    assert_eq!(get(&issuer.router, &token, "/v1/apps").await.0, 200);
}

#[tokio::test]
async fn a_viewer_cannot_create_the_authority_of_a_cluster_without_routes() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let token = issuer.token(user("viewer", &["default"])).await;
    let (status, error) = get(&issuer.router, &token, "/v1/routes/root").await;
    assert!(status == 409 && error["hint"].as_str().unwrap().contains("administrator"), "{error}");
}

#[tokio::test]
async fn a_request_without_a_namespace_uses_the_only_one_of_its_token() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["a", "b"]).await;
    let (one, both) = (issuer.token(user("deployer", &["a"])).await, issuer.token(user("admin", &["a", "b"])).await);
    let spec = json!({"services": {"web": {"image": "r.example/redis", "replicas": 0}}});
    let body = json!({"change": "0".repeat(32), "spec": spec});
    let deployed = send(&issuer.router, &one, "PUT", "/v1/apps/shop", body).await;
    assert_eq!(deployed.status(), 200, "{}", json_of(deployed).await);
    let (status, history) = get(&issuer.router, &both, "/v1/apps/shop/history?namespace=a").await;
    assert!(status == 200 && history.to_string().contains(r#""author":"ada""#), "{history}");
    assert_eq!(get(&issuer.router, &both, "/v1/apps/shop?namespace=b").await.0, 404);
    let (status, error) = get(&issuer.router, &both, "/v1/apps").await;
    assert!(status == 403 && error["hint"].as_str().unwrap().ends_with("a, b"), "{error}");
    assert_eq!(get(&issuer.router, &both, "/v1/whoami").await.1["namespaces"], json!(["a", "b"]));
    assert_eq!(get(&issuer.router, &both, "/v1/tokens").await.1["tokens"].as_array().unwrap().len(), 2);
    assert_eq!(get(&issuer.router, &both, "/v1/tokens?namespace=b").await.1["tokens"].as_array().unwrap().len(), 1);
    assert_eq!(get(&issuer.router, TOKEN, "/v1/apps?namespace=missing").await.0, 404);
    assert_eq!(get(&issuer.router, &both, "/v1/dependents?namespace=a&kind=machine&name=x").await.0, 403);
}

#[tokio::test]
async fn revocation_expiry_and_the_end_of_a_task_end_open_requests() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let router = &issuer.router;
    let follow = async |token: &str| send(router, token, "GET", "/v1/events?follow=true", Value::Null).await;

    let admin = issuer.token(user("admin", &["default"])).await;
    let child = json_of(send(router, &admin, "POST", "/v1/tokens", user("deployer", &[])).await).await;
    let child = child["token"].as_str().unwrap();
    let spec = json!({"services": {"web": {"image": "host", "command": ["forever"], "replicas": 1}}});
    let deployed = send(router, child, "PUT", "/v1/apps/shop", json!({"change": "0".repeat(32), "spec": spec})).await;
    assert_eq!(deployed.status(), 200);
    let stream = follow(child).await;
    let ((status, error), revoked) = tokio::join!(get(router, child, "/v1/apps/shop/wait?until=finished"), async {
        sleep(Duration::from_millis(50)).await;
        revoke(router, &admin, &admin).await
    });
    assert_eq!(
        (status, &error["message"], &revoked["changed"]),
        (401, &json!("the API token was revoked"), &json!(true))
    );
    assert_eq!(reason(stream).await, "the API token was revoked");
    assert_eq!(revoke(router, TOKEN, &revoked["id"].as_str().unwrap()[..12]).await["changed"], false);

    // On a slow machine the token may expire before its stream opens.
    let brief = issuer.token(json!({"user": "ada", "role": "viewer", "ttl_seconds": 1})).await;
    let stream = follow(&brief).await;
    assert!(stream.status() == 401 || reason(stream).await.contains("expired"));
    assert!(get(router, &brief, "/v1/apps").await.1["message"].as_str().unwrap().contains("expired"));

    let ended = CancellationToken::new();
    let as_task = async || {
        let credential = Credential::of_task(Scope::new("default", "task:a.b.1", Role::Viewer), ended.clone());
        let request = Request::get("/v1/events?follow=true").extension(credential).body(Body::empty());
        router.clone().oneshot(request.unwrap()).await.unwrap()
    };
    let stream = as_task().await;
    ended.cancel();
    assert!(reason(stream).await.contains("the task has ended"));
    assert_eq!(as_task().await.status(), 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_peer_verifies_a_token_and_checks_a_forwarded_caller_again() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let second = issuer.peer.join(2, 4).await;
    let there = TestApi::of_peer(&second).router;
    let token = issuer.token(user("viewer", &["default"])).await;
    let operator = issuer.token(json!({"user": "grace", "cluster_admin": true})).await;
    assert_eq!(get(&there, &token, "/v1/whoami").await.1["user"], "ada");

    let claims_more = with_token(forwarded(Request::get("/v1/ledger"), &operator, "default"), Transport::Tcp, &token);
    assert_eq!(there.clone().oneshot(claims_more.body(Body::empty()).unwrap()).await.unwrap().status(), 403);

    let from_peer = async || {
        let request =
            forwarded(Request::get("/v1/stats?here"), &token, "default").extension(Transport::Mesh(PeerId([7; 32])));
        there.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap().status()
    };
    assert_eq!(from_peer().await, 200);
    let stream = send(&there, &token, "GET", "/v1/events?follow=true", Value::Null).await;
    assert_eq!(revoke(&issuer.router, &operator, &token).await["changed"], true);
    assert_eq!(reason(stream).await, "the API token was revoked");
    assert_eq!(from_peer().await, 401);
}
