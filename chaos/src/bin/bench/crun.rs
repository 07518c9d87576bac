//! Runs `true` under crun, as a baseline for the cost of starting containers.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use rialto_chaos::netns::{Machine, run_within};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);

/// A crun bundle that mounts the host's `/usr` read-only, as the `host` image does.
pub struct Crun<'a> {
    machine: &'a Machine,
    bundle: String,
}

impl<'a> Crun<'a> {
    /// Creates the bundle, and fails if crun cannot run it.
    pub fn prepare(machine: &'a Machine, bundle: &Path) -> Result<Self> {
        std::fs::create_dir_all(bundle.join("rootfs/usr"))?;
        for name in ["bin", "sbin", "lib", "lib64"] {
            std::os::unix::fs::symlink(format!("usr/{name}"), bundle.join("rootfs").join(name))?;
        }
        // crun rejects a hybrid cgroup layout. The unmount affects only this machine's mount namespace.
        if Path::new("/sys/fs/cgroup/unified").is_dir() {
            run_within(machine.inside("umount").arg("/sys/fs/cgroup/unified"), LIMIT)?.ok()?;
        }
        let crun = Self { machine, bundle: bundle.display().to_string() };
        run_within(machine.inside("crun").args(["spec", "--bundle", &crun.bundle]), LIMIT)?.ok()?;
        let file = bundle.join("config.json");
        let mut config: Value = serde_json::from_slice(&std::fs::read(&file)?)?;
        config["root"]["readonly"] = json!(true);
        config["process"]["terminal"] = json!(false);
        config["process"]["args"] = json!(["true"]);
        let usr = json!({"destination": "/usr", "type": "bind", "source": "/usr", "options": ["rbind", "ro"]});
        config["mounts"].as_array_mut().context("crun's spec has no mounts")?.push(usr);
        std::fs::write(&file, config.to_string())?;
        crun.run(usize::MAX)?;
        Ok(crun)
    }

    /// Runs one container and returns the time until its exit.
    pub fn run(&self, round: usize) -> Result<Duration> {
        let name = format!("rialto-bench-{}-{round}", std::process::id());
        let mut command = self.machine.inside("crun");
        command.args(["--cgroup-manager=cgroupfs", "run", "--bundle", &self.bundle, &name]);
        Ok(run_within(&mut command, LIMIT)?.ok()?.took)
    }

    /// Runs `count` containers, two per core at a time, and returns the time until the last exit.
    pub fn run_many(&self, count: u32) -> Result<Duration> {
        const SCRIPT: &str =
            r#"seq "$1" | xargs -P "$2" -I {} crun --cgroup-manager=cgroupfs run --bundle "$3" "$4-{}""#;
        let parallel = 2 * std::thread::available_parallelism()?.get();
        let name = format!("rialto-bench-{}", std::process::id());
        let mut command = self.machine.inside("sh");
        command.args(["-c", SCRIPT, "sh", &count.to_string(), &parallel.to_string(), &self.bundle, &name]);
        Ok(run_within(&mut command, LIMIT)?.ok()?.took)
    }
}
