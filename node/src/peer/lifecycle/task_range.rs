//! Settles the task range at startup. A founder picks one, a joining machine takes the token's, and both store it.
//!
//! # Invariants
//!
//! - A machine does not create, restore or join a cluster whose task range overlaps one of its networks. A member keeps
//!   its range until `--task-range` replaces it.

use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

use rialto_node_base::invitation;
use rialto_node_network::host_networks;
use rialto_protocol::model::Range;
use rialto_protocol::model::network::{Block, HostNetworks};
use rialto_storage::state_file;

use super::bootstrap::StartMode;
use crate::config::{Config, ExecutorKind};
use crate::machine;
use crate::peer::PeerError;
use crate::peer::warnings::{Warnings, warn};

/// The file in the data directory that has the cluster's range. Without it, the range is the default one.
pub(super) const FILE: &str = "task-range";
/// It exists from a restore until the restored range has been compared with the machine's networks.
pub(super) const UNCHECKED_FILE: &str = "task-range-unchecked";
/// The second file has the servers behind systemd-resolved.
const RESOLVER_FILES: [&str; 2] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"];

/// Sets the range in `config` unless the user `has_chosen` it. Fails if a new member would lose one of its networks.
pub async fn settle(
    config: &mut Config,
    has_chosen: bool,
    data: &Path,
    mode: &StartMode,
    warnings: &Warnings,
) -> Result<(), PeerError> {
    let mut host = host_networks().await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot compare the task range with this machine's routes");
        HostNetworks::default()
    });
    let is_member = matches!(mode, StartMode::Member { .. });
    let is_restored = data.join(UNCHECKED_FILE).exists();
    if is_member && !is_restored {
        // An earlier version may have left routes that look foreign.
        host.routed.clear();
    } else {
        let settings = RESOLVER_FILES.map(|file| fs::read_to_string(file).unwrap_or_default());
        host.routed.extend(settings.iter().flat_map(|text| name_servers(text)));
    }
    let path = data.join(FILE);
    let failed = |error| PeerError::Door(format!("cannot use {}: {error}; pass --task-range", path.display()));
    let of_cluster = match mode {
        _ if has_chosen && config.task_range.is_some() => config.task_range.unwrap_or_default(),
        StartMode::Member { .. } if has_chosen => return Ok(()),
        StartMode::Member { .. } => load(data).map_err(failed)?,
        StartMode::Founder { .. } => host.free_range().unwrap_or_default(),
        StartMode::Joiner { .. } => config.join.as_deref().map(invitation::task_range).unwrap_or_default(),
    };
    if !has_chosen {
        config.task_range = Some(of_cluster);
    }
    let installs_routes = config.executor == ExecutorKind::Container && machine::is_root();
    if let Some(range) = config.task_range.filter(|_| installs_routes)
        && let Some(overlap) = overlap(&host, range)
    {
        let free = host.free_range().map_or("RANGE".into(), |free| free.to_string());
        let everywhere = format!("restart every member with --task-range {free}, and deploy the apps again");
        match mode {
            StartMode::Member { .. } if is_restored && !has_chosen => {
                return Err(PeerError::Door(format!(
                    "{overlap}; pass --task-range {free} and deploy the apps again, or pass --task-range {range} to \
                     keep the backup's range"
                )));
            }
            StartMode::Member { .. } => warn(warnings, format!("{overlap}; {everywhere}")),
            StartMode::Founder { .. } => return Err(PeerError::Door(format!("{overlap}; pass --task-range {free}"))),
            StartMode::Joiner { .. } => {
                return Err(PeerError::NotAdmitted(format!(
                    "{overlap}; {everywhere}, and then join with a new token; or pass --task-range none here to run \
                     tasks on this machine's network"
                )));
            }
        }
    }
    if load(data).ok() != Some(of_cluster) {
        match store(data, of_cluster) {
            // A member must also start on a full disk.
            Err(error) if is_member => tracing::warn!(%error, "cannot store the task range"),
            stored => stored.map_err(failed)?,
        }
    }
    if is_restored { fs::remove_file(data.join(UNCHECKED_FILE)).map_err(failed) } else { Ok(()) }
}

/// The range that this peer's tokens name. A machine without a task network passes on that of its cluster.
pub fn for_tokens(config: &Config, data: &Path) -> Range {
    config.task_range.or_else(|| load(data).ok()).unwrap_or_default()
}

fn overlap(host: &HostNetworks, range: Range) -> Option<String> {
    let used = host.conflict(range.into())?;
    Some(format!("the task range {range} overlaps {used}, and would cut this machine off from that network"))
}

fn name_servers(settings: &str) -> impl Iterator<Item = Block> {
    let servers = settings.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    servers.filter_map(|server| server.parse::<Ipv4Addr>().ok()).map(|server| Block::new(server, 32))
}

fn load(data: &Path) -> io::Result<Range> {
    let file = data.join(FILE);
    match state_file::read(&file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Range::DEFAULT),
        content => String::from_utf8_lossy(&content?).trim().parse().map_err(|error| state_file::damaged(&file, error)),
    }
}

/// Stores the range of a backup, which the next start checks.
pub(super) fn store_restored(data: &Path, range: Range) -> io::Result<()> {
    state_file::write(&data.join(UNCHECKED_FILE), b"")?;
    store(data, range)
}

fn store(data: &Path, range: Range) -> io::Result<()> {
    if range != Range::DEFAULT {
        return state_file::write(&data.join(FILE), format!("{range}\n").as_bytes());
    }
    match fs::remove_file(data.join(FILE)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_data_directory_keeps_its_range_and_an_older_one_has_the_default() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(load(data.path()).unwrap(), Range::DEFAULT);
        for range in ["10.112.0.0/12".parse().unwrap(), Range::DEFAULT] {
            store(data.path(), range).unwrap();
            assert_eq!(load(data.path()).unwrap(), range);
        }
        fs::write(data.path().join(FILE), "damaged").unwrap();
        assert!(load(data.path()).is_err());
    }

    #[test]
    fn name_servers_count_as_networks_of_the_host() {
        let settings = "# nameserver 10.0.0.1\nnameserver\t10.210.0.53 # office\nnameserver fd00::53\nnameserver\n";
        assert_eq!(Vec::from_iter(name_servers(settings)), [Block::new([10, 210, 0, 53].into(), 32)]);
    }
}
