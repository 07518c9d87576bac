//! Says why other work must wait for the restore of a whole app, and which of its volumes and snapshots must stay.

use super::View;
use super::explain::VolumeAt;
use crate::api::ChangeResult;
use crate::base::ids::{AppId, VolumeId};
use crate::base::time::rfc3339;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::restore::{Stage, VolumeRestore};
use crate::model::snapshots::{Origin, REPLACED_HOURS, Snapshot};

/// Whether a restore reads a snapshot of its volume, or may go back to it. `source` is the ID of what it reads.
pub(super) fn is_needed(source: &str, snapshot: &Snapshot) -> bool {
    snapshot.origin == Origin::Restore || snapshot.id == source
}

fn how_to_wait(namespace: &str, app: &str) -> String {
    format!("`{} app restore {app} --follow` waits for that", cli_for(namespace))
}

impl View<'_> {
    /// Why nothing else may change an app of this namespace now, if its restore is the reason.
    pub fn app_hold(&self, app: &str) -> Option<String> {
        self.brain.state().restore_holding(self.namespace, app)?;
        Some(format!("{app} is being restored; {}", how_to_wait(self.namespace, app)))
    }

    /// Why nothing else may read or change the volume with this stored name now, if a restore is the reason.
    pub fn volume_hold(&self, stored: &str) -> Option<String> {
        let (namespace, app, _) = self.brain.index().restore_with_volume(stored)?;
        Some(format!("volume {} is being restored with {app}; {}", unqualify(stored).1, how_to_wait(namespace, app)))
    }

    /// Why an app of this namespace gets no backup and no drill now. It may share a volume with a restored app.
    pub fn data_hold(&self, app: &str) -> Option<String> {
        self.brain.index().unfinished_restores().next()?;
        let of_volume = |name: &String| self.volume_hold(&qualify(self.namespace, name));
        self.app_hold(app).or_else(|| self.volumes_of_app(app).iter().find_map(of_volume))
    }

    /// Why a volume must stay. A released one may go unless the restore needs it, because that can make room.
    pub fn removal_hold(&self, at: &VolumeAt) -> Option<String> {
        let part = self.part_in_restore(&at.volume.name)?;
        let has_source = self.all_snapshots(at.volume.id).iter().any(|snapshot| snapshot.id == part.from);
        let must_stay = at.counts || part.former == Some(at.volume.id) || has_source;
        if must_stay { self.volume_hold(&at.volume.name) } else { None }
    }

    /// Why a snapshot of a volume in any namespace must stay.
    pub fn snapshot_hold(&self, volume: VolumeId, snapshot: &Snapshot) -> Option<String> {
        self.brain.index().unfinished_restores().next()?;
        let (_, volume) = self.brain.index().volumes.iter().find(|(_, known)| known.id == volume)?;

        // Once a volume has its earlier data again, the restore deletes the snapshots that it has made.
        let part = self.part_in_restore(&volume.name).filter(|part| part.stage != Stage::Returned)?;
        if is_needed(&part.from, snapshot) { self.volume_hold(&volume.name) } else { None }
    }

    /// Whether the restore that has a volume of this namespace fills it from this backup or snapshot, in either direction.
    pub fn is_read_by_restore(&self, volume: &str, id: &str) -> bool {
        let part = self.part_in_restore(&qualify(self.namespace, volume));
        part.is_some_and(|part| part.from == id || part.kept.as_deref() == Some(id))
    }

    /// The snapshot with which the last restore of a volume is undone, and the time until which that was promised. The
    /// promise counts from the end of the restore, which may come long after the snapshot.
    pub(super) fn promised_undo(&self, stored: &str) -> Option<(String, u64)> {
        let (namespace, name) = unqualify(stored);
        let restores = self.brain.index().last_restores().filter(|(scope, ..)| *scope == namespace);
        let promises =
            restores.filter_map(|(.., restore)| Some((restore.volume(name)?.kept.clone()?, restore.active_at)));
        let (snapshot, ended_at) = promises.max_by_key(|(_, at)| *at)?;
        Some((snapshot, ended_at.saturating_add(REPLACED_HOURS * 3_600_000)))
    }

    /// What a restore has recorded about the volume with this stored name, until it lets go of its app.
    pub(super) fn part_in_restore(&self, stored: &str) -> Option<&VolumeRestore> {
        let (.., restore) = self.brain.index().restore_with_volume(stored)?;
        restore.volume(unqualify(stored).1)
    }

    /// Why no task of an app starts now, if its own restore is the reason.
    pub(super) fn waits_for_restore(&self, app: &AppId) -> Option<String> {
        self.in_namespace(&app.namespace).app_hold(&app.name).filter(|_| self.brain.state().awaits_restore(app))
    }

    /// The open result of an app of this namespace that a restore holds. Its lack of replicas is no success.
    pub(super) fn held_result(&self, app: &str) -> Option<ChangeResult> {
        let restore = self.brain.state().restore_holding(self.namespace, app)?;
        let mut result = ChangeResult::default();
        result.kind = "restore".into();
        result.app = Some(app.into());
        result.author.clone_from(&restore.author);
        result.asked_at = rfc3339(restore.asked_at);
        result.reason = Some(format!("the restore of {app} {}", self.restore_wait(app, restore).text));
        Some(result)
    }
}
