//! Writes `/etc/resolv.conf` and `/etc/hosts` for a task that has its own network.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use rialto_protocol::model::{Subnet, TaskSpec};

/// Writes both files into a subdirectory of the task's directory and returns that subdirectory.
pub fn write(dir: &Path, spec: &TaskSpec, hostname: &str, address: Ipv4Addr) -> io::Result<PathBuf> {
    let names = dir.join("names");
    fs::create_dir_all(&names)?;
    fs::write(names.join("resolv.conf"), resolv(&spec.task.app.name, Subnet::of(address).gateway()))?;
    let hosts = format!("127.0.0.1 localhost\n::1 localhost ip6-localhost\n{address} {hostname}\n");
    fs::write(names.join("hosts"), hosts)?;
    Ok(names)
}

/// Builds a `resolv.conf` that resolves `SERVICE` within the app and `SERVICE.APP` across apps, before it tries
/// external names.
fn resolv(app: &str, server: Ipv4Addr) -> String {
    format!("nameserver {server}\nsearch {app}.rialto.internal rialto.internal\noptions ndots:2 timeout:2\n")
}
