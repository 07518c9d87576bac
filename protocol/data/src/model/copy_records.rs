//! The ledger records of block volumes: each machine's copy, and the conversion of a volume from or to a plain one.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::copies::{COPIES_MAX, CopyReport, DEFAULT_SIZE};
use super::namespace::stored_fault;
use super::options::VolumeOptions;
use super::volume::{SIZE_BYTES_MAX, whole_name_fault};
use crate::base::codec::is_default;
use crate::base::ids::{MoveId, PeerId, VolumeId};

/// The maximum number of machines in a layout. Replacements and moves exceed [`COPIES_MAX`] for a time.
pub const MEMBERS_MAX: usize = COPIES_MAX as usize + 2;

/// How long the plain volume of a conversion outlives the verification of its mirror.
pub const LEFTOVER_HOURS: u64 = 24;

/// The value of a `copy` record. Its owner is the copy's machine, and its key is the volume's ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CopyRecord {
    /// The amounts and percentages in it may lag by some seconds.
    pub report: CopyReport,
    /// Whether the copy has ever had the file system. A report forgets that when the copy's files are lost.
    pub was_formatted: bool,
    /// The newest layout that the machine has seen.
    pub layout: Layout,
    /// A user's request to make this copy the primary.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
    /// On the primary, when a user's promotion has made it that, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "is_default")]
    pub promoted_at: u64,
    /// While a forced promotion is under way, what it adds to [`Layout::superseded`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub supersedes: BTreeMap<PeerId, u32>,
    /// On the primary, the machine to which it is switching over. It starts no task meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub switches_to: Option<PeerId>,
    /// When a user last asked this machine for a scrub of all copies, in ms since the Unix epoch.
    #[serde(skip_serializing_if = "is_default")]
    pub scrub_at: u64,
    /// Whether the machine is deleting its copy, or has none.
    #[serde(skip_serializing_if = "is_default")]
    pub is_dropped: bool,
    /// When a user asked this machine to remove the volume, in ms since the Unix epoch. The record then outlives the
    /// copies, so that a machine that was down deletes its own too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub removed_at: Option<u64>,
}

/// The settings and the machines of a block volume. Only its primary changes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Layout {
    /// The primary that wrote it, and that primary's epoch.
    pub author: Option<PeerId>,
    pub epoch: u64,
    /// Rises with every change.
    pub turn: u64,
    /// The number of copies that users ask for.
    pub wanted: u8,
    /// The number of copies that count against the namespace's quota. No more are built.
    pub granted: u8,
    /// The size of each copy, in bytes.
    pub size: u64,
    /// Whether no app sets the size, so that it doubles as the volume fills.
    pub grows: bool,
    pub min_copies: u8,
    /// The highest number of copies that were in sync at once. It caps `min_copies`, which would otherwise block a
    /// converted volume until its other copies are built.
    pub reached: u8,
    pub sync_always: bool,
    /// The machines that should have a copy.
    pub members: BTreeSet<PeerId>,
    /// The machines whose copies have writes that a forced promotion has discarded. They are no members, and each sets
    /// its copy aside as the snapshot with this number.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub superseded: BTreeMap<PeerId, u32>,
    /// The source of a move. Its copy is the first to be dropped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub leaving: Option<PeerId>,
    /// Why the volume cannot grow or get its copies granted, as in `cannot grow to 20 GiB: m2 lacks the disk space`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hold: Option<String>,
}

/// A user's request for a promotion. It lapses when the register leaves `epoch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    pub epoch: u64,
    pub accept_data_loss: bool,
}

impl CopyRecord {
    /// The record with which `machine` creates a volume.
    pub fn first(machine: PeerId, layout: Layout) -> Self {
        Self {
            layout: Layout { author: Some(machine), members: BTreeSet::from([machine]), ..layout },
            ..Self::default()
        }
    }

    /// Whether a record from another peer is within all limits.
    pub fn is_valid(&self) -> bool {
        let Layout { wanted, granted, size, members, .. } = &self.layout;
        let machines = members.len().max(self.supersedes.len());
        *wanted.max(granted) <= COPIES_MAX && *size <= SIZE_BYTES_MAX && machines <= 2 * MEMBERS_MAX
    }
}

impl Layout {
    /// The settings of a new volume. A `size` of 0 selects the default.
    pub fn first(options: &VolumeOptions, size: u64) -> Self {
        let copies = options.copies.clamp(1, COPIES_MAX);
        Self {
            wanted: copies,
            granted: copies,
            size: if size == 0 { DEFAULT_SIZE } else { size.min(SIZE_BYTES_MAX) },
            min_copies: options.min_copies,
            reached: copies,
            sync_always: options.sync_always,
            grows: size == 0,
            ..Self::default()
        }
    }

    /// Of two layouts, the one with the greater rank is newer.
    pub fn rank(&self) -> (u64, u64, Option<PeerId>) {
        (self.epoch, self.turn, self.author)
    }

    /// The number of in-sync copies below which flushes wait.
    pub fn required(&self) -> u8 {
        self.min_copies.min(self.reached).max(1)
    }

    /// The disk space of all granted copies, in bytes.
    pub fn bytes(&self) -> u64 {
        self.size.saturating_mul(self.granted.into())
    }
}

/// The value of a `conversion` record. Its owner is the volume's machine, and its key is the ID of the old volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conversion {
    /// The volume's stored name.
    pub name: String,
    /// Identifies the transfers of this attempt.
    pub transfer: MoveId,
    /// The ID of the new volume.
    pub to: VolumeId,
    /// The declared number of copies, which is 0 for a plain volume, and the declared size in bytes.
    pub goal: (u8, u64),
    pub phase: ConversionPhase,
    /// The number of attempts that have failed.
    pub failures: u32,
    /// The size of the data as the last attempt found it, in bytes.
    pub bytes: u64,
    /// After a failure, the revisions of the services that another attempt would interrupt. That attempt waits until all
    /// of them change, because their tasks then restart anyway. `None` if it waits only for its time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spared: Option<BTreeSet<u64>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConversionPhase {
    /// The machine copies the data. Its tasks keep running, but it starts none.
    Copying,
    /// The machine stops the tasks and copies their last changes.
    Stopping,
    /// The new volume has the name, and the machine deletes the old one.
    Deleting,
    /// The old volume stays in use until the next attempt. `again_at` is in ms since the Unix epoch, and applies unless
    /// [`Conversion::spared`] has a revision.
    Failed { reason: String, again_at: u64 },
}

impl Conversion {
    /// Whether an attempt is in progress.
    pub fn is_running(&self) -> bool {
        matches!(self.phase, ConversionPhase::Copying | ConversionPhase::Stopping)
    }

    pub fn is_valid(&self) -> bool {
        stored_fault(&self.name, whole_name_fault).is_none()
    }
}

/// The value of a `leftover` record: a plain volume that its machine deletes, because a mirror has replaced it. The
/// record's owner is that machine, and its key is the plain volume's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    pub mirror: VolumeId,
    /// Only a scrub that began at this time or later verifies the mirror, in ms since the Unix epoch.
    pub scrub_since: u64,
    /// The earliest time of the deletion, in ms since the Unix epoch. `None` until the mirror has been verified.
    pub deletes_at: Option<u64>,
}
