//! The requests that reach every route of release 0a461c7, every error code that a test can cause, and most optional
//! fields.

use anyhow::{Result, anyhow};
use rialto_chaos::netns::Lab;
use rialto_client::new_change;
use serde_json::{Value, json};

use super::registry::Registry;
use super::{Observer, protocol_3};
use crate::cluster::{API, retry, wait_for};
use crate::http::{Request, elements, text};
use crate::image::{GREETING, Image, digest};

/// An app with a volume, a secret, a config, a port, limits and a health check, and a job.
const SHOP: &str = r#"
services:
  web:
    image: host
    init: true
    command: [sh, -c, 'echo started; exec sleep infinity']
    environment: {VERSION: 1}
    volumes: ["files:/data"]
    secrets: [password]
    configs: [motd]
    ports: [{target: 80, published: 8080, name: http}]
    healthcheck: {test: [CMD, "true"], interval: 1s, start_interval: 200ms}
    deploy:
      placement: {constraints: [node.hostname == m1]}
      resources: {limits: {cpus: "0.5", memory: 64m, pids: 50}}
  job: {image: host, restart: "no", command: "true"}
volumes: {files: }
secrets: {password: {external: true}}
configs: {motd: {content: welcome}}
"#;

pub(super) fn with_all_machines(api: &mut Observer, lab: &Lab) -> Result<()> {
    apps(api)?;
    tasks(api)?;
    runs(api)?;
    images(api)?;
    locks(api)?;
    volumes_and_secrets(api)?;
    rebalance_and_rollout(api)?;
    cluster(api)?;
    errors(api)?;
    protocol_3::with_all_machines(api)?;
    // The last part needs a volume and a log on the machine that goes down.
    let on_m3 = "services:\n  main: {image: host, init: true, command: sleep infinity, volumes: ['files:/data'], \
                 deploy: {placement: {constraints: [node.hostname == m3]}}}\nvolumes: {files: }\n";
    deploy("stranded", on_m3)?.fetch(api.machine)?;
    Request::new("GET /v1/apps/stranded/wait?until=running").fetch(api.machine)?;
    for machine in &lab.machines()[..2] {
        wait_for(machine, "/v1/volumes", |body| any(&body["volumes"], "name", "stranded/files"))?;
    }
    Ok(())
}

pub(super) fn with_a_machine_down(api: &mut Observer) -> Result<()> {
    api.poll("GET /v1/machines with a machine down", "/v1/machines", |body| any(&body["machines"], "state", "down"))?;
    protocol_3::with_a_machine_down(api)?;
    api.call("error unreachable", Request::new("POST /v1/machines/m3/drain"), 502)?;
    api.call("POST /v1/machines/unfreeze", Request::new("POST /v1/machines/unfreeze"), 200)?;
    api.call("POST /v1/volumes/{name}/release", Request::new("POST /v1/volumes/stranded%2Ffiles/release"), 200)?;
    api.call("DELETE /v1/machines/{machine}", Request::new("DELETE /v1/machines/m3"), 200)?;
    let request = Request::new("POST /v1/locks/force-new-group?lose_leases=true");
    api.call("POST /v1/locks/force-new-group", request, 200)?;
    Ok(())
}

pub(super) fn spec(yaml: &str) -> Result<Value> {
    let file = rialto_protocol::compose::parse(yaml, "compose.yaml").map_err(|problems| anyhow!("{problems:?}"))?;
    Ok(serde_json::to_value(file.spec)?)
}

pub(super) fn change() -> String {
    new_change().hex()
}

/// Returns a request whose JSON body has a new change ID.
pub(super) fn changing(line: &str, mut body: Value) -> Request {
    body["change"] = change().into();
    Request::new(line).json(body)
}

pub(super) fn deploy(app: &str, yaml: &str) -> Result<Request> {
    Ok(changing(&format!("PUT /v1/apps/{app}"), json!({"spec": spec(yaml)?})))
}

