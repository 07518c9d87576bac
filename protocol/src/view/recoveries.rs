//! Decides which awaited volume a restored cluster recovers next from its repository, and on which machine.
//!
//! The cluster recovers one volume at a time. Each choice of a machine therefore sees the earlier volumes, so that
//! those of one task stay together and replicas spread.

use super::{BackupSource, RestorePlan, View};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::volumes;
use crate::model::backup_target::Target;
use crate::model::cluster_backup::Failure;
use crate::model::format::amount;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::resources::DISK_BYTES;
use crate::steward::cluster_backup::retry_at;

/// The number of attempts for one volume. The last one follows about half an hour after the first.
const ATTEMPTS_MAX: u32 = 8;
/// The maximum number of volumes in [`View::awaited_reasons`].
const REASONS_MAX: usize = 100;

/// This machine's turn to recover a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RecoveryTurn {
    /// The volume's stored name.
    pub volume: String,
    pub repository: Target,
    /// The name of the repository's secret in the volume's namespace.
    pub secret: String,
    /// Whether restic runs as a child of the daemon instead of as a task. It only reads, and it does so from a directory
    /// that the namespace allows, which a new machine does not yet, or from the target that an administrator gave to
    /// the restore.
    pub is_on_host: bool,
    /// The size of the last recorded backup, or 0.
    pub bytes: u64,
    pub plan: RestorePlan,
    /// The time until the attempt is due, in ms.
    pub delay_ms: u64,
}

