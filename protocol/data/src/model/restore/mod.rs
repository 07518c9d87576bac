//! The record of an app's restore: what it reads, how far it has come, and how it has ended.
//!
//! Each peer that works on a restore writes all that it knows of it, and readers merge those records. No field ever
//! moves backwards, so the order in which the records arrive does not matter.
//!
//! - `update`: the changes that one peer makes.
//! - `merge`: what the records of several peers mean together.
//!
//! # Invariants
//!
//! - The volumes are replaced in their order, each by one peer. That peer either completes its volume or aborts the
//!   restore, so a restore cannot be both complete and aborted. A user's cancellation only asks it to abort.
//! - The volumes are held from the start until all are replaced, or until all have their earlier data again.
//! - The app is held until the restore has started it again, or until a user forces the end.

mod merge;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::AppSpec;
use super::access::Role;
use super::outcome::{ChangeState, ErrorCode};
use super::setting::Topic;
use crate::base::ids::{ChangeId, PeerId, VolumeId};
pub use update::RestoreUpdate;

/// The leading bytes that the IDs of a restore's changes share with its own ID.
const SHARED_ID_BYTES: usize = 10;

/// The restore of one app. Its name in the ledger is that of the app. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restore {
    pub id: ChangeId,
    /// One more than that of the app's previous restore.
    pub number: u64,
    /// The unfinished restore whose place it has taken.
    pub replaces: Option<ChangeId>,
    pub author: String,
    /// The steps have the author's rights, whichever peer takes them.
    pub role: Role,
    pub asked_at: u64,
    /// This peer stops and starts the app while it is up.
    pub asked_on: PeerId,
    pub source: RestoreSource,
    /// `None` if the app did not exist.
    pub before: Option<AppBefore>,
    pub volumes: Vec<VolumeRestore>,

    /// Whether the app's tasks have ended, so that the first volume may begin.
    pub is_stopped: bool,
    /// Why the restore should go back.
    pub withdrawal: Option<Withdrawal>,
    /// Whether it does go back.
    pub is_aborted: bool,
    pub release: Option<Release>,
    pub end: Option<RestoreEnd>,

    /// When it last made progress.
    pub active_at: u64,
    /// The error of a step that is being repeated, with a counter of the changes to it.
    pub obstacle: (u64, Option<String>),
    /// The last messages for the user, each with its number.
    pub notes: BTreeSet<(u64, String)>,
    /// The author of another restore that replaced volumes of the app at the same time, in a partition.
    pub rival: Option<String>,
    /// The app's last earlier restores, oldest first.
    pub earlier: Vec<PastRestore>,
}

impl Topic for Restore {
    const NAME: &'static str = "restore";
    const MAX: usize = 1_024;
}

/// What the user has chosen.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSource {
    /// The ID of a backup of the app, `volumes`, or the IDs of snapshots.
    pub from: String,
    /// Whether `from` is a backup of the app, which has a revision.
    pub is_app_backup: bool,
    /// The revision of the app's history that comes with `volumes` or snapshots.
    pub revision: Option<String>,
    /// The target that the user has named, and the name of its secret.
    pub place: Option<(String, String)>,
}

impl RestoreSource {
    pub fn changes_revision(&self) -> bool {
        self.is_app_backup || self.revision.is_some()
    }
}

/// The app before its restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppBefore {
    pub revision: Option<String>,
    /// The services that had replicas, and those that had none.
    pub running: BTreeSet<String>,
    pub stopped: BTreeSet<String>,
}

impl AppBefore {
    pub fn of(spec: &AppSpec, revision: Option<String>) -> Self {
        let mut before = Self { revision, ..Self::default() };
        for (name, service) in &spec.services {
            let names = if service.replicas > 0 { &mut before.running } else { &mut before.stopped };
            names.insert(name.clone());
        }
        before
    }

    /// Whether the user had stopped a service, while other services ran.
    pub fn is_held_back(&self, service: &str) -> bool {
        !self.running.is_empty() && self.stopped.contains(service)
    }
}

/// One volume of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRestore {
    /// Its name within the namespace.
    pub name: String,
    /// The ID of a backup or a snapshot.
    pub from: String,
    /// Whether that backup is at the place that the user has named.
    pub is_at_named_place: bool,
    /// The volume that had the name before the restore.
    pub former: Option<VolumeId>,
    /// Whether the user was told that the restore creates it, because it is missing or its machine is down.
    pub may_create: bool,
    /// Whether the user was told that its earlier data cannot stay.
    pub may_discard: bool,
    /// Whether the app did not mount it before, so that an undo can leave it out.
    pub was_unused: bool,

    pub stage: Stage,
    pub attempts: u32,
    /// The snapshots of earlier restores that it had when the first attempt began. `None` while its data is untouched.
    pub older_snapshots: Option<BTreeSet<String>>,
    /// The snapshot with its earlier data.
    pub kept: Option<String>,
    /// Whether the replaced restore may have changed it unseen, so that only its machine knows.
    pub is_in_doubt: bool,
    /// Whether the replaced restore has given it its earlier data, so that nothing else is inherited.
    pub was_returned: bool,
}

/// How far a volume has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    #[default]
    Pending,
    Replaced,
    /// It has its earlier data, after an abort.
    Returned,
}

/// Where the data is that a volume had before the restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EarlierData {
    InPlace,
    InSnapshot(String),
    /// It had none, because the restore has created this volume.
    Absent(VolumeId),
    /// It may have been replaced without a snapshot.
    Lost,
}

