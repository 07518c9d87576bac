//! Decides which backup of a repository is the latest, which ones go, and which part of the data a check reads.
//!
//! Several clusters can write to one repository, because a restored cluster inherits the targets of the original, which
//! may still run. The tags of a backup name the cluster that took it. All times are in ms since the Unix epoch.
//!
//! # Invariants
//!
//! - A cluster deletes only its own backups.
//! - The backup of another cluster is the latest only if this cluster and its ancestors have none.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::cron::LATE_MS;
use crate::base::ids::{ClusterId, VolumeId};
use crate::model::backup_record::Checked;
use crate::model::protection::Retention;
use crate::model::setting::Topic;

/// The tag of a backup that a user has asked for.
pub const REQUESTED: &str = "requested";
/// The tag of the backup that a new volume gets before its first scheduled time.
pub const FIRST: &str = "first";
/// In a volume's repository, the cluster's ID has this prefix. A bare ID there is the volume's.
const CLUSTER_PREFIX: &str = "cluster-";
const HOUR_MS: u64 = 3_600_000;
/// How long retention neither deletes nor counts a requested backup.
const REQUESTED_MS: u64 = 7 * 24 * HOUR_MS;
/// The shortest time between two scheduled checks. It is less than a day, so that each daily backup gets one.
const CHECK_INTERVAL_MS: u64 = 20 * HOUR_MS;
/// A check reads about this much of a backup, unless that would take more than `PARTS_MAX` checks.
const PART_BYTES: u64 = 1 << 30;
const PARTS_MAX: u64 = 30;
/// The number of earlier clusters that a restored one remembers.
const ANCESTORS_MAX: usize = 16;

/// One backup of a listing. A listing has the oldest first.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Listed<'a> {
    pub at: u64,
    pub tags: &'a [String],
}

impl<'a> Listed<'a> {
    pub fn new(at: u64, tags: &'a [String]) -> Self {
        Self { at, tags }
    }

    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own == tag)
    }

    /// In a volume's repository, the ID that the volume had.
    fn volume(&self) -> Option<VolumeId> {
        self.tags.iter().find_map(|tag| VolumeId::from_hex(tag))
    }

    /// In a volume's repository, the cluster that took the backup. Release 293ea295 does not name it.
    fn cluster_of_volume(&self) -> Option<ClusterId> {
        self.tags.iter().find_map(|tag| ClusterId::from_hex(tag.strip_prefix(CLUSTER_PREFIX)?))
    }

    /// In the cluster's repository, the cluster that took the backup.
    fn cluster(&self) -> Option<ClusterId> {
        self.tags.iter().find_map(|tag| ClusterId::from_hex(tag))
    }
}

/// The cluster from whose backup this one was restored, then the one from which that was restored, and so on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ancestors(Vec<Ancestor>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Ancestor {
    cluster: ClusterId,
    /// If the restore returned to an earlier time: that time.
    until: Option<u64>,
}

impl Topic for Ancestors {
    const NAME: &'static str = "ancestors";
    const MAX: usize = 1;
}

impl Ancestors {
    /// The ancestors of a cluster that is restored from `parent`, which had these.
    pub fn with_parent(mut self, parent: ClusterId, until: Option<u64>) -> Self {
        self.0.insert(0, Ancestor { cluster: parent, until: None });
        self.0.truncate(ANCESTORS_MAX);
        for ancestor in &mut self.0 {
            ancestor.until = ancestor.until.into_iter().chain(until).min();
        }
        self
    }
}

/// Tells whose backups those in a volume's repository are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lineage {
    pub(crate) cluster: ClusterId,
    pub(crate) ancestors: Ancestors,
    /// The ID of the volume that has the repository's name now.
    pub(crate) volume: Option<VolumeId>,
}

impl Lineage {
    /// The tag that marks a backup as this cluster's.
    pub fn tag(&self) -> String {
        format!("{CLUSTER_PREFIX}{}", self.cluster.hex())
    }

    /// 0 for a backup of this cluster, 1 for one of its parent, and so on. `None` for any other cluster.
    fn generation(&self, backup: &Listed<'_>) -> Option<usize> {
        let ancestors = &self.ancestors.0;
        match backup.cluster_of_volume() {
            Some(cluster) if cluster == self.cluster => Some(0),
            Some(cluster) => ancestors.iter().position(|ancestor| ancestor.cluster == cluster).map(|at| at + 1),
            None if self.volume.is_some() && backup.volume() == self.volume => Some(0),
            None => Some(ancestors.len()),
        }
    }

    /// Whether this cluster took the backup.
    pub fn is_own(&self, backup: &Listed<'_>) -> bool {
        self.generation(backup) == Some(0)
    }