/// Returns whether an element of `rows` has a field with this value.
pub(super) fn any(rows: &Value, field: &str, value: &str) -> bool {
    elements(rows).iter().any(|row| row[field] == value)
}

fn apps(api: &mut Observer) -> Result<()> {
    let secret = Request::new("PUT /v1/secrets/password").json(json!({"value": "c2FtcGxl"}));
    api.call("PUT /v1/secrets/{name}", secret, 200)?;
    api.call("PUT /v1/apps/{app}", deploy("shop", SHOP)?, 200)?;
    api.get("GET /v1/apps/{app}/wait", "/v1/apps/shop/wait?service=web&until=running&timeout_ms=60000")?;
    api.get("GET /v1/tasks/{task}?wait=finished", "/v1/tasks/shop.job.1?wait=finished&timeout_ms=60000")?;
    api.poll("GET /v1/apps/{app}", "/v1/apps/shop", |body| body["steward"].is_string())?;
    api.get("GET /v1/apps", "/v1/apps")?;
    let history = api.get("GET /v1/apps/{app}/history", "/v1/apps/shop/history?all")?;
    api.call("POST /v1/apps/{app}/run", changing("POST /v1/apps/shop/run", json!({"service": "job"})), 200)?;
    let scale = changing("POST /v1/apps/shop/scale", json!({"service": "job", "replicas": 2}));
    api.call("POST /v1/apps/{app}/scale", scale, 200)?;
    let rollback = changing("POST /v1/apps/shop/rollback", json!({"to": history["revisions"][0]["revision"]}));
    api.call("POST /v1/apps/{app}/rollback", rollback, 200)?;

    api.poll("GET /v1/apps/{app}/events", "/v1/apps/shop/events", |body| !elements(&body["events"]).is_empty())?;
    let follow = Request::new("GET /v1/apps/shop/events?follow");
    api.stream("GET /v1/apps/{app}/events?follow", follow.clone(), |_| true)?;
    let follow = follow.header("Accept", "text/event-stream");
    api.stream("GET /v1/apps/{app}/events?follow as server-sent events", follow, |_| true)?;

    let nowhere = "services:\n  main: {image: host, command: 'true', volumes: ['files:/data'], \
                   deploy: {placement: {constraints: [node.labels.zone == b]}}}\nvolumes: {files: }\n";
    deploy("waiting", nowhere)?.fetch(api.machine)?;
    api.poll("GET /v1/explain/{name}", "/v1/explain/waiting", |body| {
        ["tasks", "machines", "steward"].iter().all(|field| !elements(&body["services"][0][field]).is_empty())
    })?;
    api.poll("GET /v1/tasks", "/v1/tasks?all", |body| {
        any(&body["tasks"], "health", "healthy") && any(&body["tasks"], "state", "pending")
    })?;
    api.call("error timed_out", Request::new("GET /v1/apps/shop/wait?service=web&until=finished&timeout_ms=1"), 504)?;
    api.call("DELETE /v1/apps/{app}", Request::new(&format!("DELETE /v1/apps/waiting?change={}", change())), 200)?;
    Ok(())
}

