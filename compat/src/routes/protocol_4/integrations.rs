//! Sources, notification targets, log receivers, sign-on and pools.

use anyhow::Result;
use rialto_chaos::netns::{GitServer, Lab};
use serde_json::{Value, json};

use super::{call, list};
use crate::cluster::{now, wait_for};
use crate::features::endpoint::URL;
use crate::features::{Servers, pools, sign_on, sources};
use crate::http::{Request, text};
use crate::routes::Observer;

pub(super) fn run(api: &mut Observer, lab: &Lab, servers: &Servers) -> Result<()> {
    source(api, &servers.git)?;
    notifications(api)?;
    log_receivers(api)?;
    providers(api)?;
    pool(api, lab)
}

fn source(api: &mut Observer, git: &GitServer) -> Result<()> {
    let commit = sources::push(git, "first")?;
    api.call("POST /v1/sources", sources::prepare(api.machine, git)?, 200)?;
    sources::check(api.machine, &commit)?;
    let mut source = api.poll("GET /v1/sources/{name}", "/v1/sources/followed", |body| body["state"] == "synced")?;
    list(api, "/v1/sources", "sources")?;
    api.call("POST /v1/hooks/{scope}/{name}", sources::webhook(), 200)?;
    call(api, "POST /v1/sources/{name}/poll", "followed", Value::Null)?;
    call(api, "POST /v1/sources/{name}/sync", "followed", Value::Null)?;
    wait_for(api.machine, "/v1/sources/followed", |body| body["state"] == "synced")?;
    call(api, "PUT /v1/sources/{name}", "followed", source["spec"].clone())?;

    let mut spec = source["spec"].take();
    spec["paused"] = true.into();
    spec["tag"] = "v*".into();
    spec["variables"] = json!({"WORD": "sample"});
    spec["secret_variables"] = json!({"TOKEN": "git-hook"});
    Request::new("PUT /v1/sources/followed").json(spec).fetch(api.machine)?;
    api.get("GET /v1/sources/{name} with variables", "/v1/sources/followed")?;
    api.forget("GET /v1/sources/{name} with variables", |fact| !fact.starts_with("$.spec"));

    call(api, "DELETE /v1/sources/{name}", "followed", Value::Null)?;

    // Whether a plan has a note is a matter of wording.
    for section in
        ["GET /v1/sources", "GET /v1/sources/{name}", "POST /v1/sources/{name}/sync", "PUT /v1/sources/{name}"]
    {
        api.forget(section, |fact| fact.contains(".notes[]"));
    }
    Ok(())
}

fn notifications(api: &mut Observer) -> Result<()> {
    let target = json!({"name": "ops", "kind": "webhook", "url": format!("{URL}/alerts")});
    api.call("POST /v1/notifications", Request::new("POST /v1/notifications?cluster").json(target), 200)?;
    api.call("POST /v1/notifications/{name}/test", Request::new("POST /v1/notifications/ops/test?cluster"), 200)?;
    list(api, "/v1/notifications", "targets")?;
    api.call("DELETE /v1/notifications/{name}", Request::new("DELETE /v1/notifications/ops?cluster"), 200)?;
    Ok(())
}

fn log_receivers(api: &mut Observer) -> Result<()> {
    for path in ["/v1/log-receivers/{name}", "/v1/cluster/log-receivers/{name}"] {
        call(api, &format!("PUT {path}"), "otel", json!({"url": URL}))?;
        list(api, "/v1/log-receivers", "receivers")?;
        call(api, &format!("DELETE {path}"), "otel", Value::Null)?;
    }
    Ok(())
}

fn providers(api: &mut Observer) -> Result<()> {
    sign_on::create(api.machine)?;
    list(api, "/v1/sso", "providers")?;
    list(api, "/v1/sso/providers", "providers")?;
    let begun = api.get("GET /v1/sso/begin", sign_on::BEGIN)?;
    api.call("POST /v1/sso/finish", sign_on::finish(&begun, now())?, 200)?;
    api.call("POST /v1/sso/exchange", sign_on::exchange(sign_on::REPOSITORY, now()), 200)?;

    call(api, "POST /v1/sso/providers", "", json!({"name": "spare", "spec": {"issuer": URL, "audience": "spare"}}))?;
    let rule = json!({"claims": {"groups": "ops"}, "namespaces": ["vault"], "role": "admin"});
    let added = call(api, "POST /v1/sso/providers/{name}/rules", "spare", rule)?;
    call(api, "DELETE /v1/sso/rules/{id}", text(&added["id"]), Value::Null)?;
    call(api, "DELETE /v1/sso/providers/{name}", "spare", Value::Null)?;
    Ok(())
}

fn pool(api: &mut Observer, lab: &Lab) -> Result<()> {
    pools::create(lab)?;
    list(api, "/v1/pools", "pools")?;
    let mut spec = api.get("GET /v1/pools/{name}", "/v1/pools/workers")?["spec"].take();
    spec["paused"] = true.into();
    call(api, "PUT /v1/pools/{name}", "workers", spec.clone())?;
    spec["name"] = "spare".into();
    call(api, "POST /v1/pools", "", spec)?;
    api.call("DELETE /v1/pools/{name}", Request::new("DELETE /v1/pools/spare?force"), 200)?;
    Ok(())
}
