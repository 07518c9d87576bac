//! Queries about the backups of volumes: their settings, their state, and the machine that can read them.

use std::collections::BTreeSet;

use super::{Reach, View};
use crate::api::findings::Finding;
use crate::api::{VolumeBackupStatus, VolumeRow};
use crate::base::ids::{AppId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::{rules, volumes};
use crate::membership::State;
use crate::model::backup_record::{BackupRecord, Outcome, Success};
use crate::model::backup_target::Target;
use crate::model::container::unallowed;
use crate::model::format::time;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::protection::{BackupPolicy, Retention};
use crate::model::setting::CLUSTER;
use crate::model::{ClaimState, Executor, Machine, TaskSpec, Volume};
use crate::steward::backups::{Next, Timing};
use crate::steward::repository::{Ancestors, Check, Lineage};
use crate::wire::PROTOCOL_POOL;

/// The most repositories of other volumes that show whether a target is mounted.
const NEIGHBOURS_MAX: usize = 8;
/// A backup task that has not started after this time, in ms, has lost the peer that wanted it.
const ABANDONED_MS: u64 = 600_000;
const NO_TARGET: &str =
    "it has no target; set x-rialto.backup.to, or a default with `rialto namespace update --backup-to`";

/// A volume's settings, combined with the default of its namespace.
struct Settings {
    policy: BackupPolicy,
    cron: String,
    /// The app that set them.
    app: Option<AppId>,
}

impl Settings {
    /// The target and the name of its secret in the namespace.
    fn destination(&self) -> Option<(Target, String)> {
        let app = self.app.as_ref().map_or("", |app| &app.name);
        Some((Target::parse(&self.policy.to).ok()?, self.policy.secret.as_ref()?.of(app)))
    }
}

/// Something that went wrong with a volume's backup.
#[derive(Clone, Copy)]
struct Problem<'a> {
    /// When it happened, in wall-clock ms. `None` if it keeps the backup from running at all.
    at: Option<u64>,
    message: &'a str,
}

/// What this machine needs to back up one of its volumes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BackupJob {
    pub volume: Volume,
    pub target: Target,
    /// The name of the secret in the volume's namespace.
    pub secret: String,
    /// When that secret was set.
    pub secret_version: u64,
    pub keep: Retention,
    /// Whether `keep` applies separately to the backups of earlier volumes with this name.
    pub spares_predecessors: bool,
    pub dump: Vec<String>,
    /// The time until the next scheduled attempt, in ms. It is 0 if one is due.
    pub due_in_ms: u64,
    pub is_retry: bool,
    /// Whether the ledger has an attempt without an end. If none runs here, it was interrupted.
    pub is_unfinished: bool,
    /// Whether it would be the first backup, before the volume's first scheduled time.
    pub is_early: bool,
    /// Whether a backup is stored at this target, so that its repository must exist.
    pub has_repository: bool,
    pub check: Check,
    app: Option<AppId>,
}

/// Where a volume's backups are.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupSource {
    pub target: Target,
    pub repository: Target,
    /// The name of the secret in the volume's namespace.
    pub secret: String,
    /// The machine that took the last backup, and that backup's ID and size.
    pub machine: Option<String>,
    pub last: Option<(String, u64)>,
    pub is_dump: bool,
}