fn tasks(api: &mut Observer) -> Result<()> {
    api.poll("GET /v1/tasks/{task}", "/v1/tasks/shop.web.1", |body| body["health"] == "healthy")?;
    api.poll("GET /v1/stats", "/v1/stats?app=shop&service=web", |body| !elements(&body["stats"]).is_empty())?;
    let logs = Request::new("GET /v1/logs/shop.web.1?follow&tail=10");
    api.stream("GET /v1/logs/{name}", logs, |line| line["output"].is_object())?;
    let logs = Request::new("GET /v1/logs/shop.web.1?follow&states");
    api.stream("GET /v1/logs/{name}?states", logs, |line| line["state"].is_object())?;

    let exec = json!({"exec": {"command": ["sh", "-c", "echo out | tee /data/file; echo err >&2"]}});
    api.session("GET /v1/tasks/{task}/exec", "/v1/tasks/shop.web.1/exec", exec, None)?;
    let read = |path: &str| json!({"read": {"path": path}});
    api.session("GET /v1/tasks/{task}/copy", "/v1/tasks/shop.web.1/copy", read("/data/file"), None)?;
    api.session("GET /v1/tasks/{task}/copy of a missing file", "/v1/tasks/shop.web.1/copy", read("/missing"), None)?;
    api.session("GET /v1/volumes/{name}/copy", "/v1/volumes/shop%2Ffiles/copy", read("/"), None)?;

    deploy("echo", "services:\n  main: {image: host, command: head -n 1, stdin_open: true}\n")?.fetch(api.machine)?;
    Request::new("GET /v1/apps/echo/wait?until=running").fetch(api.machine)?;
    let attach = json!({"attach": {"input": true}});
    api.session("GET /v1/tasks/{task}/attach", "/v1/tasks/echo.main.1/attach", attach, Some(b"line\n"))?;
    Request::new(&format!("DELETE /v1/apps/echo?change={}", change())).fetch(api.machine)?;

    api.call("POST /v1/tasks/{task}/restart", Request::new("POST /v1/tasks/shop.web.1/restart"), 200)?;
    let restart = Request::new(&format!("POST /v1/apps/shop/restart?service=web&change={}", change()));
    api.call("POST /v1/apps/{app}/restart", restart, 200)?;
    Ok(())
}

fn runs(api: &mut Observer) -> Result<()> {
    let spec = spec("services:\n  run: {image: host, restart: 'no', command: echo done}\n")?;
    api.call("POST /v1/runs", changing("POST /v1/runs", json!({"app": "first", "spec": spec})), 200)?;
    let follow = changing("POST /v1/runs?follow", json!({"app": "second", "spec": spec}));
    api.stream("POST /v1/runs?follow", follow, |line| line["state"]["exit_code"].is_number())?;
    // The steward may confirm the end of the task before or after that line.
    api.forget("POST /v1/runs?follow", |fact| fact.contains(".done "));
    api.call("error conflict", changing("POST /v1/runs", json!({"app": "shop", "spec": spec})), 409)?;
    Ok(())
}

fn images(api: &mut Observer) -> Result<()> {
    let image = Image::new(GREETING);
    api.call("POST /v1/images", Request::new("POST /v1/images?name=tiny").body(image.to_archive()), 200)?;
    api.poll("GET /v1/images", "/v1/images", |body| !elements(&body["images"]).is_empty())?;
    api.get("GET /v1/images/{name}", "/v1/images/tiny")?;
    api.get("GET /v1/images/{name}/manifest", "/v1/images/tiny/manifest")?;
    let blob = format!("/v1/blobs/{}", digest(&image.layer));
    api.get("GET /v1/blobs/{digest}", &blob)?;
    api.call("POST /v1/blobs/{digest}/turn", Request::new(&format!("POST {blob}/turn")), 200)?;
    let body = json!({"spec": spec("services:\n  main: {image: tiny}\n")?, "resolve": true});
    api.call("POST /v1/apps/{app}/images", Request::new("POST /v1/apps/greeter/images").json(body), 200)?;

    let registry = Registry::start(api.machine, Image::new("hello from the registry\n"))?;
    let pull = |name: &str| Request::new(&format!("POST /v1/images/{}%2F{name}/pull", registry.address));
    let section = "POST /v1/images/{name}/pull";
    let mut lines = api.open(section, pull("slow"))?;
    api.read_until(section, &mut lines, |line| line["layer"].is_object())?;
    api.poll("GET /v1/pulls", "/v1/pulls", |body| !elements(&body["pulls"]).is_empty())?;
    registry.release();
    api.read_until(section, &mut lines, |line| line["pulled"].is_object())?;
    api.stream(&format!("{section} of a missing image"), pull("missing"), |line| line["failed"].is_object())?;

    api.call("DELETE /v1/images/{name}", Request::new("DELETE /v1/images/tiny?force"), 200)?;
    api.call("POST /v1/blobs/gc", Request::new("POST /v1/blobs/gc"), 200)?;

    let login = Request::new("PUT /v1/logins/registry.example?unchecked").json(json!({"user": "ada", "password": "x"}));
    api.call("PUT /v1/logins/{registry}", login, 200)?;
    api.poll("GET /v1/logins", "/v1/logins", |body| !elements(&body["logins"]).is_empty())?;
    api.call("DELETE /v1/logins/{registry}", Request::new("DELETE /v1/logins/registry.example"), 200)?;
    Ok(())
}