impl VolumeRestore {
    /// Finds the earlier data, given the volume that has the name now and its snapshots of replaced data, oldest first.
    ///
    /// Unless the user was told otherwise, no attempt replaces the data without a snapshot. So the lack of a new snapshot
    /// proves that an interrupted attempt has changed nothing.
    pub fn earlier_data(&self, present: Option<VolumeId>, snapshots: &[String]) -> EarlierData {
        let Some(older) = &self.older_snapshots else { return EarlierData::InPlace };
        if let Some(kept) = &self.kept {
            return EarlierData::InSnapshot(kept.clone());
        }

        match (self.former, present) {
            (None, None) => EarlierData::InPlace,
            (None, Some(created)) => EarlierData::Absent(created),
            _ if self.former != present || self.may_discard || self.stage == Stage::Replaced => EarlierData::Lost,
            _ => {
                let first = snapshots.iter().find(|snapshot| !older.contains(*snapshot));
                first.cloned().map_or(EarlierData::InPlace, EarlierData::InSnapshot)
            }
        }
    }

    /// Whether it may have other data than before the restore.
    pub fn is_touched(&self) -> bool {
        (self.older_snapshots.is_some() || self.is_in_doubt) && self.stage != Stage::Returned
    }
}

/// A failure or a cancellation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Withdrawal {
    /// `None` for a cancellation.
    pub code: Option<ErrorCode>,
    pub reason: String,
}

/// How a restore has let go of its app. If the records differ, the last variant counts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Release {
    /// The app has its earlier data and replicas.
    WentBack,
    /// All volumes are replaced, but the app stays stopped for this reason.
    NotStarted(String),
    /// All volumes are replaced. The app starts with this change, if it needs one.
    Started(Option<ChangeId>),
    /// This user has ended the restore, whatever data the volumes have.
    Forced(String),
}

/// The recorded result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreEnd {
    pub at: u64,
    pub state: ChangeState,
    pub reason: Option<String>,
    /// The task that has caused a failure of the start.
    pub task: Option<String>,
}

/// What stays of a restore once the app has another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PastRestore {
    pub id: ChangeId,
    pub author: String,
    pub asked_at: u64,
    pub end: RestoreEnd,
}

impl Restore {
    /// A request for a restore. The brain adds the time, the peer and what runs now.
    pub fn new(id: ChangeId, author: &str, role: Role, source: RestoreSource, volumes: Vec<VolumeRestore>) -> Self {
        Self {
            id,
            number: 0,
            replaces: None,
            author: author.into(),
            role,
            asked_at: 0,
            asked_on: PeerId([0; 32]),
            source,
            before: None,
            volumes,
            is_stopped: false,
            withdrawal: None,
            is_aborted: false,
            release: None,
            end: None,
            active_at: 0,
            obstacle: (0, None),
            notes: BTreeSet::new(),
            rival: None,
            earlier: Vec::new(),
        }
    }

    /// Whether only the restore may change the app.
    pub fn holds_app(&self) -> bool {
        self.release.is_none()
    }

    /// Whether only the restore may use its volumes.
    pub fn holds_volumes(&self) -> bool {
        self.holds_app() && !self.is_complete() && !self.is_undone()
    }

    /// Whether every volume has the chosen data.
    pub fn is_complete(&self) -> bool {
        self.is_stopped && !self.is_aborted && self.next_volume().is_none()
    }

    /// Whether the restore is aborted, and every volume has its earlier data.
    pub fn is_undone(&self) -> bool {
        self.is_aborted && !self.volumes.iter().any(VolumeRestore::is_touched)
    }

    /// The volume whose turn it is to be replaced.
    pub fn next_volume(&self) -> Option<&VolumeRestore> {
        self.volumes.iter().find(|volume| volume.stage == Stage::Pending)
    }

    pub fn volume(&self, name: &str) -> Option<&VolumeRestore> {
        self.volumes.iter().find(|volume| volume.name == name)
    }

    /// Whether the app gets this service back. An app that was stopped as a whole starts once it is restored.
    pub fn resumes(&self, service: &str) -> bool {
        self.before.as_ref().is_none_or(|before| match self.is_aborted {
            true => before.running.contains(service),
            false => !before.is_held_back(service),
        })
    }

    /// The ID of a change that this restore makes. `random` tells it from the others.
    pub fn change_id(&self, random: ChangeId) -> ChangeId {
        let mut id = random;
        id.0[..SHARED_ID_BYTES].copy_from_slice(&self.id.0[..SHARED_ID_BYTES]);
        id
    }

    /// The ID of the change that starts the app. It is the same on every peer, so a repetition changes nothing.
    pub fn start_id(&self) -> ChangeId {
        self.change_id(ChangeId(self.id.0.map(|byte| !byte)))
    }

    /// Whether this restore has made a change.
    pub fn owns(&self, change: &ChangeId) -> bool {
        change.0[..SHARED_ID_BYTES] == self.id.0[..SHARED_ID_BYTES]
    }

    /// The snapshots that undo a complete restore. Fails with the volumes whose earlier data they lack.
    pub fn undo_snapshots(&self) -> Result<Vec<&str>, Vec<&str>> {
        let lacking = self.volumes.iter().filter(|volume| volume.kept.is_none() && !volume.was_unused);
        let lacking: Vec<&str> = lacking.map(|volume| volume.name.as_str()).collect();
        match lacking.is_empty() {
            true => Ok(self.volumes.iter().filter_map(|volume| volume.kept.as_deref()).collect()),
            false => Err(lacking),
        }
    }
}
