//! Mirrors, snapshots, and the backups of volumes and of the cluster.

use anyhow::{Result, ensure};
use rialto_chaos::netns::Lab;
use serde_json::{Value, json};

use super::call;
use crate::features::shared::RESTIC;
use crate::features::{LEAP_DAY, volumes};
use crate::http::{Request, elements, text};
use crate::routes::Observer;
use crate::user::{self, SLEEPER};

pub(super) fn run(api: &mut Observer, lab: &Lab) -> Result<()> {
    volumes::deploy(lab)?;
    snapshots(api)?;
    mirror(api)?;
    backups(api, lab)?;
    cluster_backups(api)
}

fn path(rest: &str) -> String {
    format!("/v1/volumes/{rest}?namespace=vault")
}

fn post(rest: &str) -> Request {
    Request::new(&format!("POST {}", path(rest)))
}

/// Reads a stream up to the line with the field `last`. A short transfer may report no progress.
fn transfer(api: &mut Observer, section: &str, request: Request, last: &str) -> Result<Value> {
    let mut line = api.stream(section, request, |line| line[last].is_object() || line["failed"].is_object())?;
    ensure!(line[last].is_object(), "{section}: {line}");
    api.forget(section, |fact| fact.starts_with("$.progress") || fact.starts_with("$.note"));
    Ok(line[last].take())
}

/// Records one part of the listed volumes, as soon as the part has `field`.
fn details(api: &mut Observer, part: &str, field: &str) -> Result<()> {
    let section = format!("GET /v1/volumes with {part}");
    api.poll(&section, "/v1/volumes?namespace=vault", |body| {
        elements(&body["volumes"]).iter().any(|volume| volume[part][field].is_string())
    })?;
    api.forget(&section, |fact| !fact.starts_with(&format!("$.volumes[].{part}")));
    Ok(())
}

fn snapshots(api: &mut Observer) -> Result<()> {
    let taken = transfer(api, "POST /v1/volumes/{name}/snapshots", post("bank%2Fplain/snapshots"), "snapshot")?;
    api.poll("GET /v1/volumes/{name}/snapshots", &path("bank%2Fplain/snapshots"), |body| {
        body["snapshots"][0].is_object()
    })?;
    details(api, "snapshots", "last_at")?;
    let snapshot = path(&format!("bank%2Fplain/snapshots/{}", text(&taken["id"])));
    api.session("GET /v1/volumes/{name}/snapshots/{id}", &snapshot, json!({"read": {"path": "/"}}), None)?;
    let restore = post("copy/restore").json(json!({"from": taken["id"]}));
    transfer(api, "POST /v1/volumes/{name}/restore", restore, "restored")?;
    api.call("DELETE /v1/volumes/{name}/snapshots/{id}", Request::new(&format!("DELETE {snapshot}")), 200)?;
    api.open_session("GET /v1/volumes/{name}/restore", &path("copy/restore"))?;
    Ok(())
}

fn mirror(api: &mut Observer) -> Result<()> {
    api.call("POST /v1/volumes/{name}/scrub", post("bank%2Fmirror/scrub"), 200)?;
    let copies = volumes::wait_for_mirror(api.machine, |copies| copies[0]["scrub"].is_object())?;
    details(api, "mirror", "state")?;
    let promote = post("bank%2Fmirror/promote").json(json!({"machine": copies[1]["machine"]}));
    api.call("POST /v1/volumes/{name}/promote", promote, 200)?;
    // A copy may report its scrub after these responses.
    for action in ["scrub", "promote"] {
        api.forget(&format!("POST /v1/volumes/{{name}}/{action}"), |fact| fact.contains(".scrub"));
    }
    Ok(())
}

fn backups(api: &mut Observer, lab: &Lab) -> Result<()> {
    let app = format!(
        "services:
  main: {{{SLEEPER}, volumes: ['data:/data']}}
volumes:
  data:
    x-rialto: {{backup: {{to: {RESTIC}, secret: restic, schedule: '{LEAP_DAY}', dump: [echo, rows]}}}}
secrets: {{restic: {{external: true}}}}
"
    );
    user::deploy(lab, "vault", "db", &app)?;
    transfer(api, "POST /v1/volumes/{name}/backups", post("db%2Fdata/backups"), "saved")?;
    api.get("GET /v1/volumes/{name}/backups", &path("db%2Fdata/backups"))?;
    details(api, "backup", "succeeded_at")?;
    let read = json!({"read": {"path": "/"}});
    api.session("GET /v1/volumes/{name}/dumps/{id}", &path("db%2Fdata/dumps/latest"), read, None)?;
    // Whether the session has error output depends on its duration.
    api.forget("GET /v1/volumes/{name}/dumps/{id}", |fact| fact == "frame 7");
    Ok(())
}

fn cluster_backups(api: &mut Observer) -> Result<()> {
    let policy = json!({"to": RESTIC, "schedule": LEAP_DAY, "images": true, "keep": {"last": 3}});
    call(api, "PUT /v1/backup/schedule", "", json!({"passphrase": "a sample passphrase", "policy": policy}))?;
    call(api, "POST /v1/backup/run", "", Value::Null)?;
    api.poll("GET /v1/backup/schedule", "/v1/backup/schedule", |body| {
        body["last"].is_object() && body["running_on"].is_null()
    })?;
    api.poll("GET /v1/backup/stored", "/v1/backup/stored", |body| body["backups"][0].is_object())?;
    call(api, "DELETE /v1/backup/schedule", "", Value::Null)?;
    Ok(())
}
