//! The requests that reach the routes which release 293ea295 added, and the later ones that need the same set-up.

mod apps;
mod cluster;
mod integrations;
mod storage;

use anyhow::Result;
use rialto_chaos::netns::Lab;
use serde_json::Value;

use super::Observer;
use crate::features::Servers;
use crate::http::Request;

pub(super) fn run(api: &mut Observer, lab: &Lab) -> Result<()> {
    let servers = Servers::start(lab)?;
    storage::run(api, lab)?;
    apps::run(api, lab)?;
    integrations::run(api, lab, &servers)?;
    cluster::run(api, lab)
}

/// Calls a route such as `PUT /v1/pools/{name}`, with `name` for its parameter. A null body is not sent.
fn call(api: &mut Observer, route: &str, name: &str, body: Value) -> Result<Value> {
    let request = match route.split(['{', '}']).collect::<Vec<_>>()[..] {
        [before, _, after] => Request::new(&format!("{before}{name}{after}")),
        _ => Request::new(route),
    };
    api.call(route, if body.is_null() { request } else { request.json(body) }, 200)
}

/// Polls a route without parameters until its list `field` has an element.
fn list(api: &mut Observer, path: &str, field: &str) -> Result<Value> {
    api.poll(&format!("GET {path}"), path, |body| !body[field][0].is_null())
}