    /// Whether this cluster or one of its ancestors took the backup.
    pub fn is_related(&self, backup: &Listed<'_>) -> bool {
        self.generation(backup).is_some()
    }

    /// The time to which this cluster has returned, if it was restored from an earlier backup than the newest.
    pub fn returned_to(&self) -> Option<u64> {
        self.ancestors.0.first()?.until
    }

    /// The position of the backup that `latest` stands for: the newest one of the nearest generation.
    pub fn latest(&self, backups: &[Listed<'_>]) -> Option<usize> {
        let distance = |at: usize| {
            let backup = &backups[at];
            // A volume that was just created beside older backups has probably been waiting for one of those.
            if at > 0 && backup.has_tag(FIRST) {
                return None;
            }
            let generation = self.generation(backup);
            let until = match generation {
                Some(0) => None,
                Some(generation) => self.ancestors.0[generation - 1].until,
                None => self.returned_to(),
            };
            until.is_none_or(|until| backup.at <= until).then_some(generation.unwrap_or(usize::MAX))
        };
        let newest_first = (0..backups.len()).rev();
        newest_first.filter_map(|at| Some((distance(at)?, at))).min_by_key(|(distance, _)| *distance).map(|(_, at)| at)
    }

    /// The positions of the backups that `keep` no longer selects. With `per_volume`, it applies to each volume that
    /// has had the name separately.
    pub fn expired(&self, backups: &[Listed<'_>], keep: &Retention, per_volume: bool, now: u64) -> Vec<usize> {
        let mut groups: BTreeMap<Option<VolumeId>, Vec<usize>> = BTreeMap::new();
        for (at, backup) in backups.iter().enumerate().filter(|(_, backup)| self.is_own(backup)) {
            let volume = if per_volume { backup.volume() } else { None };
            groups.entry(volume).or_default().push(at);
        }
        groups.into_values().flat_map(|group| expired_among(backups, group, keep, now)).collect()
    }
}

fn expired_among(backups: &[Listed<'_>], mut group: Vec<usize>, keep: &Retention, now: u64) -> Vec<usize> {
    group.retain(|at| {
        let backup = &backups[*at];
        // A time from a clock that was ahead must not displace a newer backup.
        let is_past = backup.at <= now.saturating_add(LATE_MS);
        let is_protected = backup.has_tag(REQUESTED) && now < backup.at.saturating_add(REQUESTED_MS);
        is_past && !is_protected
    });
    let times: Vec<u64> = group.iter().map(|at| backups[*at].at).collect();
    group.into_iter().zip(keep.keeps(&times)).filter(|(_, stays)| !stays).map(|(at, _)| at).collect()
}

/// Like [`Lineage::expired`], for the repository of the cluster's own backups.
pub fn expired_of_cluster(cluster: ClusterId, backups: &[Listed<'_>], keep: &Retention, now: u64) -> Vec<usize> {
    let own = (0..backups.len()).filter(|at| backups[*at].cluster() == Some(cluster));
    expired_among(backups, own.collect(), keep, now)
}

/// If the newest backup of a cluster may be that of a trial restore, the position of the original's newest one.
///
/// An older cluster that kept taking backups beside the newest one was not lost when that one was restored.
pub fn rival_of_newest(backups: &[Listed<'_>]) -> Option<usize> {
    let first_of = |cluster: Option<ClusterId>| backups.iter().position(|backup| backup.cluster() == cluster);
    let began = first_of(backups.last()?.cluster())?;
    (began..backups.len()).rev().find(|at| first_of(backups[*at].cluster()) < Some(began))
}

/// The check that follows a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    last: Checked,
    is_due: bool,
}

impl Check {
    /// `has_trouble` says that the last attempt failed or ended with a warning. Only a check can end that state.
    pub(crate) fn after(last: Checked, has_trouble: bool, now: u64) -> Self {
        let is_recent = now.checked_sub(last.at).is_some_and(|age| age < CHECK_INTERVAL_MS);
        Self { last, is_due: has_trouble || last.count == 0 || !is_recent }
    }

    /// The last check that found the repository sound.
    pub fn last(&self) -> Checked {
        self.last
    }

    /// Which part of the data to read after a backup of this size, from 1, and the number of parts. `None` if no check
    /// is due. A part stays the same until its check has passed.
    pub fn part(&self, bytes: u64, is_requested: bool) -> Option<(u64, u64)> {
        let parts = bytes.div_ceil(PART_BYTES).clamp(1, PARTS_MAX);
        (self.is_due || is_requested).then_some((self.last.count % parts + 1, parts))
    }
}