impl View<'_> {
    /// The next recovery, if this machine must make it and no live machine is making one.
    pub fn recovery_turn(&self) -> Option<RecoveryTurn> {
        let mut waiting = Vec::new();
        for volume in self.brain.index().volumes.awaited.iter() {
            if self.recovering(&volume.name).is_some() {
                return None;
            }
            let Some(source) = self.source_to_recover(&volume.name) else { continue };
            if self.failed_recoveries(&volume.name) < ATTEMPTS_MAX {
                let due = retry_at(self.recovery_failures(&volume.name).map(|(_, failure)| failure));
                waiting.push((due, &volume.name, source));
            }
        }
        waiting.order_by_key(|(due, name, _)| (*due, *name));
        let turn = waiting.into_iter().find_map(|(due, stored, source)| {
            let (namespace, name) = unqualify(stored);
            let view = self.in_namespace(namespace);
            let plan = view.plan_restore(name, Some(view.machine_for_recovery(stored).ok()?)).ok()?;
            let delay_ms = due.saturating_sub(self.cluster_time());
            let bytes = source.last.map_or(0, |(_, bytes)| bytes);
            let given = self.at_restored_target(&source.repository);
            let policy = &self.brain.index().namespaces.get(namespace)?.policy;
            let is_allowed = source.repository.directory().map(|directory| policy.allows(&format!("bind={directory}")));
            let is_on_host = is_allowed.unwrap_or(given.is_some());
            let (repository, secret) = (given.unwrap_or(source.repository), source.secret);
            Some(RecoveryTurn { volume: stored.clone(), repository, secret, is_on_host, bytes, plan, delay_ms })
        });
        turn.filter(|turn| turn.plan.peer == self.brain.me())
    }

    /// Whether the volume with this stored name is awaited and no machine has it. Data on a surviving disk is newer than
    /// any backup.
    pub fn awaits_recovery(&self, stored: &str) -> bool {
        self.brain.index().volumes.awaited.get(stored).is_some() && volumes::holder(&self.brain.env, stored).is_none()
    }

    /// The backups from which a volume comes back by itself. Only its database can load a dump.
    fn source_to_recover(&self, stored: &str) -> Option<BackupSource> {
        self.current_source(stored).filter(|source| !source.is_dump)
    }

    /// The backups of an awaited volume, if it still had any scheduled. Older ones may be obsolete, or those of a
    /// removed volume with the same name.
    fn current_source(&self, stored: &str) -> Option<BackupSource> {
        let (namespace, name) = unqualify(stored);
        let is_current = self.awaits_recovery(stored) && self.has_backup_settings(stored);
        self.in_namespace(namespace).backup_source(name).filter(|_| is_current)
    }

    /// Where a repository is now, if it was below the target from which this cluster was restored.
    fn at_restored_target(&self, repository: &Target) -> Option<Target> {
        let (old, new) = self.brain.index().cluster_backups.setting()?.restored_from.as_ref()?;
        Target::parse(&format!("{new}/{}", repository.to_string().strip_prefix(old.as_str())?.strip_prefix('/')?)).ok()
    }

    /// The live machine that is recovering a volume, and its progress.
    fn recovering(&self, stored: &str) -> Option<(PeerId, (u64, u64))> {
        let all = self.brain.index().cluster_backups.recoveries_of(stored);
        all.filter(|(peer, _)| self.is_up_now(peer)).find_map(|(peer, recovery)| Some((peer, recovery.progress?)))
    }

    fn recovery_failures<'a>(&'a self, stored: &'a str) -> impl Iterator<Item = (PeerId, &'a Failure)> {
        let all = self.brain.index().cluster_backups.recoveries_of(stored);
        all.filter(|(peer, _)| self.is_up_now(peer)).filter_map(|(peer, one)| Some((peer, one.failure.as_ref()?)))
    }

    fn failed_recoveries(&self, stored: &str) -> u32 {
        self.recovery_failures(stored).fold(0, |sum, (_, failure)| sum.saturating_add(failure.count))
    }

    /// Describes the recovery of an awaited volume of the view's namespace. `None` if it has no backups.
    pub(super) fn recovery_reason(&self, stored: &str) -> Option<String> {
        let (name, cli) = (unqualify(stored).1, cli_for(self.namespace));
        let source = self.current_source(stored)?;
        let to = self.at_restored_target(&source.repository).unwrap_or(source.repository);
        if source.is_dump {
            return Some(format!(
                "volume {name} awaits its data after the cluster was restored, and its backup is a dump; run `{cli} \
                 volume release {name}` to start empty, and then load the output of `{cli} volume dump {name}`"
            ));
        }
        if let Some((peer, (done, total))) = self.recovering(stored) {
            let of = if total >= done.max(1) { format!(" of {}", amount(DISK_BYTES, total)) } else { String::new() };
            let (machine, done) = (self.name_of(&peer), amount(DISK_BYTES, done));
            return Some(format!("volume {name} is being restored from {to} on {machine} ({done}{of})"));
        }
        let Some((peer, failure)) = self.recovery_failures(stored).max_by_key(|(_, failure)| failure.at) else {
            return Some(match self.machine_for_recovery(stored) {
                Ok(_) => format!("volume {name} waits for its turn to be restored from {to}"),
                Err(reasons) => format!("volume {name} is restored from {to} once a machine can take it ({reasons})"),
            });
        };
        let machine = self.name_of(&peer);
        let next = match self.failed_recoveries(stored) < ATTEMPTS_MAX {
            true => {
                format!("the next attempt is at {}", rfc3339(retry_at(self.recovery_failures(stored).map(|one| one.1))))
            }
            false => format!("restart the peer on {machine} to try again"),
        };
        Some(format!(
            "volume {name} cannot be restored from {to} on {machine}: {}; {next}, or run `{cli} volume release {name}` \
             to start without the data",
            failure.message
        ))
    }

    /// For the awaited volumes of all namespaces, why their data is not back yet.
    pub fn awaited_reasons(&self) -> Vec<String> {
        let mut awaited = self.brain.index().volumes.awaited.iter();
        let first = awaited.by_ref().take(REASONS_MAX).filter_map(|volume| {
            let (namespace, name) = unqualify(&volume.name);
            let reason = self.in_namespace(namespace).awaited_reason(name)?;
            Some(if namespace == self.namespace { reason } else { format!("in namespace {namespace}, {reason}") })
        });
        let mut reasons: Vec<String> = first.collect();
        let more = awaited.count();
        reasons.extend((more > 0).then(|| format!("{more} more volumes await their data; see `rialto volume ls`")));
        reasons
    }
}
