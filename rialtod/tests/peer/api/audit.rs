//! Checks the audit log against the route table, and what each caller sees of it.

use std::collections::BTreeSet;

use axum::body::Body;
use axum::http::{Method, Request};
use rialto_node::api::{Transport, routes};
use rialto_protocol::base::ids::PeerId;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::fixture::TOKEN;
use super::fixture::cluster::TestMesh;
use super::fixture::users::{Issuer, forwarded, json_of, send};

/// The routes that change nothing although their method says so.
const HARMLESS: [&str; 6] = [
    "POST /v1/apps/{app}/check",
    "POST /v1/apps/{app}/images",
    "POST /v1/apps/{app}/volumes",
    "POST /v1/compose/plan",
    "POST /v1/files/missing",
    "POST /v1/foresee",
];
/// The reads that export data without a session.
const EXPORTS: [&str; 5] = [
    "GET /v1/apps/{app}/definition",
    "GET /v1/backup/locks",
    "GET /v1/blobs/{digest}",
    "GET /v1/images/{name}/archive",
    "GET /v1/ledger",
];

async fn entries(issuer: &Issuer, token: &str, query: &str) -> Vec<Value> {
    let log =
        json_of(send(&issuer.router, token, "GET", &format!("/v1/audit?limit=1000&{query}"), json!({})).await).await;
    log["entries"].as_array().unwrap_or_else(|| panic!("{log}")).clone()
}

/// Describes each entry by some of its fields.
fn lines(entries: &[Value]) -> Vec<String> {
    let line = |entry: &Value| {
        ["user", "namespace", "action", "target", "result"].map(|field| entry[field].as_str().unwrap_or("-")).join(" ")
    };
    entries.iter().map(line).collect()
}

#[tokio::test]
async fn every_route_that_changes_something_or_opens_a_session_has_an_entry() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &[]).await;
    let description = json_of(send(&issuer.router, TOKEN, "GET", "/v1/openapi.json", json!({})).await).await;
    let (mut expected, mut sessions) = (BTreeSet::new(), 0);
    for (method, route) in routes() {
        let is_session = description["paths"][route][method.as_str().to_lowercase()]["responses"].get("101").is_some();
        // Each request has its own user.
        let user: &'static str = format!("{method} {route}").leak();
        let path: Vec<&str> = route.split('/').map(|part| if part.starts_with('{') { "x" } else { part }).collect();
        let mut request = Request::builder().method(method.clone()).uri(format!("{}?unknown=1", path.join("/")));
        if is_session {
            request = request.header("upgrade", "rialto-session");
            sessions += 1;
        }
        let request = request.extension(Transport::Socket(user)).body(Body::empty()).unwrap();
        issuer.router.clone().oneshot(request).await.unwrap();
        if is_session || EXPORTS.contains(&user) || (method != Method::GET && !HARMLESS.contains(&user)) {
            expected.insert(user);
        }
    }
    let all = entries(&issuer, TOKEN, "").await;
    let recorded: BTreeSet<&str> = all.iter().map(|entry| entry["user"].as_str().unwrap()).collect();
    let differences: Vec<_> = recorded.symmetric_difference(&expected).collect();
    assert!(differences.is_empty(), "only recorded or only expected: {differences:?}");
    assert!(all.len() == expected.len() && sessions >= 7, "{} entries, {sessions} sessions", all.len());
}

#[tokio::test]
async fn an_admin_sees_only_the_own_namespace_and_no_secret() {
    let issuer = Issuer::found(&TestMesh::default(), 1, 4, &["own", "other"]).await;
    let ada = issuer.token(json!({"user": "ada", "role": "admin", "namespaces": ["own"]})).await;
    let bob = issuer.token(json!({"user": "bob", "role": "viewer", "namespaces": ["other"]})).await;
    let call =
        async |token: &str, method, path: &str, body| send(&issuer.router, token, method, path, body).await.status();
    assert_eq!(call(&ada, "PUT", "/v1/secrets/shop%2Fkey", json!({"hunter2": "hunter2"})).await, 400);
    for _ in 0..3 {
        assert_eq!(call(&bob, "GET", "/v1/apps?namespace=own", json!({})).await, 403);
    }
    assert_eq!(call(&bob, "GET", "/v1/audit", json!({})).await, 403);
    assert_eq!(call(TOKEN, "DELETE", &format!("/v1/tokens/{bob}"), json!({})).await, 200);
    assert_eq!(call(&bob, "GET", "/v1/status", json!({})).await, 401);
    assert_eq!(call("hunter2", "GET", "/hunter2", json!({})).await, 401);
    assert_eq!(call("hunter2", "DELETE", "/v1/tokens/hunter2", json!({})).await, 401);
    // The peer that forwards a request records it.
    let request =
        forwarded(Request::post("/v1/tasks/x/restart"), &ada, "own").extension(Transport::Mesh(PeerId([7; 32])));
    issuer.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap();

    let own = ["token own tokens.create ada ok", "ada own secrets.set shop/key failed"];
    for query in ["", "all=true"] {
        assert_eq!(lines(&entries(&issuer, &ada, query).await), own);
    }
    assert_eq!(lines(&entries(&issuer, TOKEN, "namespace=own&app=shop").await), own[1..]);
    let other = entries(&issuer, TOKEN, "namespace=other").await;
    let expected = [
        "token other tokens.create bob ok",
        "bob other apps.read  refused",
        "bob other audit.read  refused",
        "token other tokens.remove bob ok",
        "bob other status.read  refused",
    ];
    assert_eq!(lines(&other), expected);
    assert_eq!((&other[1]["count"], &other[4]["detail"]), (&json!(3), &json!("the API token was revoked")));
    let all = entries(&issuer, TOKEN, "").await;
    assert_eq!(lines(&all)[7..], ["- - unknown  refused", "- - tokens.remove (hidden) refused"]);
    let text = json!(all).to_string();
    assert!(!text.contains("hunter2") && !text.contains(&bob[..30]), "{text}");
}
