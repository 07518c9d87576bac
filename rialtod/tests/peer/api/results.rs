//! Tests who learns the result of a change, and that clients do not share their waits.

use serde_json::{Value, json};

use super::fixture::TOKEN;
use super::fixture::cluster::TestMesh;
use super::fixture::users::{Issuer, json_of, send};

async fn get(issuer: &Issuer, token: &str, path: &str) -> (u16, Value) {
    let response = send(&issuer.router, token, "GET", path, Value::Null).await;
    (response.status().as_u16(), json_of(response).await)
}

/// Deploys a version of the app `shop`, and returns the ID of the change. It stays open, because its task is too new.
async fn deploy(issuer: &Issuer, token: &str, version: u32) -> String {
    let change = format!("{version:032x}");
    let environment = json!({ "VERSION": version.to_string() });
    let web = json!({ "image": "r.example/web:1", "command": ["wait"], "replicas": 1, "restart": "always", "environment": environment });
    let body = json!({ "change": change, "spec": { "services": { "web": web } } });
    assert_eq!(send(&issuer.router, token, "PUT", "/v1/apps/shop", body).await.status(), 200);
    change
}

#[tokio::test]
async fn a_wait_for_a_definition_is_about_the_one_at_its_own_first_request() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let path = |watch: u32| format!("/v1/apps/shop/result?timeout_ms=0&watch={watch:032x}");

    deploy(&issuer, TOKEN, 1).await;
    assert_eq!(get(&issuer, TOKEN, &path(1)).await.1["state"], "open");

    deploy(&issuer, TOKEN, 2).await;
    assert_eq!(get(&issuer, TOKEN, &path(2)).await.1["state"], "open");
    assert_eq!(get(&issuer, TOKEN, &path(1)).await.1["state"], "superseded");

    assert_eq!(get(&issuer, TOKEN, "/v1/apps/shop/result?watch=mine").await.0, 400);
}

#[tokio::test]
async fn a_change_is_found_only_in_its_namespace() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["a", "b"]).await;
    let of = |namespace: &str| json!({ "user": "ada", "role": "deployer", "namespaces": [namespace] });
    let a = issuer.token(of("a")).await;
    let b = issuer.token(of("b")).await;

    let change = deploy(&issuer, &a, 1).await;
    let path = format!("/v1/changes/{change}?timeout_ms=0");
    assert_eq!(get(&issuer, &a, &path).await.1["app"], "shop");
    assert_eq!(get(&issuer, &b, &path).await.0, 404);
    assert_eq!(get(&issuer, &b, "/v1/apps/shop/result?timeout_ms=0").await.0, 404);
}

#[tokio::test]
async fn only_a_cluster_administrator_finds_a_drain() {
    let issuer = Issuer::found(&TestMesh::current(), 1, 4, &[]).await;
    let of_namespace = issuer.token(json!({ "user": "ada", "role": "admin", "namespaces": ["default"] })).await;

    let (_, listed) = get(&issuer, TOKEN, "/v1/machines").await;
    let path = format!("/v1/machines/{}/drain", listed["machines"][0]["name"].as_str().unwrap());
    let drained = json_of(send(&issuer.router, TOKEN, "POST", &path, Value::Null).await).await;
    let change = drained["change"].as_str().unwrap_or_else(|| panic!("no change: {drained}"));

    let path = format!("/v1/changes/{change}?timeout_ms=0");
    assert_eq!(get(&issuer, TOKEN, &path).await.1["kind"], "drain");
    assert_eq!(get(&issuer, &of_namespace, &path).await.0, 404);
}
