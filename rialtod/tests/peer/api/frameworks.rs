//! The framework API: its errors, its event streams, and the other views of a framework's tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::Request;
use axum::response::Response;
use futures::StreamExt;
use rialto_node::api::{Credential, Transport};
use rialto_protocol::model::access::{Role, Scope};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::fixture::TestApi;
use super::fixture::cluster::{Peer, TestMesh};

const TIMEOUT: Duration = Duration::from_secs(60);
const PATH: &str = "/v1/frameworks/fw";

/// An open framework on a single peer.
struct Framework {
    api: TestApi,
    epoch: u64,
}

impl Framework {
    async fn open(failover_seconds: u64) -> Self {
        let api = TestApi::of_peer(&Peer::found(&TestMesh::default(), 4).await);
        let mut framework = Self { api, epoch: 0 };
        let opened = framework.done("PUT", "", json!({ "failover_seconds": failover_seconds })).await;
        framework.epoch = opened["epoch"].as_u64().unwrap();
        framework
    }

    async fn send(&self, method: &str, rest: &str, body: Value) -> (u16, Value) {
        self.api.send(method, &format!("{PATH}{rest}"), body.to_string()).await
    }

    async fn done(&self, method: &str, rest: &str, body: Value) -> Value {
        let (status, response) = self.send(method, rest, body).await;
        assert_eq!(status, 200, "{method} {rest}: {response}");
        response
    }

    async fn submit(&self, tasks: Value) -> Value {
        self.done("POST", "/tasks", json!({ "epoch": self.epoch, "tasks": tasks })).await
    }

    async fn events(&self, query: &str) -> Stream {
        Stream::of(self.api.respond("GET", &format!("{PATH}/events?{query}"), String::new()).await)
    }

    /// Sends `GET` as a task with a role. Cancelling `ended` ends the task.
    async fn get_as(&self, role: Role, rest: &str, ended: &CancellationToken) -> Response {
        let task = Credential::of_task(Scope::new("default", "task a.b.1", role), ended.clone());
        let request = Request::get(format!("{PATH}{rest}")).extension(Transport::Socket("root")).extension(task);
        self.api.router.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
    }
}

struct Stream {
    chunks: BodyDataStream,
    unread: Vec<u8>,
}

impl Stream {
    fn of(response: Response) -> Self {
        assert_eq!(response.status(), 200);
        Self { chunks: response.into_body().into_data_stream(), unread: Vec::new() }
    }

    /// The next line, or `None` at the end. A heartbeat is `null`.
    async fn line(&mut self) -> Option<Value> {
        loop {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.unread.drain(..=end).collect();
                return Some(if end == 0 { Value::Null } else { serde_json::from_slice(&line).unwrap() });
            }
            self.unread.extend(self.chunks.next().await?.unwrap());
        }
    }

    async fn find(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Value {
        let search = async {
            loop {
                let line = self.line().await.expect("the stream ended");
                if is_wanted(&line) {
                    return line;
                }
                assert!(line["failed"].is_null(), "{line}");
            }
        };
        timeout(TIMEOUT, search).await.expect("the line arrives")
    }

    async fn rest(mut self) -> Vec<Value> {
        let mut lines = Vec::new();
        while let Some(line) = timeout(TIMEOUT, self.line()).await.expect("the stream ends") {
            lines.extend(Some(line).filter(|line| !line.is_null()));
        }
        lines
    }
}

fn task(id: &str, command: &[&str]) -> Value {
    json!({ "id": id, "template": { "image": "host" }, "command": command })
}

/// A task that no machine can run.
fn huge(id: &str) -> Value {
    json!({ "id": id, "template": { "image": "host", "reservations": { "cpu_millis": 64_000 } } })
}

