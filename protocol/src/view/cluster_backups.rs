//! Queries about the cluster's scheduled backup: its state, its machine and the images that it includes.

use std::collections::BTreeSet;

use super::{Retention, View};
use crate::api::findings::Finding;
use crate::api::{ClusterBackupRow, ClusterBackupStatus};
use crate::base::ids::PeerId;
use crate::base::time::rfc3339;
use crate::brain::Duty;
use crate::effect::RequestError;
use crate::model::cluster_backup::{ClusterBackupPolicy, FEATURE};
use crate::model::container::unallowed;
use crate::model::images::tag_of;
use crate::model::shipped::{digest_in, is_shipped};
use crate::steward::cluster_backup::History;
use crate::steward::repository::Check;
use crate::wire::PROTOCOL_POOL;

/// This machine's turn to back up the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupTurn {
    pub policy: ClusterBackupPolicy,
    /// The time until the backup is due, in ms.
    pub delay_ms: u64,
    /// Whether a user has asked for it.
    pub is_requested: bool,
    pub check: Check,
}

/// An image, or a version of shipped content, that may exist nowhere outside the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnImage {
    pub namespace: String,
    pub name: String,
    pub digest: String,
    /// The reachable machines that have it.
    pub holders: Vec<PeerId>,
    /// Whether an app names it now.
    pub is_deployed: bool,
}

