//! Apps, their tasks and their routes.

use anyhow::Result;
use rialto_chaos::netns::Lab;
use serde_json::{Value, json};

use super::{call, list};
use crate::cluster::wait_for;
use crate::features::acme;
use crate::features::https::{ACME_HOST, Roots};
use crate::http::Request;
use crate::image::{GREETING, Image};
use crate::routes::Observer;
use crate::routes::scenario::{change, spec};

const REPORT: &str = "
services:
  main:
    image: host
    init: true
    command: [sh, -c, 'echo started; exec sleep infinity']
    environment: {VERSION: 1}
    secrets: [key]
  rare: {image: host, command: 'true', x-rialto: {schedule: {cron: '0 0 29 2 *'}}}
secrets: {key: {external: true}}
";

pub(super) fn run(api: &mut Observer, lab: &Lab) -> Result<()> {
    let deploy = json!({"change": change(), "spec": spec(REPORT)?, "secrets": {"key": {"value": "eA=="}}});
    call(api, "POST /v1/apps/{app}/check", "report", json!({"spec": deploy["spec"]}))?;
    call(api, "POST /v1/apps/{app}/deploy", "report", deploy)?;
    wait_for(api.machine, "/v1/tasks/report.main.1", |task| task["state"] == "running")?;
    api.get("GET /v1/apps/{app}/definition", "/v1/apps/report/definition")?;
    list(api, "/v1/schedules", "schedules")?;
    api.get("GET /v1/advice", "/v1/advice?app=report")?;
    tasks(api)?;
    for action in ["stop", "start"] {
        let request = Request::new(&format!("POST /v1/apps/report/{action}?service=main&change={}", change()));
        api.call(&format!("POST /v1/apps/{{app}}/{action}"), request, 200)?;
    }
    Request::new("POST /v1/images?name=tiny").body(Image::new(GREETING).to_archive()).fetch(api.machine)?;
    api.get("GET /v1/images/{name}/archive", "/v1/images/tiny/archive")?;
    routes(api, lab)
}

fn tasks(api: &mut Observer) -> Result<()> {
    api.get("GET /v1/tasks/{task}/setup", "/v1/tasks/report.main.1/setup")?;
    api.open_session("GET /v1/tasks/{task}/port-forward", "/v1/tasks/report.main.1/port-forward")?;

    let section = "POST /v1/tasks/{task}/terminal";
    let command = json!({"command": ["head", "-n", "1"], "size": {"columns": 80, "rows": 24}});
    let mut lines = api.open(section, Request::new("POST /v1/tasks/report.main.1/terminal").json(command))?;
    let opened = api.read_until(section, &mut lines, |line| line["terminal"].is_string())?;
    call(api, "POST /v1/terminals/input", "", json!({"terminal": opened["terminal"], "data": "eAo="}))?;
    api.read_until(section, &mut lines, |line| line["exited"].is_object())?;

    let section = "GET /v1/logs/{name}/search";
    let mut lines = api.open(section, Request::new("GET /v1/logs/report/search?grep=START&ignore_case&tail=5"))?;
    api.read_until(section, &mut lines, |line| line["output"].is_object())?;
    api.read_until(section, &mut lines, |line| line["searched"].is_object())?;
    Ok(())
}

fn routes(api: &mut Observer, lab: &Lab) -> Result<()> {
    acme::order(lab, &mut Roots::create(lab)?, |enable| api.call("PUT /v1/routes/acme", enable, 200))?;
    api.get("GET /v1/apps/{app} with routes", "/v1/apps/front")?;
    api.poll("GET /v1/routes/traffic", "/v1/routes/traffic", |body| body["routes"] != json!({}))?;
    list(api, "/v1/routes", "routes")?;
    api.get("GET /v1/routes/root", "/v1/routes/root")?;
    call(api, "PATCH /v1/routes/settings", "", json!({"access_log": false}))?;
    api.get("GET /v1/routes/settings", "/v1/routes/settings")?;
    api.get("GET /v1/routes/challenges/{host}", &format!("/v1/routes/challenges/{ACME_HOST}"))?;
    api.get("GET /v1/routes/acme", "/v1/routes/acme")?;
    call(api, "POST /v1/routes/renew", "", json!({"hosts": [ACME_HOST]}))?;
    call(api, "DELETE /v1/routes/acme", "", Value::Null)?;

    list(api, "/v1/addresses", "addresses")?;
    call(api, "PUT /v1/addresses/{address}", "192.0.2.101", Value::Null)?;
    call(api, "DELETE /v1/addresses/{address}", "192.0.2.101", Value::Null)?;
    Ok(())
}
