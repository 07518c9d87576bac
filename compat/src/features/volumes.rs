//! The app `bank` in the namespace `vault`, with a mirrored volume and a plain one.
//!
//! A volume has one file, whose content differs between its snapshot, its backup and its latest state.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::LEAP_DAY;
use super::shared::RESTIC;
use crate::cluster::{retry, wait_for};
use crate::http::{elements, get, text};
use crate::user::{self, SLEEPER};

const NAMESPACE: &str = "vault";
/// Each names a volume and the service that mounts it.
const VOLUMES: [&str; 2] = ["mirror", "plain"];
/// With this many lines, the file spans several chunks of a block volume.
const LINES: usize = 2000;

/// The IDs of the snapshots, by volume, and of the backup of the plain volume.
#[derive(Debug, Serialize, Deserialize)]
pub struct Saved {
    snapshots: BTreeMap<String, String>,
    backup: String,
}

impl Saved {
    pub(super) fn create(lab: &Lab) -> Result<Self> {
        let machine = lab.machine(0);
        deploy(lab)?;
        let mut snapshots = BTreeMap::new();
        for volume in VOLUMES {
            write(machine, volume, "snapshot")?;
            run(machine, &["volume", "snapshot", &format!("bank/{volume}")])?;
            let path = format!("/v1/volumes/bank%2F{volume}/snapshots?namespace={NAMESPACE}");
            let listed = wait_for(machine, &path, |body| body["snapshots"][0].is_object())?;
            snapshots.insert(volume.into(), text(&listed["snapshots"][0]["id"]).into());
        }
        write(machine, "plain", "backup")?;
        let backup = run(machine, &["volume", "backup", "bank/plain", "--now"])?.trim().into();
        for volume in VOLUMES {
            write(machine, volume, "latest")?;
        }
        wait_for_mirror(machine, |_| true)?;
        Ok(Self { snapshots, backup })
    }

    /// Restores the snapshots, and reads each result in a task.
    pub(super) fn check_snapshots(&self, machine: &Machine) -> Result<()> {
        for volume in VOLUMES {
            restore(machine, volume, &self.snapshots[volume])?;
            expect(machine, volume, "snapshot")?;
        }
        Ok(())
    }

    /// Restores the restic backup, and reads the result in a task.
    pub(super) fn check_backup(&self, machine: &Machine) -> Result<()> {
        restore(machine, "plain", &self.backup)?;
        check_backup_content(machine)
    }
}

/// Creates the namespace and the app with empty volumes.
pub(crate) fn deploy(lab: &Lab) -> Result<()> {
    let machine = lab.machine(0);
    let bind = format!("bind={RESTIC}/{NAMESPACE}/*");
    machine.done(&["namespace", "create", NAMESPACE, "--allow", "image=host", "--allow", &bind])?;
    user::set_secret(machine, NAMESPACE, "restic", "RESTIC_PASSWORD=the password of the fixture\n")?;
    let app = format!(
        "services:
  mirror: {{{SLEEPER}, volumes: ['mirror:/data']}}
  plain: {{{SLEEPER}, volumes: ['plain:/data']}}
volumes:
  mirror:
    x-rialto: {{copies: 2, size: 64m, snapshots: {{schedule: '{LEAP_DAY}', keep: {{last: 3}}}}}}
  plain:
    x-rialto: {{backup: {{to: {RESTIC}, secret: restic, schedule: '{LEAP_DAY}'}}}}
secrets: {{restic: {{external: true}}}}
"
    );
    user::deploy(lab, NAMESPACE, "bank", &app)?;
    wait_for_mirror(machine, |_| true)?;
    Ok(())
}

/// Checks that both volumes have their latest content, and that both copies of the mirror are in sync.
pub(super) fn check(machine: &Machine) -> Result<()> {
    wait_for_mirror(machine, |_| true)?;
    VOLUMES.iter().try_for_each(|volume| expect(machine, volume, "latest"))
}

/// Checks that the plain volume has the content of its backup.
pub fn check_backup_content(machine: &Machine) -> Result<()> {
    expect(machine, "plain", "backup")
}

/// Makes the second copy of the mirror its primary, and reads the file there.
pub(super) fn check_other_copy(machine: &Machine) -> Result<()> {
    let copies = wait_for_mirror(machine, |_| true)?;
    ensure!(copies[1]["is_primary"] == false, "{copies}");
    let other = text(&copies[1]["machine"]);
    run(machine, &["volume", "promote", "bank/mirror", "--machine", other])?;
    let task = format!("/v1/tasks/bank.mirror.1?namespace={NAMESPACE}");
    wait_for(machine, &task, |task| task["machine"] == other && task["state"] == "running")?;
    wait_for_mirror(machine, |copies| copies[0]["machine"] == other)?;
    expect(machine, "mirror", "latest")
}

/// Calls [`wait_for_copies`] for the mirror of `bank`.
pub(crate) fn wait_for_mirror(machine: &Machine, is_ready: impl Fn(&[Value]) -> bool) -> Result<Value> {
    wait_for_copies(machine, NAMESPACE, "bank/mirror", is_ready)
}

/// Waits until two copies are in sync and satisfy `is_ready`. Returns them, with the primary first.
pub(crate) fn wait_for_copies(
    machine: &Machine,
    namespace: &str,
    name: &str,
    is_ready: impl Fn(&[Value]) -> bool,
) -> Result<Value> {
    retry("a healthy mirror", || {
        let list = get(machine, &format!("/v1/volumes?namespace={namespace}"))?;
        let volume = elements(&list["volumes"]).iter().find(|row| row["name"] == name).context("no volume")?;
        let copies = elements(&volume["mirror"]["copies"]);
        ensure!(volume["mirror"]["state"] == "healthy" && copies.len() == 2 && is_ready(copies), "{volume}");
        Ok(copies.into())
    })
}

fn restore(machine: &Machine, volume: &str, id: &str) -> Result<()> {
    let service = format!("bank.{volume}");
    run(machine, &["stop", &service])?;
    retry("the restore", || run(machine, &["volume", "restore", &format!("bank/{volume}"), "--from", id]))?;
    run(machine, &["start", &service])?;
    Ok(())
}

fn write(machine: &Machine, volume: &str, version: &str) -> Result<()> {
    let script = format!("seq -f '{volume} {version} %064g' {LINES} >/data/file && sync /data/file /data");
    user::expect_output(machine, NAMESPACE, &format!("bank.{volume}.1"), &script, "")
}

fn expect(machine: &Machine, volume: &str, version: &str) -> Result<()> {
    let content: String = (1..=LINES).map(|line| format!("{volume} {version} {line:064}\n")).collect();
    user::expect_output(machine, NAMESPACE, &format!("bank.{volume}.1"), "cat /data/file", &content)
}

fn run(machine: &Machine, arguments: &[&str]) -> Result<String> {
    Ok(machine.done(&[&["--namespace", NAMESPACE], arguments].concat())?.stdout)
}
