//! The requests that reach the routes which release 5dfb702c added.

use anyhow::{Context, Result};
use rialto_protocol::model::shipped::image_name;
use serde_json::{Value, json};

use super::Observer;
use super::scenario::{any, change, changing, deploy, spec};
use crate::cluster::{API, retry, wait_for};
use crate::http::{Request, elements, text};
use crate::image::digest;
use crate::user::SLEEPER;

pub(super) fn with_all_machines(api: &mut Observer) -> Result<()> {
    namespaces(api)?;
    tokens(api)?;
    apps(api)?;
    uploads(api)?;
    frameworks(api)?;
    volume_moves(api)?;
    machines(api)?;
    monitoring(api)?;
    backup(api)
}

/// Runs after the machine m3 has been reported down.
pub(super) fn with_a_machine_down(api: &mut Observer) -> Result<()> {
    let declare = Request::new("POST /v1/machines/m3/declare-off");
    retry("a quorum", || api.call("POST /v1/machines/{machine}/declare-off", declare.clone(), 200))?;
    Ok(())
}

fn is_filled(list: &Value) -> bool {
    !elements(list).is_empty()
}

fn namespaces(api: &mut Observer) -> Result<()> {
    let settings = json!({
        "name": "team", "allow": ["image=host"], "hard": true, "limit": {"cpu_millis": 2000},
        "guaranteed": {"cpu_millis": 500}, "default_limits": {"pids": 100}, "priorities": [0, 10],
    });
    api.call("POST /v1/namespaces", Request::new("POST /v1/namespaces").json(settings), 200)?;
    api.call("PATCH /v1/namespaces/{name}", Request::new("PATCH /v1/namespaces/team").json(json!({"weight": 2})), 200)?;
    api.get("GET /v1/namespaces/{name}", "/v1/namespaces/team")?;
    api.get("GET /v1/namespaces", "/v1/namespaces")?;

    let app = spec(&format!(
        "services:\n  main: {{{SLEEPER}, labels: {{prometheus.io/port: '9100'}}, deploy: \
         {{resources: {{reservations: {{cpus: '0.5'}}}}, placement: {{constraints: [node.hostname == m1]}}}}}}\n"
    ))?;
    changing("PUT /v1/apps/exporter?namespace=team", json!({"spec": app})).fetch(api.machine)?;
    Request::new("GET /v1/apps/exporter/wait?until=running&namespace=team").fetch(api.machine)?;
    api.poll("GET /v1/namespaces/{name}/rights", "/v1/namespaces/team/rights", |body| is_filled(&body["machines"]))?;

    Request::new("POST /v1/namespaces").json(json!({"name": "spare"})).fetch(api.machine)?;
    api.call("DELETE /v1/namespaces/{name}", Request::new("DELETE /v1/namespaces/spare"), 200)?;
    Ok(())
}

fn tokens(api: &mut Observer) -> Result<()> {
    let user = json!({"user": "ada", "namespaces": ["team"], "role": "viewer", "ttl_seconds": 3600});
    let created = api.call("POST /v1/tokens", Request::new("POST /v1/tokens").json(user), 200)?;
    let as_user = |line: &str| Request::new(line).bearer(text(&created["token"])).over_tcp(API);
    api.get("GET /v1/tokens", "/v1/tokens?all")?;
    api.call("GET /v1/whoami", as_user("GET /v1/whoami"), 200)?;
    api.call("error denied namespace", as_user("GET /v1/apps?namespace=default"), 403)?;
    api.call("DELETE /v1/tokens/{token}", Request::new(&format!("DELETE /v1/tokens/{}", text(&created["id"]))), 200)?;
    api.poll("GET /v1/tls", "/v1/tls", |body| body["root"].is_string() && is_filled(&body["addresses"]))?;
    Ok(())
}

