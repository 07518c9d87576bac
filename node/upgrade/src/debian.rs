//! The commands of dpkg and apt.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_operations::upgrade::architecture;
use tokio::process::Command;

use crate::program::output;

const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// It includes five minutes of waiting for another user of apt.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(1_800);
/// It tells the package's script not to restart the service.
const VARIABLE: &str = "RIALTO_UPGRADE_INSTALLS";

/// Whether dpkg has installed this program.
pub fn manages(program: &Path) -> bool {
    program == Path::new("/usr/bin/rialtod") && Path::new("/var/lib/dpkg/info/rialto.list").exists()
}

async fn show(package: &Path, format: &str) -> Result<String, String> {
    let shown =
        output(Command::new("dpkg-deb").args(["--show", "--showformat", format]).arg(package), QUERY_TIMEOUT).await;
    shown.map_err(|error| format!("dpkg-deb cannot read the package: {error}"))
}

/// Unpacks a package into `dir`, and returns the path of its program. It runs none of the package's scripts.
pub async fn unpack(package: &Path, dir: &Path) -> Result<PathBuf, String> {
    let (found, needed) =
        (show(package, "${Package} for ${Architecture}").await?, format!("rialto for {}", architecture()));
    if found != needed {
        return Err(format!("the package is {found}, but the machine needs {needed}"));
    }
    let unpacked = output(Command::new("dpkg-deb").arg("--extract").args([package, dir]), QUERY_TIMEOUT).await;
    unpacked.map(|_| dir.join("usr/bin/rialtod")).map_err(|error| format!("cannot unpack the package: {error}"))
}

/// Returns whether the package's version is the installed one. It fails for an older version, which apt would refuse.
pub async fn is_installed(package: &Path) -> Result<bool, String> {
    let new = show(package, "${Version}").await?;
    let query = ["--show", "--showformat", "${db:Status-Status} ${Version}", "rialto"];
    let state = output(Command::new("dpkg-query").args(query), QUERY_TIMEOUT).await;
    let state = state.map_err(|error| format!("dpkg-query has failed: {error}"))?;
    let Some(old) = state.strip_prefix("installed ") else {
        return Err(format!("dpkg lists the package rialto as {state}; run `dpkg --configure -a` there"));
    };
    match output(Command::new("dpkg").args(["--compare-versions", &new, "ge", old]), QUERY_TIMEOUT).await {
        Ok(_) => Ok(new == old),
        Err(_) => Err(format!("the package's version {new} is older than the installed {old}")),
    }
}

/// Installs a package and its dependencies. Changed configuration files stay.
pub async fn install(package: &Path) -> Result<(), String> {
    let mut apt = Command::new("apt-get");
    apt.args(["-q", "-y", "-o", "DPkg::Lock::Timeout=300", "-o", "Dpkg::Options::=--force-confold"]);
    apt.args(["--no-remove", "--no-install-recommends", "--reinstall", "install"]).arg(package);
    // The program needrestart would restart the service too.
    apt.envs([("DEBIAN_FRONTEND", "noninteractive"), ("NEEDRESTART_SUSPEND", "1"), (VARIABLE, "1")]);
    apt.env_remove("NOTIFY_SOCKET");
    output(&mut apt, INSTALL_TIMEOUT).await.map(drop)
}