impl View<'_> {
    /// The first backup setting raises the floor, so most clusters without one need no search.
    fn may_have_backups(&self) -> bool {
        self.brain.state().floor().is_some_and(|floor| floor.protocol >= PROTOCOL_POOL)
    }

    fn backup_settings(&self, stored: &str) -> Option<Settings> {
        // The namespace's default must not give the copy of a drill a repository, which nothing would delete.
        if !self.may_have_backups() || rules::is_drill_volume(&self.brain.env, stored) {
            return None;
        }

        let default = self.brain.index().namespaces.get(unqualify(stored).0)?.backup.as_ref();
        let declared = self.brain.state().declared_volume(stored).unwrap_or_default();
        let policy = BackupPolicy::effective(declared.options.backup.as_ref(), default)?;
        Some(Settings { cron: policy.cron().cron, policy, app: declared.backup_by.map(|(app, _)| app) })
    }

    /// Whether the volume with this stored name gets backups.
    pub(super) fn has_backup_settings(&self, stored: &str) -> bool {
        self.backup_settings(stored).is_some()
    }

    /// The target of the volume with this stored name, and the name of its secret in the namespace.
    pub(super) fn backup_destination(&self, stored: &str) -> Option<(Target, String)> {
        self.backup_settings(stored)?.destination()
    }

    /// The record of a volume, unless it is from an earlier namespace of the same name.
    fn backup_record(&self, stored: &str) -> Option<&BackupRecord> {
        let index = self.brain.index();
        let namespace = unqualify(stored).0;
        let (_, record) = index.volumes.backups.get(stored)?;
        (index.namespaces.get(namespace)?.incarnation == record.incarnation).then_some(record)
    }

    /// The last backup that was stored for the volume with this stored name.
    pub(super) fn last_backup(&self, stored: &str) -> Option<&Success> {
        self.backup_record(stored)?.success.as_ref()
    }

    /// The name of the machine that has last tried to back a volume up.
    pub(super) fn last_backup_attempt_by(&self, stored: &str) -> Option<String> {
        self.brain.index().volumes.backups.get(stored).map(|(owner, _)| self.name_of(owner))
    }

    /// Whether a volume's target or secret has changed since its last backup, which then says nothing about the next.
    pub(super) fn is_backup_outdated(&self, stored: &str) -> bool {
        let Some(success) = self.last_backup(stored) else { return false };
        let Some((target, secret)) = self.backup_destination(stored) else { return false };
        !self.proves(success, &self.in_namespace(unqualify(stored).0).backup_access(&target, &secret))
    }

    fn backup_timing<'a>(&'a self, volume: &Volume, settings: &'a Settings) -> Timing<'a> {
        let record = self.backup_record(&volume.name);
        let now = self.cluster_time();
        Timing { cron: &settings.cron, to: &settings.policy.to, made_at: volume.made_at, is_ready: true, record, now }
    }

    /// The namespaces in which a volume may have backups.
    fn namespaces_with_backups(&self, reach: Reach) -> BTreeSet<&str> {
        if !self.may_have_backups() {
            return BTreeSet::new();
        }
        let defaults = self.brain.index().namespaces.iter().filter(|namespace| namespace.backup.is_some());
        let apps = self.apps_within(reach).filter(|(_, document)| {
            let mut options = document.spec.services.values().flat_map(|service| service.options().volumes());
            options.any(|(_, options)| options.backup.as_ref().is_some_and(|policy| !policy.disabled))
        });
        let all = defaults.map(|namespace| namespace.name.as_str()).chain(apps.map(|(app, _)| app.namespace.as_str()));
        all.filter(|namespace| self.only(reach).is_none_or(|only| only == *namespace)).collect()
    }

    /// The current volumes of those namespaces, each with its machine.
    fn backup_candidates(&self, reach: Reach) -> Vec<(PeerId, &Volume)> {
        let namespaces = self.namespaces_with_backups(reach);
        let all = self.brain.index().volumes.iter().take_while(|_| !namespaces.is_empty());
        let selected = all.filter(|(owner, volume)| {
            namespaces.contains(unqualify(&volume.name).0) && volumes::volume_counts(&self.brain.env, owner, volume)
        });
        selected.map(|(owner, volume)| (*owner, volume)).collect()
    }

    /// Whether any backup is configured, so that machines need restic.
    pub fn needs_restic(&self) -> bool {
        !self.namespaces_with_backups(Reach::Cluster).is_empty() || self.cluster_backup().is_some()
    }

    /// The jobs of all volumes that this machine can back up. `None` if it has no volume.
    pub fn own_backup_jobs(&self) -> Option<Vec<BackupJob>> {
        let me = self.brain.me();
        let index = &self.brain.index().volumes;
        index.of(&me).next()?;

        let namespaces = self.namespaces_with_backups(Reach::Cluster);
        let own = index.of(&me).filter(|volume| namespaces.contains(unqualify(&volume.name).0));
        Some(
            own.filter_map(|volume| self.backup_job(&volume.name).ok().filter(|job| job.volume.id == volume.id))
                .collect(),
        )
    }

    /// The job of the volume with this stored name.
    ///
    /// # Errors
    ///
    /// Gives the reason why this machine cannot back it up.
    pub fn backup_job(&self, stored: &str) -> Result<BackupJob, String> {
        let env = &self.brain.env;
        let settings = self.backup_settings(stored).ok_or(NO_TARGET)?;
        let (target, secret) = settings.destination().ok_or(NO_TARGET)?;
        let held = volumes::holder(env, stored).filter(|(holder, _)| *holder == self.brain.me());
        let (_, volume) = held.ok_or("it is on another machine now")?;
        if let Some(reason) = self.snapshot_obstacle(volume) {
            return Err(reason);
        }

        let mut timing = self.backup_timing(volume, &settings);
        timing.is_ready = timing.is_early() && self.is_ready_for_backup(volume, &settings);
        let mut next = timing.next();

        // A changed secret is tried at once, like a new target. A failure has its retries, a new volume may be empty by
        // mistake, and a rotation needs the repository to itself.
        let namespace = self.in_namespace(unqualify(stored).0);
        let has_succeeded =
            |record: &BackupRecord| record.outcome == Outcome::Succeeded && record.started_at >= volume.made_at;
        if timing.record.is_some_and(has_succeeded)
            && self.is_backup_outdated(stored)
            && !namespace.is_rotating(&secret)
        {
            next = Some(Next { at: timing.now, is_retry: false });
        }

        let success = timing.record.and_then(|record| record.success.as_ref());
        let last = success.map(|success| &success.stored).filter(|last| last.to == target.to_string());
        let has_problem = timing.record.is_some_and(|record| record.outcome.is_failing())
            || last.is_some_and(|last| last.warning.is_some());

        Ok(BackupJob {
            volume: volume.clone(),
            secret_version: namespace.backup_access(&target, &secret).version,
            target,
            secret,
            keep: settings.policy.keep,
            spares_predecessors: timing.spares_predecessors(),
            dump: settings.policy.dump.clone(),
            due_in_ms: next.map_or(u64::MAX, |next| next.at.saturating_sub(timing.now)),
            is_retry: next.is_some_and(|next| next.is_retry),
            is_unfinished: timing.record.is_some_and(|record| record.outcome.is_running()),
            is_early: timing.is_early(),
            has_repository: last.is_some(),
            check: Check::after(last.map(|last| last.checked).unwrap_or_default(), has_problem, timing.now),
            app: settings.app.clone(),
        })
    }

    /// Whether the settings allow a backup of a volume of this machine, and its tasks have finished starting.
    fn is_ready_for_backup(&self, volume: &Volume, settings: &Settings) -> bool {
        let uses = |spec: &TaskSpec| spec.volumes.values().any(|id| *id == volume.id);
        let claims = self.brain.bidder().claims.values().filter(|mine| mine.spec.as_deref().is_some_and(uses));
        let serving: Vec<bool> =
            claims.map(|mine| mine.claim.state == ClaimState::Running && mine.claim.health.serves()).collect();
        let lacks_task = serving.is_empty() && !settings.policy.dump.is_empty();
        !lacks_task
            && !serving.contains(&false)
            && self.backup_obstacle(&volume.name, settings, &self.brain.me()).is_none()
    }

    /// Some repositories that the other volumes of a job's namespace have at its target.
    pub fn neighbouring_repositories(&self, job: &BackupJob) -> Vec<Target> {
        let namespace = unqualify(&job.volume.name).0;
        let to = job.target.to_string();
        let records = self.brain.index().volumes.backups.iter().filter(|record| {
            unqualify(&record.name).0 == namespace
                && record.success.as_ref().is_some_and(|success| success.stored.to == to)
                && volumes::holder(&self.brain.env, &record.name).is_some()
        });
        records.take(NEIGHBOURS_MAX).map(|record| job.target.of_volume(&record.name)).collect()
    }

    /// Tells whose backups those in the repository of the volume with this stored name are.
    pub fn backup_lineage(&self, stored: &str) -> Lineage {
        let ancestors = self.setting::<Ancestors>(CLUSTER, "").map(|setting| setting.value).unwrap_or_default();
        let volume = volumes::holder(&self.brain.env, stored).map(|(_, volume)| volume.id);
        Lineage { cluster: self.cluster_id(), ancestors, volume }
    }

    /// The running tasks in which a job's `dump` may run, writers first. They belong to the app that set the command,
    /// so that no app runs a command in another.
    pub fn dump_tasks(&self, job: &BackupJob) -> Vec<ClaimId> {
        let running = self.brain.bidder().claims.values().filter(|mine| mine.claim.state == ClaimState::Running);
        let rank = |spec: &TaskSpec| {
            let mounts = spec.container.mounts.volumes.iter().filter(|mount| !mount.read_only);
            let mut written = mounts.filter_map(|mount| mount.name.as_ref());
            let writes = written.any(|name| name.stored(&spec.task.app) == job.volume.name);
            (!writes, spec.container.network.sidecar, spec.task.to_string())
        };
        let mut tasks: Vec<_> = running
            .filter(|mine| Some(&mine.claim.task.app) == job.app.as_ref())
            .filter_map(|mine| Some((mine.spec.as_ref()?, mine.claim.id)))
            .filter(|(spec, _)| spec.volumes.values().any(|id| *id == job.volume.id))
            .collect();
        tasks.order_by_cached_key(|(spec, _)| rank(spec));
        tasks.into_iter().map(|(_, claim)| claim).collect()
    }

    /// The state of the backup of the volume with this stored name, if it has any settings.
    fn backup_status(&self, stored: &str) -> Option<VolumeBackupStatus> {
        let settings = self.backup_settings(stored)?;
        let record = self.backup_record(stored);
        let (namespace, name) = unqualify(stored);

        let is_awaited = self.brain.index().volumes.awaited.get(stored).is_some();
        let held = if is_awaited { None } else { volumes::holder(&self.brain.env, stored) };
        let is_up = held.is_some_and(|(holder, _)| self.brain.members().state(&holder) <= State::Suspect);

        let repository = settings.destination().map(|(target, _)| target.of_volume(stored).to_string());
        let timing = match held {
            Some((_, volume)) if repository.is_some() => Some(self.backup_timing(volume, &settings)),
            _ => None,
        };

        let success = record.and_then(|record| record.success.as_ref());
        let last_failure = record.and_then(|record| record.failure.as_ref());
        let last_failure =
            last_failure.map(|failure| Problem { at: Some(failure.at), message: failure.message.as_str() });
        let is_failing = record.is_some_and(|record| record.outcome.is_failing());
        let blocker = held.and_then(|(holder, _)| self.backup_obstacle(stored, &settings, &holder));

        // The backup counts as failed if its attempts fail, if it cannot run, or if its last success has a warning.
        let current_problem = if is_failing && last_failure.is_some() {
            last_failure
        } else if let Some(reason) = blocker.as_deref() {
            Some(Problem { at: None, message: reason })
        } else if let Some(success) = success
            && let Some(warning) = success.stored.warning.as_deref()
        {
            Some(Problem { at: Some(success.ended_at), message: warning })
        } else {
            None
        };
        // An earlier failure is still shown, although it no longer makes the backup count as failed.
        let shown_problem = current_problem.or(last_failure);

        Some(build!(VolumeBackupStatus {
            namespace: namespace.into(),
            volume: name.into(),
            succeeded_at: success.map(|success| rfc3339(success.started_at)),
            age_ms: success.map(|success| self.cluster_time().saturating_sub(success.started_at)),
            checked_at: success.and_then(|success| success.stored.checked.last_at()).map(rfc3339),
            failed_at: shown_problem.and_then(|problem| problem.at).map(rfc3339),
            error: shown_problem.map(|problem| problem.message.into()),
            next_at: timing.and_then(|timing| timing.next()).map(|next| rfc3339(next.at)),
            running: is_up && record.is_some_and(|record| record.outcome.is_running()),
            failed: current_problem.is_some(),
            overdue: timing.is_some_and(|timing| timing.is_overdue(is_up)),
            outdated: self.is_backup_outdated(stored),
            repository,
        }))
    }

    /// The state of a listed volume's backup. A volume that another has replaced has none.
    pub(super) fn backup_of_row(&self, row: &VolumeRow) -> Option<VolumeBackupStatus> {
        let stored = qualify(self.namespace, &row.name);
        let is_current = volumes::holder(&self.brain.env, &stored).is_none_or(|(_, held)| held.id.hex() == row.id);
        if is_current { self.backup_status(&stored) } else { None }
    }

    /// The backups of all current volumes within `reach`, by namespace and name.
    pub(super) fn backup_statuses(&self, reach: Reach) -> Vec<VolumeBackupStatus> {
        let volumes = self.backup_candidates(reach).into_iter();
        let mut all: Vec<_> = volumes.filter_map(|(_, volume)| self.backup_status(&volume.name)).collect();
        all.order_by(|one, other| (&one.namespace, &one.volume).cmp(&(&other.namespace, &other.volume)));
        all
    }

    /// The backups that this peer's metrics cover: those of its own volumes, and of the machines that are down.
    pub fn monitored_backups(&self, is_meant: impl Fn(&str) -> bool) -> Vec<VolumeBackupStatus> {
        let mut volumes = self.backup_candidates(Reach::Cluster);
        volumes.retain(|(holder, volume)| {
            is_meant(unqualify(&volume.name).0)
                && (*holder == self.brain.me() || self.brain.members().state(holder) > State::Suspect)
        });
        volumes.into_iter().filter_map(|(_, volume)| self.backup_status(&volume.name)).collect()
    }

    /// A scheduled backup that has failed, is overdue, or has never run with its target and secret.
    pub(super) fn backup_finding(&self, backup: &VolumeBackupStatus) -> Option<Finding> {
        let volume = &backup.volume;
        let finding = |kind, text| self.of_volume(kind, &qualify(&backup.namespace, volume), text);
        let failed = |how: String| finding(Finding::BACKUP_FAILED, format!("the backup of volume {volume} {how}"));
        let last =
            backup.age_ms.map_or("it has no backup yet".into(), |ms| format!("its last one is {} old", time(ms)));
        let start = format!("`{} backups create --volume {volume}` starts one", cli_for(&backup.namespace));

        let current_error = if backup.failed { backup.error.as_ref() } else { None };
        Some(match current_error {
            Some(error) if backup.failed_at.is_none() => failed(format!("cannot run: {error}")),
            Some(error) => failed(format!("failed, and {last}: {error}")),
            None if backup.overdue => failed(format!("is overdue, and {last}")).cured_by(start),
            None if backup.age_ms.is_some() && !backup.outdated => return None,
            None => {
                let since = if backup.outdated { " since its backup target or secret changed" } else { "" };
                finding(Finding::BACKUP_MISSING, format!("volume {volume} awaits its first backup{since}"))
                    .cured_by(if backup.running { "wait for the one that runs".into() } else { start })
            }
        })
    }

    /// Finds the backups of a volume of this namespace, which need not exist. They are where the last one was stored, or
    /// else where the next one would be.
    pub fn backup_source(&self, name: &str) -> Option<BackupSource> {
        let stored = qualify(self.namespace, name);
        let settings = self.backup_settings(&stored);
        let success = self.backup_record(&stored).and_then(|record| record.success.as_ref());

        let recorded =
            success.and_then(|success| Some((Target::parse(&success.stored.to).ok()?, success.stored.secret.clone())));
        let (target, secret) = match (recorded, settings.as_ref().and_then(Settings::destination)) {
            // The secret may have a new name.
            (Some((was, _)), Some((target, secret))) if was == target => (target, secret),
            (recorded, configured) => recorded.or(configured)?,
        };

        let has_dump = settings.is_some_and(|settings| !settings.policy.dump.is_empty());
        Some(BackupSource {
            repository: target.of_volume(&stored),
            target,
            secret,
            machine: success.map(|success| success.machine.clone()),
            last: success.map(|success| (success.stored.id.clone(), success.stored.bytes)),
            is_dump: success.map_or(has_dump, |success| success.stored.is_dump),
        })
    }

    /// Like [`View::backup_source`], for a target and a secret that a user has named.
    pub fn backup_source_at(&self, name: &str, target: Target, secret: String) -> BackupSource {
        let known = self.backup_source(name).filter(|source| source.target == target);
        let (machine, last) = known.map(|source| (source.machine, source.last)).unwrap_or_default();
        let repository = target.of_volume(&qualify(self.namespace, name));
        BackupSource { target, repository, secret, machine, last, is_dump: false }
    }

    /// Chooses the machine on which restic runs, and returns its ID and name. It is this one if `must_be_here`.
    /// Otherwise the machine `preferred` comes first, and then this one.
    ///
    /// # Errors
    ///
    /// Explains what a machine or the namespace must allow.
    pub fn restic_machine(
        &self,
        (target, repository): (&Target, &Target),
        preferred: Option<&str>,
        must_be_here: bool,
    ) -> Result<(PeerId, String), String> {
        let (index, me) = (self.brain.index(), self.brain.me());
        let machines = index.machines.iter();
        let mut machines: Vec<_> = machines
            .filter(|(peer, machine)| if must_be_here { **peer == me } else { self.can_run_restic(peer, machine) })
            .collect();
        machines.order_by_key(|(peer, machine)| (Some(machine.name.as_str()) != preferred, **peer != me));
        let refusal = |machine: &Machine| self.directory_refusal(self.namespace, machine, target, repository);
        match machines.iter().find(|(_, machine)| refusal(machine).is_none()) {
            Some((peer, machine)) => Ok((**peer, machine.name.clone())),
            None => Err(machines
                .first()
                .and_then(|(_, first)| refusal(first))
                .unwrap_or_else(|| "no machine that is up can run restic".into())),
        }
    }

    fn can_run_restic(&self, peer: &PeerId, machine: &Machine) -> bool {
        machine.executor == Executor::Container
            && self.can_run_host_tasks(peer)
            && !machine.draining
            && !self.has_departed(peer)
            && self.brain.members().state(peer) == State::Alive
    }

    /// Chooses the machine on which a drill reads backups: another one than that which took the last, and this one if
    /// possible. Returns its ID and name, or `None` if no other machine can run restic now.
    ///
    /// # Errors
    ///
    /// Explains what the other machines or the namespace must allow.
    pub fn drill_reader(&self, source: &BackupSource) -> Result<Option<(PeerId, String)>, String> {
        let me = self.brain.me();
        let mut others: Vec<_> = self.brain.index().machines.iter().collect();
        others.retain(|(peer, machine)| {
            self.can_run_restic(peer, machine) && source.machine.as_ref() != Some(&machine.name)
        });
        others.order_by_key(|(peer, _)| **peer != me);

        let mut first_refusal = None;
        for (peer, machine) in others {
            match self.directory_refusal(self.namespace, machine, &source.target, &source.repository) {
                Some(refusal) => first_refusal = first_refusal.or(Some(refusal)),
                None => return Ok(Some((*peer, machine.name.clone()))),
            }
        }
        first_refusal.map_or(Ok(None), Err)
    }

    /// Why a task of a namespace may not use a repository that is a directory of `machine`.
    fn directory_refusal(
        &self,
        namespace: &str,
        machine: &Machine,
        target: &Target,
        repository: &Target,
    ) -> Option<String> {
        let (ask, name) = (format!("bind={}", repository.directory()?), &machine.name);
        if !self.brain.index().namespaces.get(namespace)?.policy.allows(&ask) {
            return Some(format!(
                "namespace {namespace} does not allow the directory {target}; a cluster administrator can allow it with \
                 `rialto namespace update {namespace} --allow 'bind={target}/{namespace}/*'`"
            ));
        }
        unallowed(&[ask], &machine.allows).map(|_| {
            format!(
                "{name} does not allow the directory {target}; add \"bind={target}/*\" to 'allow' in its rialtod.toml"
            )
        })
    }

    /// Why the next backup of a volume on `holder` will fail, if the ledger already shows that.
    fn backup_obstacle(&self, stored: &str, settings: &Settings, holder: &PeerId) -> Option<String> {
        let (index, namespace) = (self.brain.index(), unqualify(stored).0);
        let Some((target, secret)) = settings.destination() else { return Some(NO_TARGET.into()) };
        if index.secrets.get(&qualify(namespace, &secret)).is_none() {
            return Some(format!("its secret is not set; run `{} secret create {secret} FILE`", cli_for(namespace)));
        }
        self.directory_refusal(namespace, index.machines.get(holder)?, &target, &target.of_volume(stored))
    }

    /// Whether a task of this machine exists only to run restic.
    pub fn is_backup_task(&self, claim: &ClaimId) -> bool {
        let spec = self.brain.bidder().claims.get(claim).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.options().backup.is_some())
    }

    /// The names of this namespace's backup tasks that are left over from a peer that stopped.
    pub fn abandoned_backup_tasks(&self) -> Vec<String> {
        let now = self.cluster_time();
        let old = self.apps_within(Reach::Namespace).filter(|(_, document)| {
            let mut marks = document.spec.services.values().map(|service| service.container.options().backup.as_ref());
            document.spec.single_run
                && marks.all(|mark| mark.is_some_and(|mark| mark.created_at.saturating_add(ABANDONED_MS) < now))
        });
        let is_running = |app: &str| self.claims(app).iter().any(|one| one.reachable && one.row.state == "running");
        old.map(|(app, _)| app.name.clone()).filter(|app| !is_running(app)).collect()
    }
}
