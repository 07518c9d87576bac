//! What an overloaded peer refuses and accepts, and how it reports the overload.

use http_body_util::BodyExt;
use rialto_node::driver::Channels;
use rialto_node::identity::Identity;
use rialto_protocol::base::ids::{ChangeId, PeerId};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::fixture::TestApi;
use crate::driver::TestPeer;

const WARNING: &str = "is overloaded and refuses new work";
const SHOP: &str = "/v1/apps/shop";

/// A peer with the real driver. Both APIs reach its brain, and one of them sees it overloaded.
struct Setup {
    calm: TestApi,
    busy: TestApi,
    peer: TestPeer,
    _data: TempDir,
}

impl Setup {
    async fn new() -> Self {
        let data = tempfile::tempdir().unwrap();
        let peer = TestPeer::begin(data.path()).await;
        let me = Identity::load_or_create(data.path()).unwrap().peer();
        let calm = TestApi::of_handle(peer.handle.clone(), me);
        let busy = TestApi::of_handle(peer.handle.as_overloaded(4_500), me);
        Self { calm, busy, peer, _data: data }
    }

    async fn refuses(&self, method: &str, path: &str, body: Value) {
        let (status, response) = self.busy.send(method, path, body.to_string()).await;
        let text = response.to_string();
        assert_eq!(status, 429, "{method} {path} {body}: {text}");
        assert!(text.contains("\"busy\"") && text.contains(WARNING) && text.contains("use another peer"), "{text}");
    }

    async fn shop(&self) -> Value {
        accept(&self.busy, "GET", SHOP, Value::Null).await["spec"]["services"].take()
    }
}

async fn accept(api: &TestApi, method: &str, path: &str, body: Value) -> Value {
    let (status, response) = api.send(method, path, body.to_string()).await;
    assert_eq!(status, 200, "{method} {path} {body}: {response}");
    response
}

fn change() -> String {
    ChangeId(*uuid::Uuid::now_v7().as_bytes()).hex()
}

fn service(command: &str, replicas: u32) -> Value {
    json!({ "image": "host", "command": [command], "replicas": replicas })
}

fn deploy(services: Value) -> Value {
    json!({ "change": change(), "spec": { "services": services } })
}

fn with_secrets(services: Value, secrets: Value) -> Value {
    json!({ "change": change(), "spec": { "services": services }, "secrets": secrets })
}

fn action(name: &str) -> String {
    format!("{SHOP}/{name}?change={}", change())
}

fn scale(replicas: u32) -> Value {
    json!({ "change": change(), "service": "web", "replicas": replicas })
}

#[tokio::test]
async fn the_status_and_the_metrics_report_an_overload() {
    let setup = Setup::new().await;
    for (api, is_overloaded) in [(&setup.calm, false), (&setup.busy, true)] {
        let status = accept(api, "GET", "/v1/status", Value::Null).await;
        assert_eq!(status["warnings"].to_string().contains(WARNING), is_overloaded, "{status}");

        let body = api.respond("GET", "/metrics", String::new()).await.into_body().collect().await.unwrap();
        let metrics = String::from_utf8(body.to_bytes().to_vec()).unwrap();
        let value = |name: &str| {
            let line = metrics.lines().find(|line| line.starts_with(name)).expect(name);
            line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
        };
        assert_eq!(value("rialto_peer_overloaded"), f64::from(u8::from(is_overloaded)));
        if is_overloaded {
            assert_eq!(value("rialto_peer_delay_seconds"), 4.5);
        }
    }
    setup.peer.end().await;
}

#[tokio::test]
async fn the_health_check_reports_a_brain_that_hangs() {
    // No driver serves these channels.
    let channels = Channels::new();
    let api = TestApi::of_handle(channels.handle.clone(), PeerId([1; 32]));

    let answered = tokio::time::timeout(std::time::Duration::from_secs(60), api.get("/v1/healthz")).await;
    let (status, response) = answered.expect("the health check hangs too");
    assert_eq!(status, 503, "{response}");
    assert!(response.to_string().contains("did not respond in time"), "{response}");
}

#[tokio::test]
async fn new_work_is_refused_and_changes_nothing() {
    let setup = Setup::new().await;
    let stopped = service("v1", 0);
    accept(&setup.calm, "PUT", SHOP, deploy(json!({ "web": service("v1", 2), "db": stopped }))).await;
    let before = setup.shop().await;

    for services in [
        json!({ "web": service("v2", 2) }),
        json!({ "web": service("v2", 1) }),
        json!({ "web": service("v1", 3) }),
        json!({ "web": service("v1", 1), "db": service("v1", 1) }),
        json!({ "web": service("v1", 1), "cache": service("v1", 1) }),
    ] {
        setup.refuses("PUT", SHOP, deploy(services.clone())).await;
        setup.refuses("POST", &format!("{SHOP}/deploy"), with_secrets(services, json!({}))).await;
    }
    let secrets = json!({ "key": { "value": "bmV3" } });
    setup.refuses("POST", &format!("{SHOP}/deploy"), with_secrets(json!({ "web": service("v1", 2) }), secrets)).await;
    setup.refuses("POST", &format!("{SHOP}/scale"), scale(3)).await;
    setup.refuses("POST", &action("restart"), Value::Null).await;
    setup.refuses("POST", &action("start"), Value::Null).await;
    setup.refuses("POST", &format!("{SHOP}/run"), json!({ "change": change(), "service": "web" })).await;
    assert_eq!(setup.shop().await, before);

    let mut other = deploy(json!({ "web": service("v1", 1) }));
    setup.refuses("PUT", "/v1/apps/other", other.clone()).await;
    other["app"] = "other".into();
    setup.refuses("POST", "/v1/runs", other).await;
    assert_eq!(setup.busy.get("/v1/apps/other").await.0, 404);
    setup.peer.end().await;
}