impl View<'_> {
    fn backup_history(&self) -> Option<History<'_>> {
        let all = &self.brain.index().cluster_backups;
        all.setting()?;
        History::of(all, self.cluster_time())
    }

    /// The live machines that may write to a target. A directory needs the same permission as a bind mount.
    fn backup_machines(&self, to: &str) -> Vec<PeerId> {
        let asks = Vec::from_iter(to.starts_with('/').then(|| format!("bind={to}/_cluster")));
        let machines = &self.brain.index().machines;
        let allows = |peer: &PeerId| machines.get(peer).is_some_and(|one| unallowed(&asks, &one.allows).is_none());
        let allowed = self.brain.env.eligible_for(Duty::Backup).filter(allows);

        // If no machine is fit, the failure of an attempt tells the user why.
        let (unfit, fit): (Vec<PeerId>, Vec<PeerId>) = allowed.partition(|peer| self.is_unfit_for_duty(peer));
        if fit.is_empty() { unfit } else { fit }
    }

    /// The machine that sets up the backups to a target, which is this one if possible.
    ///
    /// # Errors
    ///
    /// Fails if no machine may use the target, or if a member is too old for scheduled backups.
    pub fn backup_machine(&self, to: &str) -> Result<PeerId, RequestError> {
        let older = self.brain.state().older_members_refusal(PROTOCOL_POOL, FEATURE);
        older.map_or(Ok(()), |refusal| Err(RequestError::Denied(refusal)))?;
        let machine = self.backup_machines(to).into_iter().min_by_key(|peer| *peer != self.brain.me());
        machine.ok_or_else(|| RequestError::Denied(unallowed_target(to)))
    }

    /// The next backup, if this machine must take it and no live machine is taking one.
    pub fn backup_turn(&self) -> Option<BackupTurn> {
        let history = self.backup_history()?;
        let runner = history.runner(self.backup_machines(&history.policy.to).into_iter());
        if !self.brain.env.acts_as(runner, self.now.ms) || history.running_on(|peer| self.is_up_now(peer)).is_some() {
            return None;
        }
        let last = history.last_success().map(|(_, success)| &success.saved);
        let has_trouble = !history.failures().is_empty() || last.is_some_and(|last| last.warning.is_some());
        Some(BackupTurn {
            is_requested: history.is_requested(),
            check: Check::after(last.map(|last| last.checked).unwrap_or_default(), has_trouble, self.cluster_time()),
            policy: history.policy.clone(),
            delay_ms: history.due()?.saturating_sub(self.cluster_time()),
        })
    }

    /// Whether this machine's records show a backup in progress, or an attempt to recover a volume.
    pub fn has_backup_work(&self) -> bool {
        let (all, me) = (&self.brain.index().cluster_backups, self.brain.me());
        self.backup_history().is_some_and(|history| history.running_on(|peer| *peer == me).is_some())
            || all.recoveries.keys().any(|(_, owner)| *owner == me)
    }

    /// The state of the scheduled backup, without the awaited volumes. `None` if there is none.
    pub fn cluster_backup(&self) -> Option<ClusterBackupStatus> {
        let history = self.backup_history()?;
        let to = &history.policy.to;
        let failure =
            history.failures().pop().map(|(peer, one)| format!("on {}: {}", self.name_of(&peer), one.message));
        Some(build!(ClusterBackupStatus {
            policy: Some(history.policy.clone()),
            last: history.last_success().map(|(peer, success)| build!(ClusterBackupRow {
                id: success.saved.id.clone(),
                taken_at: rfc3339(success.began_at),
                age_seconds: self.cluster_time().saturating_sub(success.began_at) / 1000,
                machine: self.name_of(&peer),
                bytes: success.saved.bytes,
                warning: success.saved.warning.clone(),
            })),
            running_on: history.running_on(|peer| self.is_up_now(peer)).map(|peer| self.name_of(&peer)),
            next_at: history.due().map(rfc3339),
            requested: history.is_requested(),
            error: self.backup_machines(to).is_empty().then(|| unallowed_target(to)).or(failure),
            overdue: history.is_overdue(),
            awaited: Vec::new(),
        }))
    }

    /// A backup of the cluster that has failed, is overdue or is incomplete.
    pub(super) fn cluster_backup_findings(&self) -> Vec<Finding> {
        let Some(status) = self.cluster_backup() else { return Vec::new() };
        let last =
            status.last.as_ref().map_or("there is none yet".into(), |last| format!("the last is of {}", last.taken_at));
        let failed = status.error.map(|error| format!("the backup of the cluster fails: {error}"));
        let overdue = status.overdue.then(|| format!("the backup of the cluster is overdue; {last}"));
        let flawed =
            status.last.and_then(|last| last.warning).map(|text| format!("the last backup of the cluster: {text}"));
        let finding = |(text, is_quiet): (Option<String>, bool)| {
            let kind = if is_quiet { Finding::BACKUP_MISSING } else { Finding::BACKUP_FAILED };
            let mut finding = Finding::new(kind, None, "cluster", text?).cured_by("see `rialto backups status`");
            finding.is_quiet = is_quiet;
            Some(finding)
        };
        [(overdue, false), (failed, false), (flawed, true)].into_iter().filter_map(finding).collect()
    }

    /// The shipped content of all namespaces, and with `with_images` also their imported and built images.
    pub fn own_images(&self, with_images: bool) -> Vec<OwnImage> {
        let shipped = self.shipped_versions().into_iter().filter(|version| version.retention != Retention::Expired);
        let shipped = shipped.filter_map(|version| {
            let (digest, is_deployed) =
                (format!("sha256:{}", digest_in(&version.name)?), version.retention == Retention::Deployed);
            Some(OwnImage {
                namespace: version.namespace,
                name: version.name,
                digest,
                holders: version.holders,
                is_deployed,
            })
        });
        let mut all: Vec<OwnImage> = shipped.collect();
        for namespace in self.namespaces().filter(|_| with_images) {
            let view = self.in_namespace(&namespace.name);
            let names = self.brain.index().images_in(&namespace.name).map(|(name, _)| name);
            let tags: BTreeSet<&str> = names.filter(|name| !is_shipped(name)).map(tag_of).collect();
            let deployed = view.deployed_images();
            let builds = tags.into_iter().flat_map(|tag| view.image_builds(tag)).filter(|build| build.is_imported);
            all.extend(builds.map(|build| OwnImage {
                namespace: namespace.name.clone(),
                is_deployed: deployed.contains(&build),
                name: build.name,
                digest: build.digest,
                holders: build.holders,
            }));
        }
        all
    }
}

fn unallowed_target(to: &str) -> String {
    format!("no live machine allows the directory {to}; add \"bind={to}/*\" to `allow` on the machines that mount it")
}
