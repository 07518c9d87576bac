//! Gives a lab machine the cgroups that systemd would give it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use super::{Lab, LabError, Result};

pub(super) const CGROUPS: &str = "/sys/fs/cgroup";

impl Lab {
    /// Makes the first machine's peer start as a service with a unit for its tasks. Returns that unit's directory in
    /// the hierarchy of `controller`.
    pub fn use_task_unit(&mut self, controller: &str) -> Result<PathBuf> {
        let (root, name) = (Path::new(CGROUPS), format!("rialto-lab-{}", self.machine(0).address()));
        let (unit, tasks) = (format!("{name}.service"), format!("{name}-tasks.service"));
        [&unit, &tasks].into_iter().try_for_each(|cgroup| self.reserve_cgroup(cgroup))?;
        let is_v2 = root.join("cgroup.controllers").exists();
        let tasks = if is_v2 { root.join(tasks) } else { root.join(controller).join(tasks) };
        let systemds = [root.join("unified"), root.join("systemd")].into_iter().find(|top| top.is_dir());
        let unit = systemds.unwrap_or_else(|| root.into()).join(unit);

        let start = self.folder().join("rialtod");
        let program = std::mem::replace(&mut self.machine_mut(0).binaries.rialtod, start.clone());
        let script =
            format!("#!/bin/sh\necho 0 >'{}/cgroup.procs' && exec '{}' \"$@\"\n", unit.display(), program.display());
        fs::create_dir(&unit)
            .and_then(|()| fs::create_dir(&tasks))
            .and_then(|()| fs::write(&start, script))
            .and_then(|()| fs::set_permissions(&start, fs::Permissions::from_mode(0o755)))
            .map_err(LabError::io("creating the cgroups of the units"))?;
        Ok(tasks)
    }
}
