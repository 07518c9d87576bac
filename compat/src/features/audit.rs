//! The entries of the audit log. In a cluster of three, each machine stores all of them.

use anyhow::{Result, ensure};
use rialto_chaos::netns::Machine;
use serde_json::Value;

use crate::cluster::{API, retry, wait_for};
use crate::http::{Request, contains, elements, get};

/// Extends the retention beyond a year and causes a refusal. Returns the entries without the fields that still change.
pub(super) fn create(machine: &Machine) -> Result<Vec<Value>> {
    machine.done(&["audit", "retention", "500"])?;
    Request::new("DELETE /v1/secrets/absent").bearer("mistyped").over_tcp(API).send(machine)?;
    let log = wait_for(machine, "/v1/audit?limit=1000", |log| {
        elements(&log["entries"]).iter().any(|entry| entry["result"] == "refused")
    })?;
    let mut entries = elements(&log["entries"]).to_vec();
    entries.retain(|entry| entry["result"] != "started");
    for fields in entries.iter_mut().filter_map(Value::as_object_mut) {
        fields.retain(|name, _| !["count", "until", "version"].contains(&name.as_str()));
    }
    Ok(entries)
}

/// Checks that the machine's own files hold every recorded entry.
pub(super) fn check(machine: &Machine, recorded: &[Value]) -> Result<()> {
    retry(&format!("the audit files of {}", machine.name()), || {
        let log = get(machine, "/v1/audit/here?limit=1000")?;
        for expected in recorded {
            ensure!(elements(&log["entries"]).iter().any(|entry| contains(entry, expected)), "{expected} is missing");
        }
        Ok(())
    })
}
