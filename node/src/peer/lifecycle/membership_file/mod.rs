//! Remembers outside the data directory that an installed machine is a member, and waits for a disk that is late.
//!
//! An empty data directory makes a peer create a cluster or join as a new machine. A disk that is not mounted looks the
//! same, or even shows an outdated directory beneath its mount point.
//!
//! # Invariants
//!
//! - Only the peer of the service writes the file. Other peers share the host's `/etc`, and choose their own directories.
//! - A waiting peer creates nothing at the path of its data directory.

mod mounts;
#[cfg(test)]
mod tests;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rialto_node_base::identity::{CLUSTER_FILE, KEY_FILE};
use rialto_protocol::base::ids::ClusterId;
use sd_notify::NotifyState;
use serde::{Deserialize, Serialize};

use self::mounts::Mounts;
use super::bootstrap::LEDGER_FILE;
use crate::config::Config;

const DEFAULT_FILE: &str = "/etc/rialto/membership";
/// Names the file for a peer that another service manager runs.
const FILE_VARIABLE: &str = "RIALTO_MEMBERSHIP_FILE";
const HEADING: &str = "# rialtod waits for this data directory. Delete this file to let it start as a new machine.\n";
const POLL: Duration = Duration::from_secs(1);
const LOG_AGAIN_AFTER: Duration = Duration::from_secs(300);

/// The content of the file. It describes the last start as a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    cluster: String,
    data: PathBuf,
    /// The mount point of the file system that held the directory.
    mount: PathBuf,
    /// The result of [`request_of`].
    request: Option<String>,
}

/// The file of this peer, if it is the peer of an installed machine.
fn own_file() -> Option<PathBuf> {
    if let Some(file) = std::env::var_os(FILE_VARIABLE).filter(|file| !file.is_empty()) {
        return Some(file.into());
    }

    // The unit cannot name the file, because `rialto upgrade` may replace only the program.
    let cgroups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let is_service = cgroups.lines().any(|line| line.ends_with("/rialtod.service"));
    (is_service && crate::machine::is_root()).then(|| DEFAULT_FILE.into())
}

fn load_record(file: &Path) -> io::Result<Record> {
    toml::from_str(&fs::read_to_string(file)?).map_err(|_| io::ErrorKind::InvalidData.into())
}

/// A digest of the token and the backup in the settings. These often stay there, so only new ones ask for a new start.
fn request_of(config: &Config) -> Option<String> {
    if config.join.is_none() && config.restore.is_none() {
        return None;
    }
    let token = config.join.as_deref().unwrap_or_default().trim();
    let backup = config.restore.as_deref().unwrap_or(Path::new("")).display();
    Some(blake3::hash(format!("{token}\n{backup}").as_bytes()).to_hex()[..16].into())
}

fn absolute_data(config: &Config) -> PathBuf {
    std::path::absolute(&config.data).unwrap_or_else(|_| config.data.clone())
}

/// Returns why the peer must not use `data` yet.
fn reason_to_wait(file: &Path, data: &Path, request: Option<&str>, mounts: impl Fn() -> Mounts) -> Option<String> {
    let record = match load_record(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        record => record.ok(),
    };
    // Damage to some of these files is a matter for the checks of the start. Looking also triggers an automount.
    let has_peer = [KEY_FILE, CLUSTER_FILE, LEDGER_FILE].iter().any(|name| data.join(name).exists());
    let is_empty = || (!has_peer).then(|| "it is empty or missing".to_owned());
    let not_mounted = |mount: &Path| format!("{} is not mounted", mount.display());

    // An unreadable file still shows that the machine was a member.
    let Some(record) = record else { return is_empty() };

    // Choosing another directory is deliberate, but its disk may be late too.
    if record.data != data {
        return mounts().awaited_for(data).map(not_mounted);
    }
    if !mounts().is_mounted(&record.mount) {
        return Some(not_mounted(&record.mount));
    }
    if request.is_some() && request != record.request.as_deref() {
        return None;
    }
    is_empty()
}

fn explain_wait(file: &Path, data: &Path, reason: &str) -> String {
    format!(
        "waiting for the data directory {}: {reason}, and this machine is a member of a cluster; mount its disk, or run \
         `rm {}` to start as a new machine",
        data.display(),
        file.display()
    )
}

/// Blocks an installed machine until its data directory is there, or until the operator has deleted the file.
#[doc(hidden)]
pub fn await_data_directory(config: &Config) {
    let Some(file) = own_file() else { return };
    let data = absolute_data(config);
    let request = request_of(config);

    let mut logged: Option<(String, Instant)> = None;
    while let Some(reason) = reason_to_wait(&file, &data, request.as_deref(), Mounts::of_host) {
        if logged.as_ref().is_none_or(|(last, at)| *last != reason || at.elapsed() >= LOG_AGAIN_AFTER) {
            let message = explain_wait(&file, &data, &reason);
            tracing::warn!("{message}");
            // A unit that is still starting would hold up the boot and the package manager. The CLI shows the status.
            let _ = sd_notify::notify(false, &[NotifyState::Ready, NotifyState::Status(&message)]);
            logged = Some((reason, Instant::now()));
        }
        std::thread::sleep(POLL);
    }

    if logged.is_some() {
        tracing::info!("the data directory is available");
        let _ = sd_notify::notify(false, &[NotifyState::Status("")]);
    }
}

/// Fails if the service uses the same data directory, and its disk is missing. `rialtod join` runs outside the service,
/// and scripts repeat it. With the disk in place, it is a deliberate step.
#[doc(hidden)]
pub fn require_data_disk(config: &Config) -> io::Result<()> {
    let file = own_file().unwrap_or_else(|| DEFAULT_FILE.into());
    let data = absolute_data(config);
    if !load_record(&file).is_ok_and(|record| record.data == data) {
        return Ok(());
    }

    match reason_to_wait(&file, &data, Some("rialtod join"), Mounts::of_host) {
        Some(reason) => Err(io::Error::other(format!("the service is {}", explain_wait(&file, &data, &reason)))),
        None => Ok(()),
    }
}

/// The data directory of an installed machine's last start.
pub fn former_data_directory() -> Option<PathBuf> {
    load_record(&own_file()?).ok().map(|record| record.data)
}

/// Records the membership of an installed machine. The error is a warning for `rialto status`.
pub fn remember_membership(config: &Config, cluster: ClusterId) -> Result<(), String> {
    let Some(file) = own_file() else { return Ok(()) };
    write_record(&file, &absolute_data(config), request_of(config), cluster, &Mounts::of_host()).map_err(|error| {
        format!(
            "cannot write {}: {error}; if its data disk is missing at a start, this machine may start as a new one",
            file.display()
        )
    })
}

fn write_record(
    file: &Path,
    data: &Path,
    request: Option<String>,
    cluster: ClusterId,
    mounts: &Mounts,
) -> io::Result<()> {
    let mount = mounts.holder_of(&data.canonicalize()?).to_owned();
    let record = Record { cluster: cluster.hex(), data: data.into(), mount, request };
    if load_record(file).is_ok_and(|known| known == record) {
        return Ok(());
    }

    let text = toml::to_string(&record).map_err(io::Error::other)?;
    file.parent().map_or(Ok(()), fs::create_dir_all)?;
    rialto_storage::state_file::write_plain(file, format!("{HEADING}{text}").as_bytes())
}
