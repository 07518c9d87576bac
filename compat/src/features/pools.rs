//! The pool `workers`, which keeps one machine. Its provider stores each request for a machine in the shared directory.

use std::fs;

use anyhow::{Result, ensure};
use rialto_chaos::netns::Lab;
use serde_json::Value;

use super::shared::{self, MOUNT_POINT};
use crate::cluster::{retry, wait_for, wait_until_ready};
use crate::http::text;
use crate::user;

/// The index of the machine that joins the pool.
const WORKER: usize = 4;

/// Creates the pool, and returns its request for a machine.
pub(crate) fn create(lab: &Lab) -> Result<Value> {
    let machine = lab.machine(0);
    let provider = lab.folder().join("provider.sh");
    fs::write(&provider, include_str!("provider.sh"))?;
    fs::create_dir(shared::directory(lab).join("cloud"))?;
    user::set_secret(machine, "default", "cloud-key", "key of the cloud")?;
    let line = format!(
        "pool create workers --min 1 --max 1 --cpus 4 --memory 4g --label zone=a --join-timeout 1h \
         --secret cloud-key --volume {MOUNT_POINT}/cloud:/cloud --config"
    );
    let flags: Vec<&str> = line.split(' ').collect();
    machine.done(&[&flags[..], &[&provider.to_string_lossy(), "host", "sh", "/provider.sh"]].concat())?;
    let requested = retry("the request for a machine", || request(lab))?;
    wait_for(machine, "/v1/pools/workers", |pool| pool["starting"] == 1)?;
    Ok(requested)
}

/// Returns the only request that the provider has stored.
fn request(lab: &Lab) -> Result<Value> {
    let files: Vec<_> = fs::read_dir(shared::directory(lab).join("cloud"))?.collect::<Result<_, _>>()?;
    ensure!(files.len() == 1, "the pool has the machines {files:?}");
    Ok(serde_json::from_slice(&fs::read(files[0].path())?)?)
}

/// Starts the requested machine. Checks that the pool counts it as its own, and has created no other.
pub fn check_join(lab: &mut Lab, requested: &Value) -> Result<()> {
    let name = text(&requested["machine"]);
    let worker = lab.machine_mut(WORKER);
    worker.rename(name);
    worker.spawn(&["--join", text(&requested["invitation"])])?;
    wait_until_ready(worker)?;
    wait_for(lab.machine(0), "/v1/pools/workers", |pool| pool["machines"][0]["name"] == name && pool["starting"] == 0)?;
    ensure!(request(lab)? == *requested, "the pool has replaced {name}");
    Ok(())
}