fn apps(api: &mut Observer) -> Result<()> {
    let report = |version: u32| {
        format!(
            "services:\n  main: {{{SLEEPER}, environment: {{VERSION: {version}}}, secrets: [key]}}\n  \
             yearly: {{image: host, command: 'true', x-rialto: {{schedule: {{cron: '0 0 1 1 *'}}}}}}\n\
             secrets: {{key: {{external: true}}}}\n"
        )
    };
    let secret = |line: &str, value: &str| Request::new(line).json(json!({"value": value}));
    secret("PUT /v1/secrets/key", "eA==").fetch(api.machine)?;
    for version in [1, 2, 3] {
        deploy("report", &report(version))?.fetch(api.machine)?;
    }
    let history = wait_for(api.machine, "/v1/apps/report/history", |body| elements(&body["revisions"]).len() == 3)?;
    let revision = format!("/v1/apps/report/history/{}", text(&history["revisions"][1]["revision"]));
    api.get("GET /v1/apps/{app}/history/{revision}", &revision)?;
    api.get("GET /v1/apps/{app}/schedules", "/v1/apps/report/schedules")?;
    api.call("POST /v1/secrets/{name}/compare", secret("POST /v1/secrets/key/compare", "eQ=="), 200)?;
    secret("PUT /v1/secrets/key", "eQ==").fetch(api.machine)?;
    api.poll("GET /v1/apps/{app}/secrets", "/v1/apps/report/secrets", |body| is_filled(&body["outdated"]["main"]))?;
    api.poll("GET /v1/dependents", "/v1/dependents?kind=secret&name=key", |body| is_filled(&body["dependents"]))?;
    Request::new(&format!("DELETE /v1/apps/report?change={}", change())).fetch(api.machine)?;

    let section = "POST /v1/tasks/{task}/command";
    let command = Request::new("POST /v1/tasks/exporter.main.1/command?namespace=team");
    api.stream(section, command.json(json!({"command": ["echo", "out"]})), |line| line["exited"].is_object())?;
    Ok(())
}

fn uploads(api: &mut Observer) -> Result<()> {
    let upload = |yaml: &str| json!({"app": "site", "files": [{"path": "compose.yaml", "text": yaml}, {"path": "page", "text": "shipped"}]});
    let site = upload(&format!("services:\n  web: {{{SLEEPER}, volumes: ['./page:/page:ro']}}\n"));
    let plan = |upload: Value| Request::new("POST /v1/compose/plan").json(upload);
    api.call("POST /v1/compose/plan", plan(site.clone()), 200)?;
    api.call("POST /v1/compose/plan of an invalid file", plan(upload("services:\n  web: {imago: host}\n")), 200)?;
    api.call("POST /v1/compose/deploy", changing("POST /v1/compose/deploy", json!({"upload": site})), 200)?;

    let app = api.get("GET /v1/apps/{app} with shipped content", "/v1/apps/site")?;
    let mount = find(&app, "shipped").context("the app ships nothing")?;
    let name = image_name("site", text(&mount[0]["source"]), text(&mount[0]["digest"])).replace('/', "%2F");
    api.call("POST /v1/files/{name}/copies", Request::new(&format!("POST /v1/files/{name}/copies")), 200)?;
    let missing = Request::new("POST /v1/files/missing").json(json!({"blobs": [digest(b"absent")]}));
    api.call("POST /v1/files/missing", missing, 200)?;
    let seeded =
        spec("services:\n  main: {image: host, command: 'true', volumes: ['files:/data']}\nvolumes: {files: }\n")?;
    let place = Request::new("POST /v1/apps/seeded/volumes").json(json!({"spec": seeded, "seeded": ["seeded/files"]}));
    api.call("POST /v1/apps/{app}/volumes", place, 200)?;

    let step = json!({"scope": "registry.example", "item": "sample", "step": "abandoned"});
    api.call("POST /v1/registries/gate", Request::new("POST /v1/registries/gate").json(step), 200)?;
    Ok(())
}

/// Returns the first field with this name in `value` or in a nested object.
fn find<'a>(value: &'a Value, name: &str) -> Option<&'a Value> {
    value.get(name).or_else(|| value.as_object()?.values().find_map(|field| find(field, name)))
}

fn frameworks(api: &mut Observer) -> Result<()> {
    const PATH: &str = "/v1/frameworks/workers";
    let request = |method: &str, rest: &str| Request::new(&format!("{method} {PATH}{rest}"));
    let open = request("PUT", "").json(json!({"failover_seconds": 3600}));
    let epoch = api.call("PUT /v1/frameworks/{framework}", open, 200)?["epoch"].take();
    let template = json!({"image": "host", "command": ["sleep", "infinity"], "reservations": {"cpu_millis": 100}});
    let group = request("PUT", "/groups/pool").json(json!({"epoch": epoch, "template": template, "want": 1}));
    api.call("PUT /v1/frameworks/{framework}/groups/{group}", group, 200)?;
    let task = json!({"id": "once", "group": "pool", "command": ["true"], "labels": {"stage": "first"}});
    let submit = request("POST", "/tasks").json(json!({"epoch": epoch, "tasks": [task]}));
    api.call("POST /v1/frameworks/{framework}/tasks", submit, 200)?;

    wait_for(api.machine, PATH, |body| {
        any(&body["tasks"], "state", "running") && any(&body["tasks"], "state", "exited")
    })?;
    api.get("GET /v1/frameworks/{framework}", PATH)?;
    api.get("GET /v1/frameworks", "/v1/frameworks")?;
    let section = "GET /v1/frameworks/{framework}/events";
    let last = api.stream(section, request("GET", "/events?follow"), |event| event["finished"] == true)?;
    // A task may skip the states that show its address.
    api.forget(section, |fact| fact.starts_with("$.address "));
    let ack = request("POST", "/ack").json(json!({"epoch": epoch, "cursor": last["cursor"]}));
    api.call("POST /v1/frameworks/{framework}/ack", ack, 200)?;
    let stop = request("DELETE", &format!("/tasks/pool-1?grace=0&epoch={epoch}"));
    api.call("DELETE /v1/frameworks/{framework}/tasks/{id}", stop, 200)?;
    api.call("DELETE /v1/frameworks/{framework}", request("DELETE", &format!("?epoch={epoch}")), 200)?;
    Ok(())
}

