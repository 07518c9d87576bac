//! Tests that the requests of one namespace leave the peer and the other namespaces working.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::Request;
use futures::StreamExt;
use rialto_node::api::Transport;
use serde_json::{Map, Value, json};
use tokio::sync::mpsc;
use tower::ServiceExt;

use super::fixture::cluster::TestMesh;
use super::fixture::users::{Issuer, json_of, send, with_token};

/// A peer, and the tokens of a deployer in each of the namespaces `a` and `b`.
async fn two_tenants() -> (Issuer, String, String) {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["a", "b"]).await;
    let of = |namespace: &str| json!({ "user": "ada", "role": "deployer", "namespaces": [namespace] });
    let (a, b) = (issuer.token(of("a")).await, issuer.token(of("b")).await);
    (issuer, a, b)
}

fn deploy(number: u32, services: Value) -> Value {
    json!({ "change": format!("{number:032x}"), "spec": { "services": services } })
}

#[tokio::test]
async fn stalled_bodies_of_one_namespace_do_not_delay_another() {
    let (issuer, a, b) = two_tenants().await;
    let check = json!({ "files": [{ "path": "compose.yaml", "text": "name: x\nservices: {s: {image: web}}" }] });
    for (method, path, held, body) in [
        ("POST", "/v1/compose/plan?check", 4, check),
        ("PUT", "/v1/apps/x", 16, deploy(1, json!({ "s": { "image": "web", "replicas": 0 } }))),
    ] {
        let (reading, mut readers) = mpsc::unbounded_channel();
        for _ in 0..held + 4 {
            let reading = reading.clone();
            let first = futures::stream::once(async move {
                let _ = reading.send(());
                Ok::<_, Infallible>(Bytes::from_static(b"{"))
            });
            let request = with_token(Request::builder().method(method).uri(path), Transport::Tcp, &a);
            let request = request.body(Body::from_stream(first.chain(futures::stream::pending()))).unwrap();
            tokio::spawn(issuer.router.clone().oneshot(request));
        }
        for _ in 0..held {
            readers.recv().await.unwrap();
        }
        assert_eq!(send(&issuer.router, &b, method, path, body).await.status(), 200, "{path}");
        assert!(readers.try_recv().is_err(), "the further bodies of {path} are not read");
    }
}

#[tokio::test]
async fn the_error_for_a_large_invalid_body_is_small() {
    let (issuer, a, _) = two_tenants().await;
    let mut fields: Map<String, Value> = (0..20_000).map(|number| (format!("k{number}"), json!(1))).collect();
    fields.insert("image".into(), json!("web"));
    let many: Map<String, Value> = (0..30_000).map(|number| (format!("s{number}"), json!({ "image": "" }))).collect();
    for (services, expected) in [(json!({ "s".repeat(20_000): fields }), "unknown field"), (json!(many), "objects")] {
        let response = send(&issuer.router, &a, "PUT", "/v1/apps/x", deploy(1, services)).await;
        assert_eq!(response.status(), 400);
        let error = json_of(response).await.to_string();
        assert!(error.contains(expected) && error.len() < 10_000, "{error:.200}");
    }
}

#[tokio::test]
async fn a_namespace_that_writes_too_fast_is_told_to_try_again() {
    let (issuer, a, b) = two_tenants().await;
    let large = |number: u32| {
        let value = (number % 10).to_string().repeat(190 << 10);
        deploy(number, json!({ "s": { "image": "web", "replicas": 0, "environment": { "A": value } } }))
    };
    // A slow host may write no faster than the limit allows, unless the requests overlap.
    let mut next = 0;
    let refused = async {
        loop {
            let batch = (next..next + 16).map(|number| send(&issuer.router, &a, "PUT", "/v1/apps/x", large(number)));
            let responses = futures::future::join_all(batch).await;
            next += 16;
            if let Some(response) = responses.into_iter().find(|response| response.status() != 200) {
                return response;
            }
        }
    };
    let refused = tokio::time::timeout(Duration::from_secs(300), refused).await.unwrap();
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()["retry-after"], "1");
    assert_eq!(send(&issuer.router, &b, "PUT", "/v1/apps/x", large(100_000)).await.status(), 200);
}

#[tokio::test]
async fn only_secrets_may_make_a_deploy_large() {
    let (issuer, a, _) = two_tenants().await;
    let status = async |secrets: usize, command_bytes: usize| {
        let mut body = deploy(1, json!({ "s": { "image": "host", "command": ["x".repeat(command_bytes)] } }));
        let secret = |number: usize| (format!("x/s{number}"), json!({ "value": "QUFB".repeat(20_000) }));
        body["secrets"] = Value::Object((0..secrets).map(secret).collect());
        send(&issuer.router, &a, "POST", "/v1/apps/x/deploy", body).await.status()
    };
    let small = status(1, 1).await;
    assert_ne!(small, 413);
    assert_eq!(status(40, 1).await, small);
    assert_eq!(status(1, 2 << 20).await, 413);
}
