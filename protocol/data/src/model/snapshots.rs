//! The snapshots of volumes, and the record in which a machine publishes them.

use serde::{Deserialize, Serialize};

use super::copies::BlockSnapshot;
use super::disk_use::USE_BYTES_MAX;
use super::setting::Topic;
use super::volume::STAMP_MS_MAX;
use crate::base::ids::VolumeId;
use crate::base::order::OrderBy;

/// The maximum number of a volume's snapshots from its schedule, and that of those from requests. A block volume
/// can store both, and a few for backups.
pub const SNAPSHOTS_MAX: usize = 60;
/// The maximum number of a volume's snapshots from restores.
pub const REPLACED_MAX: usize = 4;
/// How long the data that a restore has replaced stays, in hours.
pub const REPLACED_HOURS: u64 = 24;
/// The maximum number of snapshots in a record. A new one is taken before an old one is deleted.
const RECORDED_MAX: usize = 3 * SNAPSHOTS_MAX;
/// The maximum length of a failure's message, in characters.
const MESSAGE_CHARS_MAX: usize = 500;
/// Tells the ID of a snapshot from that of a backup.
const ID_PREFIX: &str = "snap-";

/// Why a snapshot was taken, which decides when it is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Origin {
    /// It stays until a user deletes it.
    Request,
    /// The volume's retention deletes it.
    Schedule,
    /// It is deleted when its backup ends.
    Backup,
    /// It holds the data that a restore replaced, and is deleted after [`REPLACED_HOURS`].
    Restore,
}

const ORIGINS: [Origin; 4] = [Origin::Request, Origin::Schedule, Origin::Backup, Origin::Restore];

impl Origin {
    /// Its name in labels and in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Request => "request",
            Self::Schedule => "schedule",
            Self::Backup => "backup",
            Self::Restore => "restore",
        }
    }
}

/// The contents of a volume at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Snapshot {
    /// `snap-` and eight hexadecimal digits.
    pub id: String,
    /// In ms since the Unix epoch.
    pub taken_at: u64,
    pub origin: Origin,
    /// The disk space that it takes on one machine.
    pub bytes: u64,
}

/// Whether a text is meant as the ID of a snapshot.
pub fn is_snapshot_id(text: &str) -> bool {
    text.starts_with(ID_PREFIX)
}

impl Snapshot {
    /// A snapshot whose ID is made from a random number.
    pub fn new(random: u32, taken_at: u64, origin: Origin) -> Self {
        Self { id: format!("{ID_PREFIX}{random:08x}"), taken_at, origin, bytes: 0 }
    }

    /// Encodes everything but the size, in characters that suit a file name.
    pub fn label(&self) -> String {
        format!("{}.{}.{}", self.id, self.taken_at, self.origin.name())
    }

    /// Decodes a label. `None` for any other text.
    pub fn from_label(label: &str, bytes: u64) -> Option<Self> {
        let (id, rest) = label.split_once('.')?;
        let (time, name) = rest.split_once('.')?;
        let origin = ORIGINS.into_iter().find(|one| one.name() == name)?;
        Some(Self { id: id.into(), taken_at: time.parse().ok()?, origin, bytes }).filter(Self::is_valid)
    }

    /// Decodes the snapshot of a block volume.
    pub fn of_block(block: &BlockSnapshot) -> Option<Self> {
        Self::from_label(&block.label, block.bytes)
    }

    /// Whether a snapshot from another peer is within the bounds.
    #[doc(hidden)]
    pub fn is_valid(&self) -> bool {
        let is_hex = |digits: &str| digits.len() == 8 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        self.id.strip_prefix(ID_PREFIX).is_some_and(is_hex)
            && self.taken_at <= STAMP_MS_MAX
            && self.bytes <= USE_BYTES_MAX
    }
}

/// A machine's report of a copy that it has set aside, because a forced promotion discarded its newer writes. Users see
/// it as a snapshot. The report has the scope of the cluster, and the snapshot's ID as its name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SupersededCopy {
    pub volume: VolumeId,
    pub snapshot: Snapshot,
}

impl SupersededCopy {
    pub fn new(volume: VolumeId, snapshot: Snapshot) -> Self {
        Self { volume, snapshot }
    }
}

impl Topic for SupersededCopy {
    const NAME: &'static str = "superseded copy";
    const MAX: usize = 4_096;
}

/// Why the last scheduled snapshot of a volume failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotFailure {
    /// In ms since the Unix epoch.
    pub at: u64,
    pub message: String,
}

impl SnapshotFailure {
    /// Shortens the message, which may name a task's files, and removes its control characters.
    pub fn new(at: u64, message: &str) -> Self {
        Self { at, message: message.chars().filter(|c| !c.is_control()).take(MESSAGE_CHARS_MAX).collect() }
    }
}

/// The value of a `snapshots` record. Its owner stores the volume, and its key is the volume's ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SnapshotRecord {
    /// Those of a plain volume, oldest first. The records of its copies list those of a block volume.
    pub snapshots: Vec<Snapshot>,
    pub failure: Option<SnapshotFailure>,
    /// Those from restores. They are apart, because peers of 293ea295 cannot decode their origin.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<Snapshot>,
}

impl SnapshotRecord {
    /// Leaves out the snapshots of backups, which users do not see.
    pub fn new(mut snapshots: Vec<Snapshot>, failure: Option<SnapshotFailure>) -> Self {
        snapshots.retain(|snapshot| snapshot.origin != Origin::Backup);
        snapshots.drain(..snapshots.len().saturating_sub(RECORDED_MAX));
        let (replaced, snapshots) = snapshots.into_iter().partition(|snapshot| snapshot.origin == Origin::Restore);
        Self { snapshots, failure, replaced }
    }

    /// The snapshots of every origin, oldest first.
    pub fn all(&self) -> Vec<Snapshot> {
        let mut all = [&self.snapshots[..], &self.replaced[..]].concat();
        all.order_by_key(|snapshot| snapshot.taken_at);
        all
    }

    /// Whether a record from another peer is within the bounds.
    pub fn is_valid(&self) -> bool {
        let is_sound = |failure: &SnapshotFailure| {
            failure.at <= STAMP_MS_MAX && SnapshotFailure::new(failure.at, &failure.message) == *failure
        };
        self.snapshots.len() + self.replaced.len() <= RECORDED_MAX
            && self.snapshots.iter().chain(&self.replaced).all(Snapshot::is_valid)
            && self.failure.as_ref().is_none_or(is_sound)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_keeps_the_snapshots_of_restores_out_of_the_list_that_older_peers_decode() {
        let all = vec![Snapshot::new(1, 1, Origin::Restore), Snapshot::new(2, 2, Origin::Request)];
        let record = SnapshotRecord::new(all.clone(), None);
        assert_eq!(record.snapshots, all[1..]);
        assert_eq!(record.all(), all);
    }

    #[test]
    fn a_label_holds_everything_but_the_size() {
        let snapshot = Snapshot { bytes: 9, ..Snapshot::new(0xab, 1_000, Origin::Schedule) };
        assert_eq!(snapshot.label(), "snap-000000ab.1000.schedule");
        assert_eq!(Snapshot::from_label(&snapshot.label(), 9), Some(snapshot));
        for label in ["", "new", "snap-ab.1.request", "snap-000000ab.x.request", "snap-000000ab.1.other"] {
            assert_eq!(Snapshot::from_label(label, 0), None, "{label}");
        }
    }
}