/// A move waits for the batch task that uses the volume, so it can be read and cancelled at any speed.
fn volume_moves(api: &mut Observer) -> Result<()> {
    Request::new("POST /v1/volumes").json(json!({"name": "moved/files", "machine": "m1"})).fetch(api.machine)?;
    let app =
        format!("services:\n  main: {{{SLEEPER}, restart: 'no', volumes: ['files:/data']}}\nvolumes: {{files: }}\n");
    deploy("moved", &app)?.fetch(api.machine)?;
    wait_for(api.machine, "/v1/tasks/moved.main.1", |task| task["state"] == "running")?;
    let start = Request::new("POST /v1/volumes/moved%2Ffiles/move").json(json!({"to": "m2"}));
    let started = api.call("POST /v1/volumes/{name}/move", start, 200)?;
    let path = format!("/v1/volume-moves/{}", text(&started["id"]));
    api.poll("GET /v1/volume-moves/{id}", &path, |body| body["state"] == "waiting")?;
    api.get("GET /v1/volume-moves", "/v1/volume-moves")?;
    api.call("DELETE /v1/volume-moves/{id}", Request::new(&format!("DELETE {path}")), 200)?;
    Ok(())
}

fn machines(api: &mut Observer) -> Result<()> {
    let label = Request::new("PATCH /v1/machines/m1/labels").json(json!({"labels": {"rack": "r1"}}));
    api.call("PATCH /v1/machines/{machine}/labels", label, 200)?;
    api.call("POST /v1/machines/{machine}/confirm", Request::new("POST /v1/machines/m1/confirm"), 200)?;
    let invited =
        Request::new("POST /v1/invitations").json(json!({"ttl_seconds": 3600, "uses": 1})).fetch(api.machine)?;
    api.poll("GET /v1/invitations", "/v1/invitations", |body| is_filled(&body["invitations"]))?;
    let revoke = Request::new(&format!("DELETE /v1/invitations/{}", text(&invited["token"])));
    api.call("DELETE /v1/invitations/{invitation}", revoke, 200)?;
    let foresee = Request::new("POST /v1/foresee").json(json!({"lose": ["m3"], "add": [{"like": "m2", "count": 1}]}));
    api.repeat("POST /v1/foresee", foresee, |_| true)?;
    Ok(())
}

fn monitoring(api: &mut Observer) -> Result<()> {
    api.get("GET /v1/openapi.json", "/v1/openapi.json")?;
    // The rest of the document describes the routes, which have their own sections.
    api.forget("GET /v1/openapi.json", |fact| fact.starts_with("$.") && !fact.starts_with("$.openapi "));
    api.get("GET /v1/overview", "/v1/overview?namespace=team")?;
    api.stream("GET /v1/overview?follow", Request::new("GET /v1/overview?follow&namespace=team"), |_| true)?;
    api.poll("GET /v1/prometheus/peers", "/v1/prometheus/peers?tls", is_filled)?;
    api.poll("GET /v1/prometheus/tasks", "/v1/prometheus/tasks?namespace=team", is_filled)?;
    api.get("GET /v1/prometheus/metrics", "/v1/prometheus/metrics?namespace=team")?;
    api.get("GET /v1/usage", "/v1/usage?namespace=team")?;
    api.get("GET /v1/usage/history", "/v1/usage/history")?;
    // A peer takes its first sample up to a minute after its start.
    api.forget("GET /v1/usage/history", |fact| fact.starts_with("$.points[]"));
    let measure = Request::new("POST /v1/usage/measure").json(json!({"machines": [], "within_ms": 1000}));
    api.repeat("POST /v1/usage/measure", measure, |_| true)?;
    Ok(())
}

fn backup(api: &mut Observer) -> Result<()> {
    let backup = Request::new("POST /v1/backup").json(json!({"passphrase": "sample", "allow_stale": true}));
    api.call("POST /v1/backup", backup, 200)?;
    api.get("GET /v1/backup/position", "/v1/backup/position")?;
    api.get("GET /v1/backup/locks", "/v1/backup/locks")?;
    Ok(())
}
