//! Tests runs, logs, waits and event streams with real brains, locally and across machines.

use std::pin::pin;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::Request as HttpRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{Stream, StreamExt};
use rialto_node::api::{Identity, Transport};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::fixture::cluster::{Peer, TestMesh};
use super::fixture::{Lines, TestApi};

fn change() -> String {
    ChangeId(*uuid::Uuid::now_v7().as_bytes()).hex()
}

fn service(image: &str, command: &[&str], restart: &str, replicas: u32) -> Value {
    json!({"services": {"web": {"image": image, "command": command, "restart": restart, "replicas": replicas}}})
}

fn run_body(name: &str, command: &[&str]) -> String {
    json!({"app": name, "change": change(), "spec": service("host", command, "no", 1)}).to_string()
}

fn text_of(line: &Value) -> Option<String> {
    let data = STANDARD.decode(line["output"]["data"].as_str()?).unwrap();
    Some(format!("{}:{}", line["output"]["stream"].as_str().unwrap(), String::from_utf8(data).unwrap()))
}

async fn rest(mut lines: Lines) -> Vec<Value> {
    let mut all = Vec::new();
    while let Ok(line) = tokio::time::timeout(Duration::from_secs(20), lines.next()).await {
        match line {
            Some(line) => all.push(line),
            None => return all,
        }
    }
    panic!("the stream does not end after {all:#?}");
}

