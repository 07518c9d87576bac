//! Installs the Python SDK in a lab.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::{Lab, LabError, Result, run_within};

/// The timeout for copying the environment, and for installing the SDK into it.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The path of a file in `sdk/python`.
pub fn python_sdk(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python").join(path)
}

impl Lab {
    /// Creates a virtual environment with the SDK, Dask and pytest in the lab's directory, and returns its interpreter.
    /// Returns `None` if `scripts/setup` has not installed those packages.
    pub fn install_python(&self) -> Result<Option<PathBuf>> {
        self.install_python_by(&["-a", "--symbolic-link"])
    }

    fn install_python_by(&self, copy_flags: &[&str]) -> Result<Option<PathBuf>> {
        let me = std::env::current_exe().map_err(LabError::io("finding this program"))?;
        let Some(tools) = me.ancestors().map(|up| up.join("python/sdk")).find(|tools| tools.join("ready").exists())
        else {
            return Ok(None);
        };
        let opt = self.folder().join("opt");
        std::fs::create_dir_all(&opt).map_err(LabError::io("creating the Python environment"))?;
        run_within(Command::new("cp").args(copy_flags).arg(tools).arg(opt.join("rialto")), INSTALL_TIMEOUT)?.ok()?;
        let python = opt.join("rialto/bin/python");
        let mut install = Command::new(&python);
        install.args(["-m", "pip", "install", "--no-index", "--no-build-isolation", "--no-cache-dir"]);
        run_within(install.arg(python_sdk("")), INSTALL_TIMEOUT)?.ok()?;
        Ok(Some(python))
    }

    /// Like [`Lab::install_python`], but the environment is `/opt/rialto` on every machine, and so in the image `host`.
    /// A machine loses it when it boots again.
    pub fn install_python_on_machines(&self) -> Result<Option<PathBuf>> {
        if !self.has_wires() {
            return Err(LabError::Impossible("a lab on the loopback interface has no mount namespaces".into()));
        }
        // Containers cannot follow links into the target directory.
        if self.install_python_by(&["-a"])?.is_none() {
            return Ok(None);
        }
        // A machine that is off has no mount namespace either.
        for machine in self.machines().iter().filter(|machine| machine.netns.is_some()) {
            let mut mount = machine.inside("mount");
            run_within(mount.arg("--bind").arg(self.folder().join("opt")).arg("/opt"), INSTALL_TIMEOUT)?.ok()?;
        }
        Ok(Some("/opt/rialto/bin/python".into()))
    }
}

impl super::Machine {
    /// Builds a command that runs `python` on this machine, with no settings but this machine's socket.
    pub fn python_command(&self, python: &Path) -> Command {
        let mut command = self.inside(python);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", &self.folder);
        command.env("TMPDIR", &self.folder).env("PYTHONDONTWRITEBYTECODE", "1").env("RIALTO_SOCKET", self.socket());
        command
    }
}
