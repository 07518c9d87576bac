//! A directory that all machines share, as they would share a file server.

use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use rialto_chaos::netns::{Lab, run_within};

use crate::cluster::TIMEOUT;

/// The name of the directory in the lab's directory and in a recording's archive.
pub const NAME: &str = "shared";
/// The ledger stores this path, so it is the same on every host. Only the machines see the mount.
pub const MOUNT_POINT: &str = "/var/backups";
/// The target of all restic backups.
pub const RESTIC: &str = "/var/backups/restic";

/// Returns the path of the directory outside the machines.
pub fn directory(lab: &Lab) -> PathBuf {
    lab.folder().join(NAME)
}

/// Mounts the directory on every machine, and lets tasks use it.
pub(super) fn mount(lab: &mut Lab) -> Result<()> {
    let directory = directory(lab);
    fs::create_dir_all(directory.join("restic"))?;
    for machine in lab.machines() {
        run_within(machine.inside("mount").arg("--bind").arg(&directory).arg(MOUNT_POINT), TIMEOUT)?.ok()?;
    }
    lab.set_flags(&["--allow", &format!("bind={MOUNT_POINT}/*")]);
    Ok(())
}
