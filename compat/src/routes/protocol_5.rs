//! The requests that reach the routes which release bb2a02a6 added, and that need only one machine.

use anyhow::{Result, bail, ensure};
use rialto_chaos::netns::Lab;
use serde_json::{Value, json};

use super::{Observer, shape};
use crate::cluster::retry;
use crate::http::Request;
use crate::image::{self, GREETING};
use crate::protocol_5::built_image::DOCKERFILE;
use crate::protocol_5::{NAMESPACE, app_backup, create_namespace, route_keys};
use crate::user;

pub(super) fn run(api: &mut Observer, lab: &Lab) -> Result<()> {
    create_namespace(api.machine)?;
    build(api)?;

    user::deploy(lab, "default", "portal", route_keys::APP)?;
    api.get("GET /v1/apps/{app} with the keys of routes", "/v1/apps/portal")?;
    api.poll("GET /v1/findings", "/v1/findings?app=portal", |body| body["findings"][0].is_object())?;

    let tolerance = json!({"machine_ms": 12_000, "floating_address_ms": 3000});
    api.call("PUT /v1/tolerance", Request::new("PUT /v1/tolerance").json(tolerance), 200)?;
    api.get("GET /v1/tolerance", "/v1/tolerance")?;
    api.get("GET /v1/doctor/workers", "/v1/doctor/workers")?;

    recovery(api, lab)
}

fn recovery(api: &mut Observer, lab: &Lab) -> Result<()> {
    let post = |path: &str| Request::new(&format!("POST /v1/{path}?namespace={NAMESPACE}"));

    app_backup::deploy_and_drill(lab)?;
    api.get("GET /v1/apps/{app} with a drill", &format!("/v1/apps/notes?namespace={NAMESPACE}"))?;
    api.get("GET /v1/status with drills", "/v1/status")?;
    api.forget("GET /v1/status with drills", |fact| !fact.starts_with("$.drills"));

    let saved = operation(api, "POST /v1/apps/{app}/backups", post("apps/notes/backups"), "saved")?;
    api.get("GET /v1/apps/{app}/backups", &format!("/v1/apps/notes/backups?namespace={NAMESPACE}"))?;

    let volumes = post("volume-backups").json(json!({"volumes": ["notes/pages"]}));
    operation(api, "POST /v1/volume-backups", volumes, "saved")?;

    let restore = |dry_run: bool| post("apps/notes/restore").json(json!({"from": saved["id"], "dry_run": dry_run}));
    operation(api, "POST /v1/apps/{app}/restore as a dry run", restore(true), "planned")?;
    operation(api, "POST /v1/apps/{app}/restore", restore(false), "restored")?;

    let drill = json!({"from": "latest", "service": "main", "command": ["cat", "/data/page"], "timeout_ms": 80_000});
    operation(api, "POST /v1/apps/{app}/drill", post("apps/notes/drill").json(drill), "passed")?;

    Ok(())
}

/// Reads a stream up to the line with the field `last`, and returns that field. Progress and notes depend on timing.
fn operation(api: &mut Observer, section: &str, request: Request, last: &str) -> Result<Value> {
    // The peer refuses an operation until the previous one has cleaned up.
    let mut lines = retry(section, || api.open(section, request.clone()))?;
    let mut line = api.read_until(section, &mut lines, |line| line[last].is_object() || line["failed"].is_object())?;
    ensure!(line[last].is_object(), "{section}: {line}");

    api.forget(section, |fact| fact.starts_with("$.progress") || fact.starts_with("$.note"));
    Ok(line[last].take())
}

/// Runs the session of a build, and notes its events.
fn build(api: &mut Observer) -> Result<()> {
    const SECTION: &str = "GET /v1/builds";
    const INPUT: u8 = 2;
    const INPUT_END: u8 = 3;
    const OUTPUT: u8 = 6;
    const ERROR_OUTPUT: u8 = 7;
    const ENDED: u8 = 8;

    let context = image::archive(&[("0/greet", &image::program(GREETING))]);
    let request = json!({"repository": "sample", "dockerfile": DOCKERFILE, "digest": image::digest(&context)});

    let mut session = api.open_session(SECTION, "/v1/builds")?;
    session.send_frame(INPUT, request.to_string().as_bytes())?;
    session.send_frame(INPUT_END, &[])?;

    let mut log = Vec::new();
    loop {
        let (kind, payload) = session.read_frame()?;
        api.facts.add(SECTION, [format!("frame {kind}")]);

        match kind {
            OUTPUT if payload == br#""send_context""# => {
                api.facts.add(SECTION, ["event send_context".to_owned()]);
                session.send_frame(INPUT, &context)?;
                session.send_frame(INPUT_END, &[])?;
            }
            OUTPUT => api.facts.add(SECTION, shape::of_json(&serde_json::from_slice(&payload)?)),
            ERROR_OUTPUT => log.extend(payload),
            ENDED => return Ok(()),
            _ => bail!("{SECTION}: {}\n{}", String::from_utf8_lossy(&payload), String::from_utf8_lossy(&log)),
        }
    }
}