fn locks(api: &mut Observer) -> Result<()> {
    api.poll("GET /v1/locks", "/v1/locks", |body| body["leader"].is_string())?;
    let grant = Request::new("POST /v1/locks/sessions").json(json!({"ttl_seconds": 600}));
    let mut grant = || Ok(api.call("POST /v1/locks/sessions", grant.clone(), 200)?["session"].take());
    let (first, second) = (retry("a session", &mut grant)?, retry("a session", &mut grant)?);
    let renew = Request::new(&format!("POST /v1/locks/sessions/{}/renew", text(&first)));
    api.call("POST /v1/locks/sessions/{session}/renew", renew, 200)?;

    let section = "POST /v1/locks/queues/{name}";
    let acquire = |body: Value| Request::new("POST /v1/locks/queues/nightly").json(body);
    let held =
        api.stream(section, acquire(json!({"session": first, "value": "a"})), |line| line["held"].is_object())?;
    let mut waiter = api.open(section, acquire(json!({"session": second, "value": "b"})))?;
    api.read_until(section, &mut waiter, |line| line["waiting"].is_number())?;
    api.poll("GET /v1/locks/queues/{name}", "/v1/locks/queues/nightly", |body| body["waiting"][0].is_object())?;
    api.get("GET /v1/locks/queues", "/v1/locks/queues")?;
    api.stream("GET /v1/locks/queues/{name}?follow", Request::new("GET /v1/locks/queues/nightly?follow=true"), |_| {
        true
    })?;
    let third = retry("a session", || {
        Request::new("POST /v1/locks/sessions").json(json!({"ttl_seconds": 600})).fetch(api.machine)
    })?;
    api.stream(section, acquire(json!({"session": third["session"], "wait_ms": 1})), |line| {
        line["failed"].is_object()
    })?;

    let revoke = Request::new(&format!("DELETE /v1/locks/queues/nightly?token={}", held["held"]["token"]));
    api.call("DELETE /v1/locks/queues/{name}", revoke, 200)?;
    api.read_until(section, &mut waiter, |line| line["held"].is_object())?;
    let end = Request::new(&format!("DELETE /v1/locks/sessions/{}", text(&second)));
    api.call("DELETE /v1/locks/sessions/{session}", end, 200)?;
    Ok(())
}

fn volumes_and_secrets(api: &mut Observer) -> Result<()> {
    api.call(
        "POST /v1/volumes",
        Request::new("POST /v1/volumes").json(json!({"name": "spare", "machine": "m1"})),
        200,
    )?;
    api.get("GET /v1/volumes", "/v1/volumes")?;
    api.poll("GET /v1/volumes/{name}", "/v1/volumes/shop%2Ffiles", |body| body["bytes"].is_number())?;
    api.call("DELETE /v1/volumes/{name}", Request::new("DELETE /v1/volumes/spare"), 200)?;
    api.get("GET /v1/secrets", "/v1/secrets")?;
    Request::new("PUT /v1/secrets/spare").json(json!({"value": "eA=="})).fetch(api.machine)?;
    api.call("DELETE /v1/secrets/{name}", Request::new("DELETE /v1/secrets/spare"), 200)?;
    Ok(())
}

