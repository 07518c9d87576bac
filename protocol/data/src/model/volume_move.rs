//! The records with which two machines move volumes, and the work that they ask their drivers to do.
//!
//! The source machine owns a `VolumeMove`, and the target machine an `Arrival`. One write decides the move: the
//! source's change to `MovePhase::HandedOver`. Before it, only the source may use the volumes. After it, only the target
//! may. The source deletes its data only after the target has recorded that it holds the volumes.

use serde::{Deserialize, Serialize};

use super::namespace::{stored_fault, unqualify};
use super::volume::{SIZE_BYTES_MAX, STAMP_MS_MAX, whole_name_fault};
use crate::base::codec::is_default;
use crate::base::ids::{MoveId, PeerId, TaskId, VolumeId};

/// The maximum number of volumes in one move.
#[doc(hidden)]
pub const MOVED_VOLUMES_MAX: usize = 256;
/// The maximum number of tasks in one move.
#[doc(hidden)]
pub const MOVED_TASKS_MAX: usize = 256;
/// The maximum length of the reason for a failure, in characters.
const REASON_CHARS_MAX: usize = 500;

/// The steps of a move, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum MovePhase {
    /// The source copies the volumes while their tasks run.
    Copying,
    /// The source waits for batch tasks to finish, or for a disruption budget.
    Waiting,
    /// The source stops the tasks. From here on, it starts no task with the volumes.
    Stopping,
    /// The source sends the last changes, and the target verifies its copies.
    Verifying,
    /// The volumes belong to the target, which has not confirmed that yet.
    HandedOver,
    /// The target holds the volumes, and the source deletes its data.
    Deleting,
    Done,
    /// The volumes stay on the source.
    Failed,
}

impl MovePhase {
    /// Whether the source may still abandon the move.
    pub fn is_reversible(self) -> bool {
        self < Self::HandedOver
    }

    /// Whether the source still has the volumes, but must not start a task with them.
    pub fn is_frozen(self) -> bool {
        (Self::Stopping..=Self::HandedOver).contains(&self)
    }

    /// Whether it is known which machine keeps the volumes.
    pub fn is_settled(self) -> bool {
        self > Self::HandedOver
    }

    /// Whether the volumes belong to the target.
    pub fn is_handed_over(self) -> bool {
        (Self::HandedOver..=Self::Done).contains(&self)
    }

    /// Whether the target holds the volumes.
    pub fn has_moved(self) -> bool {
        matches!(self, Self::Deleting | Self::Done)
    }
}

/// One volume of a move, as it is on the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct MovedVolume {
    pub id: VolumeId,
    /// The stored name.
    pub name: String,
    pub made_at: u64,
    /// The disk space that the volume reserves, in bytes.
    pub size: u64,
    /// A block volume keeps its ID. The target gets a copy, which becomes the primary after the hand-over.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_block: bool,
}

/// The value of a `volume move` record. Its owner is the source, and its key is the move's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct VolumeMove {
    pub to: PeerId,
    /// The requested volume, and those that must be on the same machine. All are in one namespace.
    pub volumes: Vec<MovedVolume>,
    /// The tasks that must run on the volumes' machine.
    pub tasks: Vec<TaskId>,
    pub phase: MovePhase,
    /// Why the move waits or has failed.
    pub reason: Option<String>,
    /// The start of the move and of its phase by the source's clock, in ms since the Unix epoch.
    pub began_at: u64,
    pub changed_at: u64,
    /// The sequence number of the target's confirmation. A peer with fewer of its records does not know the copies yet.
    pub adopted_seq: u64,
}

impl VolumeMove {
    pub fn namespace(&self) -> &str {
        unqualify(self.name()).0
    }

    /// The stored name of the requested volume.
    pub fn name(&self) -> &str {
        self.volumes.first().map_or("", |volume| &volume.name)
    }

    pub fn has(&self, id: &VolumeId) -> bool {
        self.volumes.iter().any(|volume| volume.id == *id)
    }

    /// The volumes whose files the move itself copies.
    pub fn plain(&self) -> impl Iterator<Item = &MovedVolume> {
        self.volumes.iter().filter(|volume| !volume.is_block)
    }

    /// The disk space that all its volumes reserve, in bytes.
    pub fn size(&self) -> u64 {
        self.volumes.iter().fold(0, |sum, volume| sum.saturating_add(volume.size))
    }

