//! Machines, the forecast, the audit log and upgrades.

use std::fs;

use anyhow::Result;
use rialto_chaos::netns::{Lab, run_within};
use serde_json::{Value, json};

use super::{call, list};
use crate::cluster::{TIMEOUT, wait_for};
use crate::http::{Request, text};
use crate::image::{GREETING, program};
use crate::routes::Observer;

pub(super) fn run(api: &mut Observer, lab: &Lab) -> Result<()> {
    api.get("GET /v1/machines/{machine}/drain", "/v1/machines/m2/drain")?;
    // The lists depend on the placement of the tasks.
    api.forget("GET /v1/machines/{machine}/drain", |fact| fact.contains("[]"));
    api.get("GET /v1/machines/{machine}/usage", "/v1/machines/m1/usage")?;
    // A peer takes its first sample up to a minute after its start.
    api.forget("GET /v1/machines/{machine}/usage", |fact| fact.starts_with("$.points[]"));
    call(api, "POST /v1/doctor/probe", "", Value::Null)?;
    call(api, "PUT /v1/forecast", "", json!({"mode": "off"}))?;
    api.get("GET /v1/forecast", "/v1/forecast")?;

    call(api, "PUT /v1/audit/retention", "", json!({"days": 30}))?;
    api.get("GET /v1/audit/retention", "/v1/audit/retention")?;
    for path in ["/v1/audit", "/v1/audit/here"] {
        api.poll(&format!("GET {path}"), &format!("{path}?app=report&result=ok"), |log| log["entries"][0].is_object())?;
        // Only the entry of a slow request has this field.
        api.forget(&format!("GET {path}"), |fact| fact.contains(".until "));
    }
    upgrade(api, lab)
}

/// No machine trusts the key that signs the package, so none installs it.
fn upgrade(api: &mut Observer, lab: &Lab) -> Result<()> {
    let package = program(GREETING);
    fs::write(lab.folder().join("package"), &package)?;
    let sign =
        r#"cd "$0" && ssh-keygen -q -t ed25519 -N '' -f key && ssh-keygen -Y sign -n rialto-package -f key <package"#;
    let signature = run_within(api.machine.inside("sh").args(["-c", sign]).arg(lab.folder()), TIMEOUT)?.ok()?.stdout;

    let stored = api.call("POST /v1/upgrade/packages", Request::new("POST /v1/upgrade/packages").body(package), 200)?;
    let digest = text(&stored["digest"]);
    call(api, "GET /v1/upgrade/packages/{digest}", digest, Value::Null)?;
    let packages = json!([{"name": "rialtod", "digest": digest, "signature": signature}]);
    call(api, "POST /v1/upgrade", "", json!({"packages": packages, "machines": ["m2"]}))?;
    wait_for(api.machine, "/v1/upgrade", |body| body["machines"][0]["reason"].is_string())?;
    list(api, "/v1/upgrade", "machines")?;
    call(api, "DELETE /v1/upgrade", "", Value::Null)?;
    Ok(())
}