/// Crowds an app onto the first machine, so that a rebalance has moves, and then changes the app.
fn rebalance_and_rollout(api: &mut Observer) -> Result<()> {
    let crowded = |version: u32| {
        format!(
            "services:\n  main: {{image: host, init: true, command: sleep infinity, environment: {{VERSION: {version}}}, \
             deploy: {{replicas: 2, resources: {{reservations: {{cpus: '1.5'}}}}}}, x-rialto: {{canary: 1}}}}\n"
        )
    };
    for name in ["m2", "m3"] {
        api.call("POST /v1/machines/{machine}/drain", Request::new(&format!("POST /v1/machines/{name}/drain")), 200)?;
    }
    deploy("crowded", &crowded(1))?.fetch(api.machine)?;
    Request::new("GET /v1/apps/crowded/wait?until=running").fetch(api.machine)?;
    for name in ["m2", "m3"] {
        let undrain = Request::new(&format!("POST /v1/machines/{name}/undrain"));
        api.call("POST /v1/machines/{machine}/undrain", undrain, 200)?;
    }
    api.poll("GET /v1/rebalance", "/v1/rebalance", |body| !elements(&body["moves"]).is_empty())?;
    api.call("POST /v1/rebalance", Request::new("POST /v1/rebalance"), 200)?;

    deploy("crowded", &crowded(2))?.fetch(api.machine)?;
    api.poll("GET /v1/apps/{app}/rollout", "/v1/apps/crowded/rollout", |body| {
        any(&body["rollouts"], "phase", "canary")
    })?;
    let promote = changing("POST /v1/apps/crowded/rollout", json!({"service": "main", "action": "promote"}));
    api.call("POST /v1/apps/{app}/rollout", promote, 200)?;
    Request::new(&format!("DELETE /v1/apps/crowded?change={}", change())).fetch(api.machine)?;
    Ok(())
}

fn cluster(api: &mut Observer) -> Result<()> {
    for path in ["/metrics", "/v1/healthz", "/v1/version", "/v1/machines", "/v1/ledger", "/v1/doctor", "/v1/events"] {
        api.get(&format!("GET {path}"), path)?;
    }
    api.poll("GET /v1/status", "/v1/status", |body| body["subnet"].is_string() && body["links"][0].is_object())?;
    api.stream("GET /v1/events?follow", Request::new("GET /v1/events?follow&after=0"), |_| true)?;
    let invite = Request::new("POST /v1/invitations").json(json!({"ttl_seconds": 60, "uses": 1}));
    api.call("POST /v1/invitations", invite, 200)?;
    let token = std::fs::read_to_string(api.machine.data().join("api-token"))?;
    let version = Request::new("GET /v1/version").bearer(token.trim());
    api.call("GET /v1/version over TCP", version.over_tcp(API), 200)?;
    Ok(())
}

fn errors(api: &mut Observer) -> Result<()> {
    let scale = changing("POST /v1/apps/shop/scale", json!({"service": "web", "replicas": 100_001}));
    api.call("error invalid", scale, 400)?;
    api.call("error invalid body", Request::new("PUT /v1/apps/shop").body(b"{".into()), 400)?;
    api.call("error invalid query", Request::new("GET /v1/tasks?unknown=1"), 400)?;
    api.call("error invalid method", Request::new("DELETE /v1/status"), 405)?;
    api.call("error unauthorized", Request::new("GET /v1/status").over_tcp(API), 401)?;
    api.call("error denied", Request::new("DELETE /v1/machines/m2"), 403)?;
    api.call("error not_found", Request::new("GET /v1/apps/missing"), 404)?;
    api.call("error not_found path", Request::new("GET /v1/missing"), 404)?;
    let huge = spec("services:\n  run: {image: host, restart: 'no', command: 'true', mem_limit: 900g}\n")?;
    api.call("error unplaceable", changing("POST /v1/runs", json!({"app": "huge", "spec": huge})), 422)?;
    Ok(())
}
