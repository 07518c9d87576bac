//! Measures what only this machine knows: its disks, and its replica's view of the lock group.

use std::path::{Path, PathBuf};

use nix::sys::statvfs::statvfs;
use rialto_locks::node_id;
use rialto_node_base::background::spawn_blocking;
use rialto_node_base::host::is_disk_full;
use rialto_operations::notify::DiskLevel;
use rialto_protocol::view::View;
use tokio::task::JoinHandle;

use crate::Context;

/// The directories in the data directory that may be separate file systems.
pub const MOUNT_POINTS: [&str; 4] = ["volumes", "executor", "executor/images", "executor/tasks"];

/// The level of the data directory's fullest disk. A disk that hangs keeps its level, and delays no notification.
#[derive(Default)]
pub struct Disks {
    pub level: DiskLevel,
    measuring: Option<JoinHandle<DiskLevel>>,
}

impl Disks {
    /// Takes the result of the last measurement, and starts the next.
    pub async fn refresh(&mut self, data: &Path) {
        if let Some(measured) = self.measuring.take_if(|measuring| measuring.is_finished()) {
            self.level = measured.await.unwrap_or(self.level);
        }
        let (data, before) = (data.to_owned(), self.level);
        self.measuring.get_or_insert_with(|| spawn_blocking(move || measure(data, before)));
    }
}

fn measure(data: PathBuf, before: DiskLevel) -> DiskLevel {
    let level = |path: PathBuf| {
        let disk = statvfs(&path).ok()?;
        let [free, total] =
            [disk.blocks_available(), disk.blocks()].map(|blocks| blocks.saturating_mul(disk.fragment_size()));
        Some(if is_disk_full(&path) { DiskLevel::Full } else { before.next(free, total) })
    };
    let paths = MOUNT_POINTS.map(|name| data.join(name));
    paths.into_iter().chain([data]).filter_map(level).max().unwrap_or(before)
}

/// The voters of the lock group, if this peer is one and knows a leader.
pub fn led_voters(context: &Context) -> Vec<u64> {
    // The channel closes when the replica stops.
    let group = context.locks.as_ref().filter(|group| group.changes().has_changed().is_ok());
    let status = group.map(|group| group.told()).filter(|status| status.votes() && status.leader != 0);
    status.map(|status| status.voters).unwrap_or_default()
}

/// Whether most of the voters are up. A resting replica can take a while to notice that they are not.
pub fn is_majority_up(view: &View<'_>, voters: &[u64]) -> bool {
    let count = || view.live_members().iter().filter(|peer| voters.contains(&node_id(&peer.0))).count();
    !voters.is_empty() && 2 * count() > voters.len()
}