/// Starts a founder with `founder_cpus` cores and a second machine with four.
async fn two(founder_cpus: u64) -> (TestApi, TestApi, Peer, Peer) {
    let mesh = TestMesh::default();
    let first = Peer::found(&mesh, founder_cpus).await;
    let second = first.join(2, 4).await;
    (TestApi::of_peer(&first), TestApi::of_peer(&second), first, second)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_streams_its_output_and_exit_in_one_response() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let body = run_body("job", &["out:one", "err:two", "exit:3"]);
    let lines = rest(server.lines_of("POST", "/v1/runs?follow=true", body.clone()).await).await;
    let printed: Vec<String> = lines.iter().filter_map(text_of).collect();
    assert_eq!(printed, ["stdout:one", "stderr:two"]);
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["state"], &last["exit_code"]), (&json!("exited"), &json!(3)), "{lines:?}");
    // A repeated request does not run again and returns the same output.
    let again = rest(server.lines_of("POST", "/v1/runs?follow=true", body).await).await;
    assert_eq!(again.iter().filter_map(text_of).collect::<Vec<_>>(), printed);
    assert_eq!(again.last().unwrap()["state"]["attempt"], last["attempt"]);
    // Another run with that name is rejected until the first is removed. It then shows only its own output.
    assert_eq!(server.send("POST", "/v1/runs", run_body("job", &["out:other"])).await.0, 409);
    assert_eq!(server.send("DELETE", &format!("/v1/apps/job?change={}", change()), String::new()).await.0, 200);
    let lines = rest(server.lines_of("POST", "/v1/runs?follow=true", run_body("job", &["out:other"])).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:other"], "{lines:?}");
    assert_eq!(lines.last().unwrap()["state"]["exit_code"], 0, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_ends_when_it_is_stopped_or_removed() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    for (name, method, path, body) in [
        ("job", "DELETE", format!("/v1/apps/job?change={}", change()), String::new()),
        ("jog", "POST", "/v1/apps/jog/scale".into(), json!({"change": change(), "replicas": 0}).to_string()),
    ] {
        let mut lines =
            server.lines_of("POST", "/v1/runs?follow=true", run_body(name, &["out:begun", "wait", "out:done"])).await;
        while text_of(&lines.next().await.unwrap()).is_none() {}
        assert_eq!(server.send(method, &path, body).await.0, 200);
        let lines = rest(lines).await;
        let last = &lines.last().unwrap()["state"];
        assert_eq!((&last["state"], &last["exit_code"]), (&json!("stopped"), &json!(143)), "{lines:?}");
        assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:done"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn run_that_cannot_start_or_fit_reports_why() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let body = json!({"app": "job", "change": change(), "spec": service("broken", &[], "no", 1)});
    let (status, answer) = server.send("POST", "/v1/runs?follow=true", body.to_string()).await;
    assert_eq!((status, &answer["where"]), (422, &json!("spec.services.web.image")), "{answer}");
    let image = Request::Image {
        name: "broken:latest".into(),
        digest: "sha256:00".into(),
        bytes: 1,
        layers: Vec::new(),
        present: true,
        brought: true,
    };
    peer.handle.request(image).await.unwrap();
    let lines = rest(server.lines_of("POST", "/v1/runs?follow=true", body.to_string()).await).await;
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["state"], &last["reason"]), (&json!("failed"), &json!("no such image")), "{lines:?}");
    let mut body = json!({"app": "big", "change": change(), "spec": service("host", &[], "no", 1)});
    body["spec"]["services"]["web"]["reservations"] = json!({"cpu_millis": 64_000});
    let (status, answer) = server.send("POST", "/v1/runs?follow=true", body.to_string()).await;
    assert_eq!((status, &answer["code"]), (422, &json!("unplaceable")));
    assert!(answer["message"].as_str().unwrap().contains("64 cores"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_image_is_fetched_from_machines_that_have_its_name() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let other = peer.join(2, 4).await;
    let _other_server = TestApi::of_peer(&other);
    let server = TestApi::of_peer(&peer);
    for digest in ["sha256:01", "sha256:02"] {
        for holder in [&peer, &other] {
            let (name, digest, layers) = ("web:latest".into(), digest.into(), Vec::new());
            let image = Request::Image { name, digest, bytes: 1, layers, present: true, brought: true };
            holder.handle.request(image).await.unwrap();
        }
    }
    for holder in [&peer, &other] {
        let mut changes = holder.handle.changes();
        loop {
            let builds = holder.handle.read(|brain, now| brain.view(now).image_builds("web")).await.unwrap();
            if builds.iter().any(|build| build.digest == "sha256:02" && build.holders.len() == 2) {
                break;
            }
            tokio::time::timeout(Duration::from_secs(20), changes.changed()).await.unwrap().unwrap();
        }
    }

    // The machine that runs the task is not among its own sources.
    let mut body: Value = serde_json::from_str(&run_body("job", &["holders"])).unwrap();
    body["spec"]["services"]["web"]["image"] = "web".into();
    body["spec"]["services"]["web"]["image_digest"] = "sha256:01".into();
    let lines = rest(server.lines_of("POST", "/v1/runs?follow=true", body.to_string()).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:1"], "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn image_name_is_resolved_only_once() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let deploy = async |image: &str, more: Value| {
        let mut body = json!({"change": change(), "spec": service(image, &["wait"], "always", 1)});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        server.send("PUT", "/v1/apps/shop", body.to_string()).await.1
    };
    let held = async || server.get("/v1/apps/shop").await.1["spec"]["services"]["web"]["image_digest"].clone();
    let first = deploy("r.example/web:1", json!({})).await;
    assert_eq!((&first["changed"], &first["remarks"]), (&json!(true), &Value::Null), "{first}");
    let digest = held().await;
    assert!(digest.as_str().unwrap().starts_with("sha256:"));
    let body = json!({"spec": service("r.example/web:1", &["wait"], "always", 1)});
    let received = server.send("POST", "/v1/apps/shop/images", body.to_string()).await.1;
    assert_eq!(received["digests"], json!({}), "an unchanged name is not resolved again");
    assert_eq!(deploy("r.example/web:1", json!({})).await["changed"], false);
    assert_eq!(deploy("r.example/web:1", json!({"resolve": true})).await["changed"], true);
    assert_ne!(held().await, digest);
    // An unreachable registry does not fail the deploy, and running tasks stay unchanged.
    let gone = deploy("gone.example/web:1", json!({})).await;
    assert!(gone["changed"] == true && gone["remarks"][0].as_str().unwrap().contains("no connection"), "{gone}");
    assert_eq!(held().await, Value::Null);
    assert_eq!(deploy("gone.example/web:1", json!({})).await["changed"], false);
    assert_eq!(deploy("gone.example/web:1", json!({"resolve": true})).await["code"], "unreachable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_lookup_that_was_asked_for_never_keeps_the_older_image() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);

    for (app, image, code, cause) in [
        ("a", "r.example/web:private", "unreachable", "access denied"),
        ("b", "r.example/web:slow", "unreachable", "timed out"),
        ("c", "r.example/web:typo", "unplaceable", "not found in the registry"),
        ("d", "gone.example/web:1", "unreachable", "no connection"),
    ] {
        let path = format!("/v1/apps/{app}");
        let spec = service(image, &["wait"], "always", 1);
        let mut always = spec.clone();
        always["services"]["web"]["pull"] = "always".into();

        // There is no older image yet, so the tasks must pull.
        let body = json!({"change": change(), "spec": spec, "resolve": true});
        assert_eq!(server.send("PUT", &path, body.to_string()).await.1["changed"], true);

        for (spec, resolve) in [(&spec, true), (&always, false)] {
            let body = json!({"spec": spec, "resolve": resolve});
            let planned = server.send("POST", &format!("{path}/images"), body.to_string()).await.1;
            let body = json!({"change": change(), "spec": spec, "resolve": resolve});
            let deployed = server.send("PUT", &path, body.to_string()).await.1;

            for response in [planned, deployed] {
                assert_eq!(response["code"], code, "{response}");
                assert!(response["message"].as_str().unwrap().contains(cause), "{response}");
            }
        }
    }

    // An imported image need not be in its registry.
    assert_eq!(server.send("POST", "/v1/images?name=r.example%2Fweb%3Atypo", "x".repeat(1_000)).await.0, 200);
    let body = json!({"spec": service("r.example/web:typo", &["wait"], "always", 1), "resolve": true});
    assert_eq!(server.send("POST", "/v1/apps/c/images", body.to_string()).await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_image_resolves_to_the_default_registry() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let deploy = async |image: &str| {
        let body = json!({"change": change(), "spec": service(image, &["wait"], "always", 1)});
        let answer = server.send("PUT", "/v1/apps/shop", body.to_string()).await.1;
        (answer, server.get("/v1/apps/shop").await.1["spec"]["services"]["web"].clone())
    };
    let (first, held) = deploy("redis:7").await;
    assert_eq!((&first["changed"], &held["image"]), (&json!(true), &json!("r.example/redis:7")), "{first}");
    assert!(held["image_digest"].as_str().unwrap().starts_with("sha256:"));
    assert_eq!(deploy("redis:7").await.0["changed"], false, "the name is already resolved");
    let body = json!({"spec": service("redis:7", &["wait"], "always", 1)});
    let received = server.send("POST", "/v1/apps/shop/images", body.to_string()).await.1;
    assert_eq!(received["images"], json!({"web": "r.example/redis:7"}), "{received}");
    // An unavailable image keeps its name, because it may still be imported.
    let (gone, held) = deploy("redis-gone").await;
    assert_eq!(held["image"], "redis-gone");
    assert!(gone["remarks"][0].as_str().unwrap().starts_with("no machine has redis-gone,"), "{gone}");
    // A slow registry exists, so the tasks must be able to pull from it.
    assert_eq!(deploy("redis:slow").await.1["image"], "r.example/redis:slow");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_is_not_changed_to_an_image_that_its_registry_lacks() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let spec = |image: &str| service(image, &["wait"], "always", 1);
    let deploy = async |app: &str, spec: &Value, asked: bool| {
        let body = json!({"change": change(), "spec": spec, "asked": asked});
        server.send("PUT", &format!("/v1/apps/{app}"), body.to_string()).await.1
    };
    let typo = spec("r.example/web:typo");
    assert_eq!(deploy("new", &typo, false).await["changed"], true, "a new app has nothing to lose");
    deploy("shop", &spec("r.example/web:1"), false).await;
    let before = server.get("/v1/apps/shop").await.1["spec"].clone();
    let renamed = json!({"services": {"www": typo["services"]["web"]}});
    for (spec, asked) in [(&typo, false), (&typo, true), (&spec("redis:typo"), false), (&renamed, false)] {
        let response = deploy("shop", spec, asked).await;
        assert_eq!(response["code"], "unplaceable", "{spec}: {response}");
    }
    let body = json!({"spec": typo}).to_string();
    assert_eq!(server.send("POST", "/v1/apps/shop/images", body.clone()).await.0, 200, "a plan only has a note");
    assert_eq!(server.send("POST", "/v1/apps/shop/images?check=true", body).await.1["code"], "unplaceable");
    assert_eq!(server.get("/v1/apps/shop").await.1["spec"], before);

    // Other machines may reach the registry, have credentials for it, or have an imported image of that name.
    assert_eq!(server.send("POST", "/v1/images?name=r.example%2Fweb%3Atypo", "x".repeat(1_000)).await.0, 200);
    for image in ["gone.example/web:1", "r.example/web:private", "r.example/web:slow", "r.example/web:typo"] {
        assert_eq!(deploy("shop", &spec(image), false).await["changed"], true, "{image}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_ended_tasks_are_read_a_few_at_a_time() {
    let peer = Peer::found(&TestMesh::default(), 4).await;
    let server = TestApi::of_peer(&peer);
    let body = json!({"change": change(), "spec": service("host", &["out:x"; 9], "no", 15)});
    assert_eq!(server.send("PUT", "/v1/apps/jobs", body.to_string()).await.0, 200);
    assert_eq!(server.get("/v1/apps/jobs/wait?until=finished&timeout_ms=20000").await.0, 200);
    let lines = rest(server.lines("/v1/logs/jobs?follow=true").await).await;
    assert_eq!(lines.iter().filter_map(text_of).count(), 135);
    let most = peer.memory.most_followed();
    assert!((1..=8).contains(&most), "{most}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removed_peer_loses_its_permissions() {
    let (_server, _there, first, second) = two(4).await;
    let mut ends = pin!(Identity::Peer(second.id).departure(&first.handle));
    // The first check happens before the removal, so only a change notification can complete it.
    assert!(futures::poll!(&mut ends).is_pending());
    let removal = Request::Depart { peer: second.id, force: true, last: None };
    first.handle.request(removal).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), ends).await.expect("it ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_on_another_machine_can_be_followed() {
    let (server, _there, _first, second) = two(0).await;
    let lines =
        rest(server.lines_of("POST", "/v1/runs?follow=true", run_body("job", &["out:far", "exit:7"])).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:far"], "{lines:?}");
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["machine"], &last["exit_code"]), (&json!("m2"), &json!(7)), "{lines:?}");
    // Every name of the task works, with and without following.
    let claim = last["claim"].as_str().unwrap();
    for name in ["job", "job.web", "job.web.1", claim, &claim[..8]] {
        for follow in ["false", "true"] {
            let lines = rest(server.lines(&format!("/v1/logs/{name}?follow={follow}")).await).await;
            assert_eq!(
                lines.iter().filter_map(text_of).collect::<Vec<_>>(),
                ["stdout:far"],
                "{name} {follow} {lines:?}"
            );
        }
    }
    // The owning machine filters by time. All this output has the timestamp 0.
    for (part, wanted) in [("since=0", 1), ("since=1", 0), ("until=1", 1), ("until=0", 0)] {
        let lines = rest(server.lines(&format!("/v1/logs/job?{part}")).await).await;
        assert_eq!(lines.iter().filter_map(text_of).count(), wanted, "{part}: {lines:?}");
    }
    // A dead machine causes an error, never an empty success.
    second.mesh.lose(&second.id);
    let (status, answer) = server.send("GET", "/v1/logs/job.web.1", String::new()).await;
    assert_eq!((status, &answer["code"], &answer["where"]), (502, &json!("unreachable"), &json!("m2")), "{answer}");
    let lines = rest(server.lines("/v1/logs/job?follow=true").await).await;
    assert_eq!(lines.last().unwrap()["failed"]["code"], "unreachable", "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn following_resumes_after_the_remote_peer_restarts() {
    let (server, there, _first, second) = two(0).await;
    let body = json!({"change": change(), "spec": service("host", &["out:one", "wait", "out:two"], "always", 1)});
    assert_eq!(server.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    assert_eq!(server.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await.0, 200);
    let mut lines = server.lines("/v1/logs/shop?follow=true").await;
    assert_eq!(text_of(&lines.next().await.unwrap()).as_deref(), Some("stdout:one"));
    there.closing.cancel();
    let _there = TestApi::of_peer(&second);
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(server.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    let lines = rest(lines).await;
    assert_eq!(lines.iter().map(text_of).collect::<Vec<_>>(), [Some("stdout:two".into())], "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_is_waited_for_and_followed_until_it_is_gone() {
    let (server, _there, _first, _second) = two(4).await;
    let body = json!({"change": change(), "spec": service("host", &["out:here", "wait"], "always", 3)});
    assert_eq!(server.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    let (status, answer) = server.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await;
    assert_eq!((status, answer["tasks"].as_array().map(Vec::len)), (200, Some(3)), "{answer}");
    let (status, answer) = server.get("/v1/apps/shop/wait?service=web&until=running&timeout_ms=5000").await;
    assert_eq!((status, answer["tasks"].as_array().map(Vec::len)), (200, Some(3)), "{answer}");
    assert_eq!(server.get("/v1/apps/shop/wait?service=db&until=running&timeout_ms=5000").await.0, 404);
    let (_, answer) = server.get("/v1/tasks?app=shop&service=web&slot=2").await;
    assert_eq!(
        (answer["tasks"][0]["task"].as_str(), answer["tasks"].as_array().map(Vec::len)),
        (Some("shop.web.2"), Some(1))
    );
    assert_eq!(server.get("/v1/tasks?app=shop&slot=2").await.0, 400);
    let (status, task) = server.get("/v1/tasks/shop.web.2?wait=running").await;
    assert_eq!((status, &task["state"]), (200, &json!("running")));
    let (status, answer) = server.get("/v1/tasks/shop.web.2?wait=finished&timeout_ms=50").await;
    assert_eq!((status, &answer["code"]), (504, &json!("timed_out")));
    let past = rest(server.lines("/v1/logs/shop?follow=true&until=1").await).await;
    assert_eq!(past.len(), 3, "a range that ends in the past ends the stream although the tasks still run: {past:?}");
    let mut lines = server.lines("/v1/logs/shop?follow=true").await;
    for _ in 0..3 {
        assert_eq!(text_of(&lines.next().await.unwrap()).as_deref(), Some("stdout:here"));
    }
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(server.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    assert_eq!(rest(lines).await, [] as [Value; 0]);
    assert_eq!(server.get("/v1/apps/shop").await.1["spec"]["services"]["web"]["replicas"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_is_forwarded_to_the_machine_itself() {
    let (server, _there, _first, second) = two(4).await;
    let (status, answer) = server.send("POST", "/v1/machines/m2/drain", String::new()).await;
    assert_eq!((status, &answer["machine"], &answer["draining"]), (200, &json!("m2"), &json!(true)), "{answer}");
    assert_eq!(server.send("POST", "/v1/machines/m2/undrain", String::new()).await.0, 200);
    second.mesh.lose(&second.id);
    assert_eq!(server.send("POST", "/v1/machines/m2/drain", String::new()).await.0, 502);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_does_not_wait_for_a_dead_machine() {
    let (server, _there, _first, second) = two(0).await;
    let body = json!({"change": change(), "spec": service("host", &["wait"], "always", 1)});
    assert_eq!(server.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    assert_eq!(server.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await.0, 200);
    second.mesh.lose(&second.id);
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(server.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    let (status, answer) = server.get("/v1/apps/shop/wait?until=finished&timeout_ms=20000").await;
    // Once its machine is marked down, the task is shown only as lost.
    let lost = answer["tasks"].as_array().unwrap().iter().all(|task| task["lost"] == true);
    assert_eq!((status, lost), (200, true), "{answer}");
}

/// Streams an app's server-sent events, starting after the id `last`.
async fn app_events(server: &TestApi, last: Option<&str>) -> impl Stream<Item = (String, Value)> + use<> {
    let mut request = HttpRequest::builder().uri("/v1/apps/shop/events").header("accept", "text/event-stream");
    if let Some(last) = last {
        request = request.header("last-event-id", last);
    }
    let request = request.extension(Transport::Socket("ada")).body(Body::empty()).unwrap();
    let answer = server.router.clone().oneshot(request).await.unwrap();
    assert_eq!(
        (answer.status().as_u16(), &answer.headers()["content-type"]),
        (200, &"text/event-stream".parse().unwrap())
    );
    answer.into_body().into_data_stream().map(|block: Result<Bytes, axum::Error>| {
        let block = String::from_utf8(block.unwrap().to_vec()).unwrap();
        let field = |name: &str| block.lines().find_map(|line| line.strip_prefix(name)).unwrap().to_string();
        let data: Value = serde_json::from_str(&field("data: ")).unwrap();
        assert_eq!(field("event: "), data["what"]);
        (field("id: "), data)
    })
}

/// Collects events as machine and kind until all of `wanted` have arrived. Also returns the last id.
async fn received(events: impl Stream<Item = (String, Value)>, wanted: &[&str]) -> (String, Vec<String>) {
    let (mut events, mut received) = (pin!(events), Vec::new());
    loop {
        let next = tokio::time::timeout(Duration::from_secs(20), events.next()).await;
        let (id, event) = next.unwrap_or_else(|_| panic!("received only {received:#?}")).unwrap();
        received.push(format!("{} {}", event["machine"].as_str().unwrap(), event["what"].as_str().unwrap()));
        if wanted.iter().all(|wanted| received.iter().any(|received| received == wanted)) {
            return (id, received);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn older_events_from_across_a_partition_are_delivered() {
    let (here, there, _first, second) = two(4).await;
    let deploy = async |server: &TestApi, version: u32| {
        let mut body = json!({"change": change(), "spec": service("host", &["wait"], "always", 0)});
        body["spec"]["services"]["web"]["environment"] = json!({"VERSION": version.to_string()});
        assert_eq!(server.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    };
    let scale = async |server: &TestApi, replicas: u32| {
        let body = json!({"change": change(), "replicas": replicas}).to_string();
        assert_eq!(server.send("POST", "/v1/apps/shop/scale", body).await.0, 200);
    };
    deploy(&here, 1).await;
    let open = app_events(&here, None).await;
    let (begun, _) = received(app_events(&there, None).await, &["m1 deployed"]).await;
    second.mesh.lose(&second.id);
    scale(&there, 1).await;
    scale(&here, 2).await;
    let (last, seen) = received(app_events(&here, None).await, &["m1 scaled"]).await;
    assert!(!seen.contains(&"m2 scaled".to_string()), "{seen:?}");
    second.reconnect();
    deploy(&there, 2).await;
    // Open streams and streams resumed at either peer receive the events, without duplicates.
    for (events, known) in [
        (open, ""),
        (app_events(&here, Some(&last)).await, "m1 scaled"),
        (app_events(&there, Some(&last)).await, "m1 scaled"),
        (app_events(&there, Some(&begun)).await, "m1 deployed"),
    ] {
        let (_, seen) = received(events, &["m2 scaled", "m2 deployed"]).await;
        assert!(!seen.iter().any(|received| received == known), "{known}: {seen:#?}");
    }
    // Lists work the same way. An event's own id is accepted as a cursor, by its timestamp.
    let list = async |after: &Value| -> Vec<Value> {
        let (status, answer) = here.get(&format!("/v1/apps/shop/events?after={}", after.as_str().unwrap())).await;
        assert_eq!(status, 200);
        answer["events"].as_array().unwrap().clone()
    };
    let ids = |events: &[Value]| events.iter().map(|event| event["id"].clone()).collect::<Vec<_>>();
    let all = list(&json!("")).await;
    assert!(ids(&list(&all[1]["id"]).await).starts_with(&ids(&all[2..])));
    let later = ids(&list(&all.last().unwrap()["next"]).await);
    assert!(!ids(&all).iter().any(|id| later.contains(id)), "{later:?}");
}

/// The bound is loose enough for a busy machine. It prints the latency and checks only that no slow polling is
/// involved.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_costs_the_api_little_time() {
    let (server, _there, _first, _second) = two(4).await;
    let mut times = Vec::new();
    for n in 0..20 {
        let begun = Instant::now();
        let name = format!("job-{n}");
        rest(server.lines_of("POST", "/v1/runs?follow=true", run_body(&name, &["out:x"])).await).await;
        times.push(begun.elapsed());
    }
    times.sort();
    println!("a run with a null executor: median {:?}, all {:?} to {:?}", times[10], times[0], times[19]);
    assert!(times[10] < Duration::from_secs(1));
}
