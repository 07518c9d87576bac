//! The copies of block volumes: what a brain orders its machine's copy to do, and what that copy reports.
//!
//! The brains choose the machines and the moment of a failover. The copies keep the data safe whatever they are
//! ordered. A copy's process outlives an upgrade of the daemon, so every later field needs a default.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::register::Register;
use crate::base::codec::is_default;
use crate::base::ids::PeerId;

/// The maximum number of copies that a user can ask for. A move or a replacement adds one for a time.
pub const COPIES_MAX: u8 = 3;
/// The size of a block volume without `size`, in bytes. It doubles at 80% use.
pub const DEFAULT_SIZE: u64 = 10 << 30;

/// The desired state of one copy. Repeating an order changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct CopyOrder {
    /// The volume's stored name.
    pub name: String,
    /// The size of the device, in bytes. A copy never shrinks.
    pub size: u64,
    pub min_copies: u8,
    pub sync_always: bool,
    /// Whether the volume has no stated size, so that its tasks must never find it full.
    #[serde(skip_serializing_if = "is_default")]
    pub doubles: bool,
    /// The other machines that have a record of a copy. The primary brings them in sync, and removes all others.
    pub others: BTreeMap<PeerId, Member>,
    pub intent: Intent,
    /// The copy scrubs unless it has begun a scrub since this time, in ms since the Unix epoch.
    pub scrub_since: u64,
    /// The longest round trip to the lock group, in ms.
    pub round_trip_ms: u64,
    /// With [`Intent::Delete`], the daemon sets the files aside as the snapshot with this number, instead of deleting
    /// them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keeps_as: Option<u32>,
}

/// What a copy should do about the role of the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Intent {
    /// Take the role that the register gives. A copy without data starts empty and waits for the primary.
    #[default]
    Keep,
    /// Create the register and format the volume. Only a volume that has never been formatted gets this order.
    Create,
    /// Become the primary, unless the register has left `epoch`. While it still hears the primary, the copy waits for
    /// `patience_ms`, because only the primary's daemon may have stopped.
    Promote { epoch: u64, patience_ms: u64, accept_data_loss: bool },
    /// As the primary of `epoch`, unmount the volume and make the in-sync copy `to` the primary.
    HandOver { epoch: u64, to: PeerId },
    /// End the process and keep the data.
    Stop,
    /// End the process and delete the data. With `is_last`, also delete the register.
    Delete { is_last: bool },
}

/// Another copy of the volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct Member {
    /// The addresses of its machine, best first.
    pub hosts: Vec<IpAddr>,
    /// `None` until its process has started.
    pub contact: Option<Contact>,
    /// The round trip to its machine, in ms.
    pub round_trip_ms: u64,
    /// Whether its machine cannot mount the volume. A primary with a fault prefers any other successor.
    #[serde(skip_serializing_if = "is_default")]
    pub cannot_mount: bool,
}

/// How the other copies reach and recognise a copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Contact {
    pub port: u16,
    /// The BLAKE3 hash of its TLS certificate.
    #[serde(with = "serde_bytes")]
    pub fingerprint: [u8; 32],
}

/// The state of one copy. Its machine publishes it in a record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct CopyReport {
    pub contact: Option<Contact>,
    /// The newest value of the register that the copy has seen.
    pub register: Option<Register>,
    pub role: Role,
    /// Whether the copy has the volume's file system, in a state that once existed.
    pub is_formatted: bool,
    /// Whether an unfinished resync has mixed old and new blocks. Such a copy does not count as formatted.
    #[serde(skip_serializing_if = "is_default")]
    pub is_inconsistent: bool,
    /// Whether the volume is mounted on this machine, so that tasks can start.
    pub is_mounted: bool,
    /// On the primary, the copies that it is bringing in sync, each with its progress in percent.
    pub resyncing: BTreeMap<PeerId, u8>,
    /// On the primary, the in-sync copies that do not answer and that it has not yet removed.
    pub silent: BTreeSet<PeerId>,
    /// Why flushes wait, or why an ordered promotion has not happened, for users.
    pub blocked: Option<String>,
    pub fault: Option<Fault>,
    /// The size of the device, in bytes.
    pub size: u64,
    /// On the primary, the bytes that the file system uses.
    pub used: u64,
    /// The copy's snapshots, oldest first.
    pub snapshots: Vec<BlockSnapshot>,
    pub scrub: Scrub,
    /// Whether the process runs another build than its daemon.
    pub is_outdated: bool,
    /// On the primary, whether the volume holds the write-ahead log of an SQLite database.
    pub has_sqlite_wal: bool,
    /// On the primary, the room in the file system. It is all zeros if the process does not measure it.
    #[serde(skip_serializing_if = "is_default")]
    pub room: Room,
    /// On the primary, whether the file system has damage that the check before its mount did not repair.
    #[serde(skip_serializing_if = "is_default")]
    pub needs_repair: bool,
    /// On the primary, whether the file system is smaller than the device until all of the volume's tasks have stopped.
    #[serde(skip_serializing_if = "is_default")]
    pub awaits_growth: bool,
    /// On the primary, whether the file system is smaller than the device although its mount has tried to grow it.
    #[serde(skip_serializing_if = "is_default")]
    pub has_failed_to_grow: bool,
    /// On the primary, whether the file system cannot grow while a task or a restore uses it.
    #[serde(skip_serializing_if = "is_default")]
    pub grows_only_unused: bool,
}

/// How much a file system can hold, and how much of that is used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Room {
    /// The space for files, in bytes.
    pub bytes: u64,
    pub bytes_percent: u8,
    /// Each file, directory and symlink takes one inode.
    pub inodes_percent: u8,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Role {
    /// The copy follows no primary.
    #[default]
    Waiting,
    Secondary,
    Primary,
    /// The copy has obeyed [`Intent::Stop`].
    Stopped,
    /// The copy has obeyed [`Intent::Delete`].
    Deleted,
}

/// Why a copy cannot serve.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Fault {
    /// Its machine's disk is full.
    DiskFull,
    /// Its files are gone, for example because their disk is not mounted.
    Missing,
    /// A message for users.
    Failed(String),
}

/// A snapshot of a block volume. Every in-sync copy has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BlockSnapshot {
    /// Identifies it within the volume. A later snapshot has a higher ID.
    pub id: u64,
    /// Text that the copies store without reading it.
    pub label: String,
    /// The disk space of the old chunks that it has saved, in bytes.
    pub bytes: u64,
}

/// A copy's current or last scrub, which reads every block and verifies its checksum.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Scrub {
    /// In ms since the Unix epoch, or 0 before the first scrub.
    pub began_at: u64,
    pub percent: u8,
    /// The blocks that another copy has repaired since then, also for reads.
    pub repaired: u64,
    /// The blocks that no copy could repair.
    pub damaged: u64,
}