#[tokio::test]
async fn invalid_calls_are_refused_and_create_nothing() {
    let framework = Framework::open(600).await;
    let epoch = framework.epoch;
    let batch = |last: Value| json!({ "epoch": epoch, "tasks": [task("good", &[]), last] });
    let group = |template: Value| json!({ "epoch": epoch, "want": 1, "template": template });
    let too_many: Vec<Value> = (0..1_001).map(|id| task(&id.to_string(), &[])).collect();
    let cases = [
        ("PUT", "", json!({ "failover_seconds": 0 }), 400, "failover_seconds"),
        ("PUT", "", json!({ "failover_seconds": u64::MAX }), 400, "failover_seconds"),
        ("PUT", "", json!({ "failover_seconds": 5, "epochs": 1 }), 400, "epochs"),
        ("PUT", "_X!", json!({ "failover_seconds": 5 }), 400, "framework"),
        ("POST", "/tasks", json!("text"), 400, "invalid JSON body"),
        ("POST", "/tasks", json!({ "tasks": [] }), 400, "epoch"),
        ("POST", "/tasks", json!({ "epoch": epoch, "tasks": too_many }), 400, "1000"),
        ("POST", "/tasks", batch(task("a.b", &[])), 400, "id"),
        ("POST", "/tasks", batch(task("a", &["x\0"])), 400, "null character"),
        ("POST", "/tasks", batch(json!({ "id": "a" })), 400, "template"),
        ("POST", "/tasks", batch(json!({ "id": "a", "template": { "image": ".." } })), 400, "tasks[1].template.image"),
        ("POST", "/tasks", batch(json!({ "id": "a", "template": { "image": "host", "cpus": 1 } })), 400, "cpus"),
        ("PUT", "/groups/g", group(json!({ "image": "host", "limits": { "gpu": 1 } })), 400, "template.limits.gpu"),
        ("PUT", "/groups/g.h", group(json!({ "image": "host" })), 400, "group"),
        ("DELETE", "/tasks/a?grace=-1", Value::Null, 400, "grace"),
        ("DELETE", "/tasks/a?grace=NaN", Value::Null, 400, "grace"),
        ("DELETE", "/tasks/a", Value::Null, 404, "not found"),
        ("POST", "/ack", json!({ "epoch": epoch, "cursor": "?" }), 400, "cursor"),
        ("GET", "/events?after=%3F", Value::Null, 400, "cursor"),
        ("GET", "2/events", Value::Null, 404, "fw2"),
        ("GET", "2", Value::Null, 404, "fw2"),
    ];
    let mut wrong = Vec::new();
    for (method, rest, body, status, part) in cases {
        let (found, error) = framework.send(method, rest, body).await;
        if found != status || !format!("{} {}", error["message"], error["where"]).contains(part) {
            wrong.push(format!("{method} {rest}, expected {status} with {part}: {found} {error}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    let detail = framework.done("GET", "", Value::Null).await;
    assert_eq!((&detail["tasks"], &detail["groups"], &detail["epoch"]), (&json!([]), &json!([]), &json!(epoch)));
}

#[tokio::test]
async fn a_template_cannot_exceed_the_callers_role_or_the_namespaces_policy() {
    let framework = Framework::open(600).await;
    let deployer = Credential::of_task(Scope::new("default", "task a.b.1", Role::Deployer), CancellationToken::new());
    let body = json!({ "epoch": framework.epoch, "want": 1, "template": { "image": "host", "api": "admin" } });
    let request = Request::put(format!("{PATH}/groups/g")).extension(Transport::Socket("root")).extension(deployer);
    let response = framework.api.router.clone().oneshot(request.body(Body::from(body.to_string())).unwrap()).await;
    assert_eq!(response.unwrap().status(), 403);

    assert_eq!(framework.api.send("POST", "/v1/namespaces", json!({ "name": "shop" }).to_string()).await.0, 200);
    assert_eq!(framework.send("GET", "?namespace=shop", Value::Null).await.0, 404);
    let opened = framework.done("PUT", "?namespace=shop", json!({ "failover_seconds": 60 })).await;
    let batch = json!({ "epoch": opened["epoch"], "tasks": [task("a", &[])] });
    assert_eq!(framework.send("POST", "/tasks?namespace=shop", batch).await.0, 403);
}

#[tokio::test]
async fn a_takeover_ends_the_older_epoch_and_an_old_cursor_is_refused() {
    let framework = Framework::open(600).await;
    let old = framework.epoch;
    let mut events = framework.events(&format!("follow&epoch={old}")).await;
    let tasks = json!([task("short", &["exit:3"]), task("long", &["wait"])]);
    assert_eq!(framework.submit(tasks.clone()).await["created"], 2);
    let first = events.find(|line| !line.is_null()).await;
    let end = events.find(|line| line["finished"] == true).await;
    assert_eq!((&end["id"], &end["exit_code"], &end["cause"]), (&json!("short"), &json!(3), &json!("exited")));
    assert_eq!(framework.submit(tasks).await["created"], 0);

    let new = framework.done("PUT", "", json!({ "failover_seconds": 600 })).await["epoch"].as_u64().unwrap();
    assert!(new > old);
    assert_eq!(events.rest().await.last().unwrap()["failed"]["where"], "epoch");
    for (method, rest, body) in [
        ("PUT", String::new(), json!({ "failover_seconds": 600, "epoch": old })),
        ("POST", "/tasks".into(), json!({ "epoch": old, "tasks": [task("late", &[])] })),
        ("POST", "/ack".into(), json!({ "epoch": old, "cursor": end["cursor"] })),
        ("DELETE", format!("/tasks/long?epoch={old}"), Value::Null),
        ("DELETE", format!("?epoch={old}"), Value::Null),
        ("GET", format!("/events?epoch={old}"), Value::Null),
    ] {
        let (status, error) = framework.send(method, &rest, body).await;
        assert_eq!((status, &error["where"]), (409, &json!("epoch")), "{method} {rest}: {error}");
    }

    // The successor receives the events that were not acknowledged.
    assert!(framework.events("").await.rest().await.contains(&end));
    framework.done("POST", "/ack", json!({ "epoch": new, "cursor": end["cursor"] })).await;
    let after = format!("/events?after={}", first["cursor"].as_str().unwrap());
    let (status, error) = framework.send("GET", &after, Value::Null).await;
    assert!(status == 409 && error["message"].as_str().unwrap().contains("list again"), "{error}");
    let listed = framework.done("GET", "", Value::Null).await;
    assert_eq!((listed["tasks"].as_array().unwrap().len(), &listed["tasks"][0]["id"]), (1, &json!("long")));

    let events = framework.events(&format!("follow&after={}", listed["cursor"].as_str().unwrap())).await;
    framework.done("DELETE", "", Value::Null).await;
    let last = events.rest().await.pop().unwrap();
    assert_eq!((&last["id"], &last["finished"], &last["cause"]), (&json!("long"), &json!(true), &json!("killed")));
}

#[tokio::test]
async fn a_reader_that_stops_delays_nothing_and_misses_nothing() {
    let framework = Framework::open(600).await;
    let mut stalled = framework.events("follow").await;
    let mut accepted = 0;
    let refusal = loop {
        let tasks: Vec<Value> = (accepted..accepted + 1_000).map(|id| huge(&id.to_string())).collect();
        match framework.send("POST", "/tasks", json!({ "epoch": framework.epoch, "tasks": tasks })).await {
            (200, _) if accepted < 10_000 => accepted += 1_000,
            other => break other,
        }
    };
    assert_eq!((accepted, refusal.0, &refusal.1["code"]), (10_000, 429, &json!("busy")), "{refusal:?}");
    let mut ids = BTreeSet::new();
    for _ in 0..accepted {
        ids.insert(stalled.find(|line| !line.is_null()).await["id"].to_string());
    }
    assert_eq!(ids.len(), accepted);
}

#[tokio::test]
async fn only_the_reads_of_a_deployer_keep_a_framework_alive() {
    let framework = Framework::open(2).await;
    let (ended, never) = (CancellationToken::new(), CancellationToken::new());
    let viewer = Stream::of(framework.get_as(Role::Viewer, "/events?follow", &never).await);
    let mut deployer = Stream::of(framework.get_as(Role::Deployer, "/events?follow", &ended).await);
    for _ in 0..2 {
        deployer.find(Value::is_null).await;
    }
    assert_eq!(framework.send("GET", "?passive", Value::Null).await.0, 200);

    ended.cancel();
    assert_eq!(deployer.rest().await.last().unwrap()["failed"]["code"], "unauthorized");
    let expiry = async {
        while framework.get_as(Role::Viewer, "", &never).await.status() == 200 {
            framework.send("GET", "?passive", Value::Null).await;
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, expiry).await.expect("the framework expires");
    viewer.rest().await;
}

#[tokio::test]
async fn tasks_appear_in_the_views_of_tasks_but_a_framework_is_not_an_app() {
    let framework = Framework::open(600).await;
    let (api, mut events) = (&framework.api, framework.events("follow").await);
    let group = json!({ "epoch": framework.epoch, "want": 1, "template": { "image": "host", "command": ["wait"] } });
    framework.done("PUT", "/groups/pool", group).await;
    events.find(|line| line["state"] == "running").await;
    framework.submit(json!([huge("big"), task("done", &["out:hello"])])).await;
    events.find(|line| line["finished"] == true).await;

    let states = async |query: &str| -> Vec<String> {
        let rows = api.get(&format!("/v1/tasks{query}")).await.1["tasks"].as_array().unwrap().clone();
        assert!(rows.iter().all(|row| row["outdated"] != true), "{rows:?}");
        let state = |row: &Value| format!("{} {}", row["slot"].as_str().unwrap(), row["state"].as_str().unwrap());
        rows.iter().map(state).collect::<BTreeSet<String>>().into_iter().collect()
    };
    assert_eq!(states("").await, ["big pending", "done exited", "pool-1 running"]);
    assert_eq!(states("?app=fw&service=pool").await, ["pool-1 running"]);
    assert_eq!(states("?app=fw&service=big").await, ["big pending"]);
    assert_eq!(api.get("/v1/tasks/fw.done?wait=finished").await.1["exit_code"], 0);
    let output = api.lines("/v1/logs/fw.done?follow").await.collect::<Vec<Value>>().await;
    assert!(output.iter().any(|line| line["output"]["data"] == "aGVsbG8="), "{output:?}");
    let explained = api.get("/v1/explain/fw.big").await.1;
    assert_eq!(explained["services"][0]["waiting"], 1, "{explained}");
    assert_eq!(explained["services"][0]["machines"][0]["code"], "too-small", "{explained}");
    // Usage counts a pending task only after its first auction.
    let counted = async {
        while api.get("/v1/usage").await.1["namespaces"][0]["pending_tasks"] != 1 {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, counted).await.unwrap();
    assert_eq!(api.send("POST", "/v1/tasks/fw.pool-1/restart", String::new()).await.0, 409);

    assert_eq!(api.get("/v1/apps").await.1["apps"], json!([]));
    for path in ["/v1/apps/fw", "/v1/apps/fw/history", "/v1/apps/fw/rollout"] {
        assert_eq!(api.get(path).await.0, 404, "{path}");
    }

    // A follower of the whole framework also receives the output of later tasks.
    let mut followed = api.lines("/v1/logs/fw?follow").await;
    framework.done("DELETE", "/tasks/big", Value::Null).await;
    framework.done("DELETE", "/tasks/pool-1?grace=0.5", Value::Null).await;
    events.find(|line| line["id"] == "pool-1" && line["finished"] == true).await;
    framework.submit(json!([task("later", &["out:later"])])).await;
    while timeout(TIMEOUT, followed.next()).await.unwrap().unwrap()["output"]["data"] != "bGF0ZXI=" {}
}
