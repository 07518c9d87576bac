//! Runs, logs and waits over real brains: what people follow, here and on other machines.

use std::pin::pin;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::http::Request as HttpRequest;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::{Stream, StreamExt};
use rialto_node::api::{Door, Identity};
use rialto_protocol::event::Request;
use rialto_protocol::ids::ChangeId;
use serde_json::{Value, json};
use tower::ServiceExt;

use super::fixture::cluster::{Peer, Roads};
use super::fixture::{Lines, Town};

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

/// A founder, with room or without, and a second machine with room; who is asked is the founder.
async fn two(founder_cpus: u64) -> (Town, Town, Peer, Peer) {
    let roads = Roads::default();
    let first = Peer::found(&roads, founder_cpus).await;
    let second = first.join(2, 4).await;
    (Town::of_peer(&first), Town::of_peer(&second), first, second)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_tells_everything_in_one_answer() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    let body = run_body("job", &["out:one", "err:two", "exit:3"]);
    let lines = rest(town.lines_of("POST", "/v1/runs?follow=true", body.clone()).await).await;
    let printed: Vec<String> = lines.iter().filter_map(text_of).collect();
    assert_eq!(printed, ["stdout:one", "stderr:two"]);
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["state"], &last["exit_code"]), (&json!("exited"), &json!(3)), "{lines:?}");
    // Sent twice, it is not run twice, and tells the same.
    let again = rest(town.lines_of("POST", "/v1/runs?follow=true", body).await).await;
    assert_eq!(again.iter().filter_map(text_of).collect::<Vec<_>>(), printed);
    assert_eq!(again.last().unwrap()["state"]["attempt"], last["attempt"]);
    // Another run of that name is refused, until the first is removed; then it tells only of itself.
    assert_eq!(town.send("POST", "/v1/runs", run_body("job", &["out:other"])).await.0, 409);
    assert_eq!(town.send("DELETE", &format!("/v1/apps/job?change={}", change()), String::new()).await.0, 200);
    let lines = rest(town.lines_of("POST", "/v1/runs?follow=true", run_body("job", &["out:other"])).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:other"], "{lines:?}");
    assert_eq!(lines.last().unwrap()["state"]["exit_code"], 0, "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_ends_when_it_is_stopped_or_removed() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    for (name, method, path, body) in [
        ("job", "DELETE", format!("/v1/apps/job?change={}", change()), String::new()),
        ("jog", "POST", "/v1/apps/jog/scale".into(), json!({"change": change(), "replicas": 0}).to_string()),
    ] {
        let mut lines =
            town.lines_of("POST", "/v1/runs?follow=true", run_body(name, &["out:begun", "wait", "out:done"])).await;
        while text_of(&lines.next().await.unwrap()).is_none() {}
        assert_eq!(town.send(method, &path, body).await.0, 200);
        let lines = rest(lines).await;
        let last = &lines.last().unwrap()["state"];
        assert_eq!((&last["state"], &last["exit_code"]), (&json!("stopped"), &json!(143)), "{lines:?}");
        assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:done"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_cannot_start_or_fit_is_told() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    let body = json!({"app": "job", "change": change(), "spec": service("broken", &[], "no", 1)});
    let (status, answer) = town.send("POST", "/v1/runs?follow=true", body.to_string()).await;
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
    let lines = rest(town.lines_of("POST", "/v1/runs?follow=true", body.to_string()).await).await;
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["state"], &last["reason"]), (&json!("failed"), &json!("no such image")), "{lines:?}");
    let mut body = json!({"app": "big", "change": change(), "spec": service("host", &[], "no", 1)});
    body["spec"]["services"]["web"]["reservations"] = json!({"cpu_millis": 64_000});
    let (status, answer) = town.send("POST", "/v1/runs?follow=true", body.to_string()).await;
    assert_eq!((status, &answer["code"]), (422, &json!("unplaceable")));
    assert!(answer["message"].as_str().unwrap().contains("64 cores"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_image_is_asked_of_whoever_has_its_name() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    for digest in ["sha256:01", "sha256:02"] {
        let (name, digest, layers) = ("web:latest".into(), digest.into(), Vec::new());
        let image = Request::Image { name, digest, bytes: 1, layers, present: true, brought: true };
        peer.handle.request(image).await.unwrap();
    }
    let mut body: Value = serde_json::from_str(&run_body("job", &["holders"])).unwrap();
    body["spec"]["services"]["web"]["image"] = "web".into();
    body["spec"]["services"]["web"]["image_digest"] = "sha256:01".into();
    let lines = rest(town.lines_of("POST", "/v1/runs?follow=true", body.to_string()).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:1"], "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_is_asked_once_what_a_name_means() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    let deploy = async |image: &str, more: Value| {
        let mut body = json!({"change": change(), "spec": service(image, &["wait"], "always", 1)});
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        town.send("PUT", "/v1/apps/shop", body.to_string()).await.1
    };
    let held = async || town.get("/v1/apps/shop").await.1["spec"]["services"]["web"]["image_digest"].clone();
    let first = deploy("r.example/web:1", json!({})).await;
    assert_eq!((&first["changed"], &first["remarks"]), (&json!(true), &Value::Null), "{first}");
    let digest = held().await;
    assert!(digest.as_str().unwrap().starts_with("sha256:"));
    let body = json!({"spec": service("r.example/web:1", &["wait"], "always", 1)});
    let told = town.send("POST", "/v1/apps/shop/images", body.to_string()).await.1;
    assert_eq!(told["digests"], json!({}), "a name that stays is not asked for");
    assert_eq!(deploy("r.example/web:1", json!({})).await["changed"], false);
    assert_eq!(deploy("r.example/web:1", json!({"resolve": true})).await["changed"], true);
    assert_ne!(held().await, digest);
    // A registry that does not answer is no reason to refuse, and what runs stays as it is.
    let gone = deploy("gone.example/web:1", json!({})).await;
    assert!(gone["changed"] == true && gone["remarks"][0].as_str().unwrap().contains("no connection"), "{gone}");
    assert_eq!(held().await, Value::Null);
    assert_eq!(deploy("gone.example/web:1", json!({"resolve": true})).await["changed"], false);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_that_no_machine_has_is_the_default_registrys() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    let deploy = async |image: &str| {
        let body = json!({"change": change(), "spec": service(image, &["wait"], "always", 1)});
        let answer = town.send("PUT", "/v1/apps/shop", body.to_string()).await.1;
        (answer, town.get("/v1/apps/shop").await.1["spec"]["services"]["web"].clone())
    };
    let (first, held) = deploy("redis:7").await;
    assert_eq!((&first["changed"], &held["image"]), (&json!(true), &json!("r.example/redis:7")), "{first}");
    assert!(held["image_digest"].as_str().unwrap().starts_with("sha256:"));
    assert_eq!(deploy("redis:7").await.0["changed"], false, "it is that already, and nobody is asked");
    let body = json!({"spec": service("redis:7", &["wait"], "always", 1)});
    let told = town.send("POST", "/v1/apps/shop/images", body.to_string()).await.1;
    assert_eq!(told["images"], json!({"web": "r.example/redis:7"}), "{told}");
    // What cannot be had keeps its name, and somebody may bring it in yet.
    let (gone, held) = deploy("redis-gone").await;
    assert_eq!(held["image"], "redis-gone");
    assert!(gone["remarks"][0].as_str().unwrap().starts_with("redis-gone is on no machine"), "{gone}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logs_of_what_has_ended_are_read_a_few_at_a_time() {
    let peer = Peer::found(&Roads::default(), 4).await;
    let town = Town::of_peer(&peer);
    let body = json!({"change": change(), "spec": service("host", &["out:x"; 9], "no", 15)});
    assert_eq!(town.send("PUT", "/v1/apps/jobs", body.to_string()).await.0, 200);
    assert_eq!(town.get("/v1/apps/jobs/wait?until=finished&timeout_ms=20000").await.0, 200);
    let lines = rest(town.lines("/v1/logs/jobs?follow=true").await).await;
    assert_eq!(lines.iter().filter_map(text_of).count(), 135);
    let most = peer.memory.most_followed();
    assert!((1..=8).contains(&most), "{most}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_removed_has_no_rights_any_more() {
    let (_town, _there, first, second) = two(4).await;
    let mut ends = pin!(Identity::Peer(second.id).departure(&first.handle));
    // It has looked before the removal is asked for, and finds out by being told.
    assert!(futures::poll!(&mut ends).is_pending());
    let removal = Request::Depart { peer: second.id, force: true, last: None };
    first.handle.request(removal).await.unwrap();
    tokio::time::timeout(Duration::from_secs(20), ends).await.expect("it ends");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_on_another_machine_is_followed_all_the_same() {
    let (town, _there, _first, second) = two(0).await;
    let lines =
        rest(town.lines_of("POST", "/v1/runs?follow=true", run_body("job", &["out:far", "exit:7"])).await).await;
    assert_eq!(lines.iter().filter_map(text_of).collect::<Vec<_>>(), ["stdout:far"], "{lines:?}");
    let last = &lines.last().unwrap()["state"];
    assert_eq!((&last["machine"], &last["exit_code"]), (&json!("m2"), &json!(7)), "{lines:?}");
    // By every name it has, followed or not.
    let claim = last["claim"].as_str().unwrap();
    for name in ["job", "job.web", "job.web.1", claim, &claim[..8]] {
        for follow in ["false", "true"] {
            let lines = rest(town.lines(&format!("/v1/logs/{name}?follow={follow}")).await).await;
            assert_eq!(
                lines.iter().filter_map(text_of).collect::<Vec<_>>(),
                ["stdout:far"],
                "{name} {follow} {lines:?}"
            );
        }
    }
    // What was printed at another time is left out by the machine that has it: all of this was at the moment 0.
    for (part, wanted) in [("since=0", 1), ("since=1", 0), ("until=1", 1), ("until=0", 0)] {
        let lines = rest(town.lines(&format!("/v1/logs/job?{part}")).await).await;
        assert_eq!(lines.iter().filter_map(text_of).count(), wanted, "{part}: {lines:?}");
    }
    // Its machine dies: that is said, and never an empty success.
    second.roads.lose(&second.id);
    let (status, answer) = town.send("GET", "/v1/logs/job.web.1", String::new()).await;
    assert_eq!((status, &answer["code"], &answer["where"]), (502, &json!("unreachable"), &json!("m2")), "{answer}");
    let lines = rest(town.lines("/v1/logs/job?follow=true").await).await;
    assert_eq!(lines.last().unwrap()["failed"]["code"], "unreachable", "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_task_is_followed_past_a_new_start_of_its_machines_peer() {
    let (town, there, _first, second) = two(0).await;
    let body = json!({"change": change(), "spec": service("host", &["out:one", "wait", "out:two"], "always", 1)});
    assert_eq!(town.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    assert_eq!(town.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await.0, 200);
    let mut lines = town.lines("/v1/logs/shop?follow=true").await;
    assert_eq!(text_of(&lines.next().await.unwrap()).as_deref(), Some("stdout:one"));
    there.closing.cancel();
    let _there = Town::of_peer(&second);
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(town.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    let lines = rest(lines).await;
    assert_eq!(lines.iter().map(text_of).collect::<Vec<_>>(), [Some("stdout:two".into())], "{lines:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_is_waited_for_and_followed_until_it_is_gone() {
    let (town, _there, _first, _second) = two(4).await;
    let body = json!({"change": change(), "spec": service("host", &["out:here", "wait"], "always", 3)});
    assert_eq!(town.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    let (status, answer) = town.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await;
    assert_eq!((status, answer["tasks"].as_array().map(Vec::len)), (200, Some(3)), "{answer}");
    let (status, answer) = town.get("/v1/apps/shop/wait?service=web&until=running&timeout_ms=5000").await;
    assert_eq!((status, answer["tasks"].as_array().map(Vec::len)), (200, Some(3)), "{answer}");
    assert_eq!(town.get("/v1/apps/shop/wait?service=db&until=running&timeout_ms=5000").await.0, 404);
    let (_, answer) = town.get("/v1/tasks?app=shop&service=web&slot=2").await;
    assert_eq!(
        (answer["tasks"][0]["task"].as_str(), answer["tasks"].as_array().map(Vec::len)),
        (Some("shop.web.2"), Some(1))
    );
    assert_eq!(town.get("/v1/tasks?app=shop&slot=2").await.0, 400);
    let (status, task) = town.get("/v1/tasks/shop.web.2?wait=running").await;
    assert_eq!((status, &task["state"]), (200, &json!("running")));
    let (status, answer) = town.get("/v1/tasks/shop.web.2?wait=finished&timeout_ms=50").await;
    assert_eq!((status, &answer["code"]), (504, &json!("timed_out")));
    let past = rest(town.lines("/v1/logs/shop?follow=true&until=1").await).await;
    assert_eq!(
        past.len(),
        3,
        "what is wanted until a moment that is over has an end, though the tasks go on: {past:?}"
    );
    let mut lines = town.lines("/v1/logs/shop?follow=true").await;
    for _ in 0..3 {
        assert_eq!(text_of(&lines.next().await.unwrap()).as_deref(), Some("stdout:here"));
    }
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(town.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    assert_eq!(rest(lines).await, [] as [Value; 0]);
    assert_eq!(town.get("/v1/apps/shop").await.1["spec"]["services"]["web"]["replicas"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_machine_itself_can_say_that_it_drains() {
    let (town, _there, _first, second) = two(4).await;
    let (status, answer) = town.send("POST", "/v1/machines/m2/drain", String::new()).await;
    assert_eq!((status, &answer["machine"], &answer["draining"]), (200, &json!("m2"), &json!(true)), "{answer}");
    assert_eq!(town.send("POST", "/v1/machines/m2/undrain", String::new()).await.0, 200);
    second.roads.lose(&second.id);
    assert_eq!(town.send("POST", "/v1/machines/m2/drain", String::new()).await.0, 502);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopping_does_not_wait_for_a_dead_machine() {
    let (town, _there, _first, second) = two(0).await;
    let body = json!({"change": change(), "spec": service("host", &["wait"], "always", 1)});
    assert_eq!(town.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    assert_eq!(town.get("/v1/apps/shop/wait?until=running&timeout_ms=5000").await.0, 200);
    second.roads.lose(&second.id);
    let scale = json!({"change": change(), "replicas": 0});
    assert_eq!(town.send("POST", "/v1/apps/shop/scale", scale.to_string()).await.0, 200);
    let (status, answer) = town.get("/v1/apps/shop/wait?until=finished&timeout_ms=20000").await;
    // Once its machine is given up for dead, the task is not shown as anything any more.
    let lost = answer["tasks"].as_array().unwrap().iter().all(|task| task["lost"] == true);
    assert_eq!((status, lost), (200, true), "{answer}");
}

/// The server-sent events of an app, behind the one with the id that is given.
async fn happenings(town: &Town, last: Option<&str>) -> impl Stream<Item = (String, Value)> + use<> {
    let mut request = HttpRequest::builder().uri("/v1/apps/shop/events").header("accept", "text/event-stream");
    if let Some(last) = last {
        request = request.header("last-event-id", last);
    }
    let request = request.extension(Door::Socket("ada")).body(Body::empty()).unwrap();
    let answer = town.router.clone().oneshot(request).await.unwrap();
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

/// What is told until all of `wanted` was, each as its machine and its word; and the id of the last.
async fn told(events: impl Stream<Item = (String, Value)>, wanted: &[&str]) -> (String, Vec<String>) {
    let (mut events, mut told) = (pin!(events), Vec::new());
    loop {
        let next = tokio::time::timeout(Duration::from_secs(20), events.next()).await;
        let (id, event) = next.unwrap_or_else(|_| panic!("no more than {told:#?}")).unwrap();
        told.push(format!("{} {}", event["machine"].as_str().unwrap(), event["what"].as_str().unwrap()));
        if wanted.iter().all(|wanted| told.iter().any(|told| told == wanted)) {
            return (id, told);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_of_the_other_side_of_a_split_are_told_though_they_are_older() {
    let (here, there, _first, second) = two(4).await;
    let deploy = async |town: &Town, version: u32| {
        let mut body = json!({"change": change(), "spec": service("host", &["wait"], "always", 0)});
        body["spec"]["services"]["web"]["environment"] = json!({"VERSION": version.to_string()});
        assert_eq!(town.send("PUT", "/v1/apps/shop", body.to_string()).await.0, 200);
    };
    let scale = async |town: &Town, replicas: u32| {
        let body = json!({"change": change(), "replicas": replicas}).to_string();
        assert_eq!(town.send("POST", "/v1/apps/shop/scale", body).await.0, 200);
    };
    deploy(&here, 1).await;
    let open = happenings(&here, None).await;
    let (begun, _) = told(happenings(&there, None).await, &["m1 deployed"]).await;
    second.roads.lose(&second.id);
    scale(&there, 1).await;
    scale(&here, 2).await;
    let (last, seen) = told(happenings(&here, None).await, &["m1 scaled"]).await;
    assert!(!seen.contains(&"m2 scaled".to_string()), "{seen:?}");
    second.found_again();
    deploy(&there, 2).await;
    // Whoever stayed hears of it, and so does whoever comes back, here or there; and nothing is told twice.
    for (events, known) in [
        (open, ""),
        (happenings(&here, Some(&last)).await, "m1 scaled"),
        (happenings(&there, Some(&last)).await, "m1 scaled"),
        (happenings(&there, Some(&begun)).await, "m1 deployed"),
    ] {
        let (_, seen) = told(events, &["m2 scaled", "m2 deployed"]).await;
        assert!(!seen.iter().any(|told| told == known), "{known}: {seen:#?}");
    }
    // In a list, too; and an event's own id is good for as much as its time says.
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

/// Not a bound that a busy machine could break: what it takes is printed, and that it is no long poll.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_costs_the_api_little_time() {
    let (town, _there, _first, _second) = two(4).await;
    let mut times = Vec::new();
    for n in 0..20 {
        let begun = Instant::now();
        let name = format!("job-{n}");
        rest(town.lines_of("POST", "/v1/runs?follow=true", run_body(&name, &["out:x"])).await).await;
        times.push(begun.elapsed());
    }
    times.sort();
    println!("a run with a null executor: median {:?}, all {:?} to {:?}", times[10], times[0], times[19]);
    assert!(times[10] < Duration::from_secs(1));
}
