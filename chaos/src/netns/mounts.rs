//! Crowds a machine's mount table, as Docker or snaps would.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use super::{LabError, Machine, Result, run_within};

impl Machine {
    /// Mounts `count` empty file systems that only this machine sees. Returns their parent, in which they are numbered.
    pub fn add_mounts(&self, count: usize) -> Result<PathBuf> {
        let parent = self.data().with_file_name("mounts");
        let (list, points) = (parent.join("fstab"), (0..count).map(|number| parent.join(number.to_string())));
        let lines: Vec<String> =
            points.clone().map(|point| format!("tmpfs {} tmpfs size=64k\n", point.display())).collect();
        let written = points.clone().try_for_each(fs::create_dir_all).and_then(|()| fs::write(&list, lines.concat()));
        written.map_err(LabError::io("creating mount points"))?;
        run_within(self.inside("mount").args(["--all", "--fstab"]).arg(list), Duration::from_secs(120))?.ok()?;
        Ok(parent)
    }
}