    /// Whether a record from another peer is within all limits.
    pub fn is_valid(&self) -> bool {
        let namespace = self.namespace();
        let is_valid = |volume: &MovedVolume| {
            stored_fault(&volume.name, whole_name_fault).is_none()
                && unqualify(&volume.name).0 == namespace
                && volume.made_at <= STAMP_MS_MAX
                && volume.size <= SIZE_BYTES_MAX
        };
        (1..=MOVED_VOLUMES_MAX).contains(&self.volumes.len())
            && self.volumes.iter().all(is_valid)
            && self.tasks.len() <= MOVED_TASKS_MAX
            && self.tasks.iter().all(|task| task.app.namespace == namespace)
            && self.began_at.max(self.changed_at) <= STAMP_MS_MAX
            && self.reason.as_ref().is_none_or(|reason| reason.chars().count() <= REASON_CHARS_MAX)
    }
}

/// Shortens a reason to the length that a record may hold.
#[doc(hidden)]
pub fn bounded_reason(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

/// The ID of a volume's copy on the target. It is derived, so a source cannot name a volume that the target already has.
#[doc(hidden)]
pub fn copy_id(from: &PeerId, id: &MoveId, volume: &VolumeId) -> VolumeId {
    let mut hash = blake3::Hasher::new_derive_key("rialto moved volume id 1");
    hash.update(&from.0).update(&id.0).update(&volume.0);
    let mut copy = [0; 16];
    hash.finalize_xof().fill(&mut copy);
    VolumeId(copy)
}

/// The target's answer to a move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum ArrivalState {
    /// The target accepts data.
    Accepted,
    /// It also has room for the tasks, and their images and secrets.
    Ready,
    /// It asks the source to abandon the move. It still adopts the volumes if they were handed over meanwhile.
    Refused(String),
    /// It holds the volumes.
    Adopted,
    /// Its copies were missing after the hand-over. It never adopts the volumes.
    Lost(String),
}

/// The value of an `arrival` record. Its owner is the target, and its key is the move's ID.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Arrival {
    pub from: PeerId,
    /// The IDs of the copies that the target has accepted.
    pub copies: Vec<VolumeId>,
    pub state: ArrivalState,
}

/// Work on the data of a move. The driver reports the end of each step but `Cancel` as [`TransferReport::Ended`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// Bring the target's copies of these local volumes up to date. The last pass also verifies them and makes them
    /// durable. No task uses the volumes during it.
    Copy { to: PeerId, volumes: Vec<VolumeId>, is_last: bool },
    /// End the pass in progress without a report, and forget the earlier ones.
    Cancel,
    /// Check that these local copies are complete.
    Check { copies: Vec<VolumeId> },
    /// Delete the data of these local volumes or copies. `keep_complete` spares the copies that were verified.
    Delete { volumes: Vec<VolumeId>, keep_complete: bool },
}

/// The driver's report about a [`Transfer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferReport {
    /// The pass in progress has read `done` of about `total` bytes.
    Progress { done: u64, total: u64 },
    /// The step has ended. An error is a message for users.
    Ended(Result<(), String>),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec::{decode, encode};

    fn example() -> VolumeMove {
        VolumeMove {
            to: PeerId([b'b'; 32]),
            volumes: vec![MovedVolume {
                id: VolumeId([b'v'; 16]),
                name: "shop/data".into(),
                made_at: 1,
                size: 2,
                is_block: false,
            }],
            tasks: Vec::new(),
            phase: MovePhase::HandedOver,
            reason: None,
            began_at: 3,
            changed_at: 4,
            adopted_seq: 5,
        }
    }

    #[test]
    fn the_stored_formats_are_stable() {
        let stored = b"\xa8\x62to\x58\x20bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb\x67volumes\x81\xa4\x62id\x50vvvvvvvvvvvvvvvv\
            \x64name\x69shop/data\x67made_at\x01\x64size\x02\x65tasks\x80\x65phase\x6bhanded_over\x66reason\xf6\
            \x68began_at\x03\x6achanged_at\x04\x6badopted_seq\x05";
        assert_eq!(decode::<VolumeMove>(stored).unwrap(), example());
        let arrival = Arrival { from: PeerId([b'a'; 32]), copies: Vec::new(), state: ArrivalState::Adopted };
        let stored = b"\xa3\x64from\x58\x20aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa\x66copies\x80\x65state\x67adopted";
        assert_eq!(encode(&arrival), stored);
    }

    #[test]
    fn a_move_stays_within_one_namespace() {
        assert!(example().is_valid());
        for name in ["team|shop/log", "../log"] {
            let mut invalid = example();
            invalid.volumes.push(MovedVolume { name: name.into(), ..invalid.volumes[0].clone() });
            assert!(!invalid.is_valid(), "{name}");
        }
        assert!(!VolumeMove { volumes: Vec::new(), ..example() }.is_valid());
    }
}