#[tokio::test]
async fn a_request_that_adds_no_work_is_accepted() {
    let setup = Setup::new().await;
    let busy = &setup.busy;
    let first = deploy(json!({ "web": service("v1", 4) }));
    let second = json!({ "web": service("v2", 4), "db": service("v1", 1) });
    accept(&setup.calm, "PUT", SHOP, first.clone()).await;
    accept(&setup.calm, "PUT", SHOP, deploy(second.clone())).await;

    // The repeated deploy differs from the app by now.
    accept(busy, "PUT", SHOP, first.clone()).await;
    assert_eq!(accept(busy, "PUT", SHOP, deploy(second)).await["changed"], false);
    accept(busy, "POST", &action("start"), Value::Null).await;

    accept(busy, "POST", &format!("{SHOP}/deploy"), with_secrets(json!({ "web": service("v2", 3) }), json!({}))).await;
    let shrunk = setup.shop().await;
    assert_eq!((&shrunk["web"]["replicas"], &shrunk["db"]), (&json!(3), &Value::Null));

    accept(busy, "POST", &format!("{SHOP}/scale"), scale(2)).await;
    assert_eq!(setup.shop().await["web"]["replicas"], 2);

    accept(busy, "POST", &format!("{SHOP}/rollback"), json!({ "change": change(), "to": first["change"] })).await;
    assert_eq!(setup.shop().await["web"]["command"], json!(["v1"]));

    accept(busy, "POST", &action("stop"), Value::Null).await;
    assert_eq!(setup.shop().await["web"]["replicas"], 0);

    accept(busy, "DELETE", &format!("{SHOP}?change={}", change()), Value::Null).await;
    assert_eq!(busy.get(SHOP).await.0, 404);

    let machines = accept(busy, "GET", "/v1/machines", Value::Null).await;
    let drain = format!("/v1/machines/{}/drain", machines["machines"][0]["name"].as_str().unwrap());
    assert_eq!(accept(busy, "POST", &drain, Value::Null).await["draining"], true);
    setup.peer.end().await;
}

#[tokio::test]
async fn an_upload_follows_the_same_rule() {
    let setup = Setup::new().await;
    let upload = |replicas: u32| {
        let text =
            format!("name: shop\nservices: {{web: {{image: host, command: v1, deploy: {{replicas: {replicas}}}}}}}");
        json!({ "change": change(), "upload": { "files": [{ "path": "compose.yaml", "text": text }] } })
    };
    let path = "/v1/compose/deploy";

    setup.refuses("POST", path, upload(2)).await;
    accept(&setup.calm, "POST", path, upload(2)).await;
    setup.refuses("POST", path, upload(3)).await;
    assert_eq!(accept(&setup.busy, "POST", path, upload(2)).await["changed"], false);
    assert_eq!(accept(&setup.busy, "POST", path, upload(1)).await["changed"], true);
    setup.peer.end().await;
}

#[tokio::test]
async fn a_framework_can_repeat_and_reduce_its_work_but_not_add_to_it() {
    let setup = Setup::new().await;
    let framework = "/v1/frameworks/fw";
    let epoch = accept(&setup.busy, "PUT", framework, json!({ "failover_seconds": 600 })).await["epoch"].take();
    let template = json!({ "image": "host", "command": ["wait"] });

    let tasks = format!("{framework}/tasks");
    let submit = |id: &str| json!({ "epoch": epoch, "tasks": [{ "id": id, "template": template }] });
    accept(&setup.calm, "POST", &tasks, submit("a")).await;
    accept(&setup.busy, "POST", &tasks, submit("a")).await;
    setup.refuses("POST", &tasks, submit("b")).await;

    let group = format!("{framework}/groups/workers");
    let resize = |want: u32| json!({ "epoch": epoch, "template": template, "want": want });
    accept(&setup.calm, "PUT", &group, resize(2)).await;
    setup.refuses("PUT", &group, resize(3)).await;
    accept(&setup.busy, "PUT", &group, resize(2)).await;
    accept(&setup.busy, "PUT", &group, resize(1)).await;

    accept(&setup.busy, "DELETE", &format!("{tasks}/a"), Value::Null).await;
    accept(&setup.busy, "DELETE", framework, Value::Null).await;
    setup.peer.end().await;
}
