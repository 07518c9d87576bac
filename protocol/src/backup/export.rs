//! Reads a backup from a peer's view of the ledger.

use std::collections::BTreeMap;

use crate::backup::{AppBackup, ChangeBackup, LedgerBackup};
use crate::base::ids::{AppId, PeerId, TaskId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::brain::{pipeline_of, steward, volumes};
use crate::ledger::Document;
use crate::ledger::change::{change_id, with_origin};
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::membership::State;
use crate::model::backup_record::{self, BackupRecord};
use crate::model::restore::Restore;
use crate::model::setting::Topic;
use crate::model::{Guard, Mode, OnLost, Outcome, Range, ServiceSpec};
use crate::steward::{array, cron, retry, slot};
use crate::view::View;

static NO_SLOTS: Slots = Slots::new();

/// The reason in the outcome of a task that a restore does not start.
const MAY_HAVE_RUN: &str = "the cluster was restored from a backup; the task may have run after the backup";

impl View<'_> {
    /// The apps, their history and the names of the volumes, as this peer knows them.
    pub fn backup(&self) -> LedgerBackup {
        // The changes of an evicted run do not show that it was removed.
        let is_kept = |app| !self.brain.state().is_evicted(app) && !self.brain.state().is_confined(app);
        let documents = self.brain.documents().iter().filter(|(app, _)| is_kept(app));
        let apps = documents.map(|(app, document)| self.app_backup(app, document));
        let (apps, volumes) = (apps.filter(|app| !app.changes.is_empty()).collect(), self.volume_backups());
        let protocol = self.brain.state().floor().map_or(0, |floor| floor.protocol);
        let namespaces = self.brain.index().namespaces.records().cloned().collect();
        let schedule = self.brain.index().cluster_backups.setting().and_then(|setting| setting.policy.clone());
        let route_settings = self.route_settings().clone();
        let pools = self.brain.index().pools.iter().filter(|pool| !pool.is_being_removed());
        let (index, me) = (self.brain.index(), self.brain.me());
        let own = index.machines.get(&me).and_then(|own| own.network);
        let network = own.or_else(|| index.others(me).find_map(|(_, machine)| machine.network));
        // A recovered cluster gets its volumes from their backups, so the progress of an app's restore would be false.
        let is_restore = |key: &str| key.split_once('/').is_some_and(|(topic, _)| topic == Restore::NAME);
        let settings = index.settings_below("").filter(|(key, _)| !is_restore(key));
        LedgerBackup {
            task_range: network.map(|network| network.range).filter(|range| *range != Range::DEFAULT),
            apps,
            volumes,
            floating: self.floating_addresses(),
            pools: pools.map(|pool| pool.spec.clone()).collect(),
            settings: settings.map(|(key, entry)| (key.into(), entry.clone())).collect(),
            protocol,
            namespaces,
            schedule,
            route_settings,
            acme: self.brain.index().certificates.policy().cloned(),
            repositories: self.repositories(),
        }
    }

    /// The time on which the majority of the machines agree, in ms since the Unix epoch.
    pub fn cluster_time(&self) -> u64 {
        self.now.wall.saturating_add_signed(self.brain.majority_offset_ms(self.now))
    }

    /// For each member, the sequence number through which this peer holds all of its records.
    pub fn ledger_position(&self) -> Vec<(PeerId, u64)> {
        self.brain.state().readers().into_iter().map(|peer| (peer, self.brain.complete(&peer))).collect()
    }

    /// Whether this peer holds every record that another peer's [`View::ledger_position`] covers.
    pub fn has_reached(&self, position: &[(PeerId, u64)]) -> bool {
        position.iter().all(|(owner, seq)| self.has_departed(owner) || self.brain.complete(owner) >= *seq)
    }

    /// The other members, each with whether it is considered down. A member whose machine record has not arrived is not
    /// down.
    pub fn other_members(&self) -> Vec<(PeerId, bool)> {
        let is_down = |peer: &PeerId| {
            self.brain.index().machines.contains_key(peer) && self.brain.members().state(peer) > State::Suspect
        };
        let others = self.brain.state().readers().into_iter().filter(|peer| *peer != self.brain.me());
        others.map(|peer| (peer, is_down(&peer))).collect()
    }

    fn app_backup(&self, app: &AppId, document: &Document) -> AppBackup {
        let mut backup = AppBackup {
            app: app.clone(),
            removed: document.deleted || document.is_empty(),
            changes: self.change_backups(app),
            rollouts: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            cursors: BTreeMap::new(),
            exactly_once: Vec::new(),
        };
        for (name, service) in document.spec.services.iter().filter(|_| !document.deleted) {
            backup.rollouts.extend(self.brain.state().progress_of(app, name).map(|progress| (name.clone(), progress)));
            let claims = self.brain.index().slots(app, name).unwrap_or(&NO_SLOTS);
            let outcomes = unrecorded_outcomes(document, name, service, claims);
            if !outcomes.is_empty() {
                backup.outcomes.insert(name.clone(), outcomes);
            }
            backup.cursors.extend(self.unrecorded_cursor(document, name, service, claims).map(|at| (name.clone(), at)));
            if service.schedule.as_ref().is_some_and(|schedule| schedule.exactly_once) {
                backup.exactly_once.push(name.clone());
            }
        }
        backup
    }

    /// An app's change records, oldest first.
    fn change_backups(&self, app: &AppId) -> Vec<ChangeBackup> {
        let own_only = self.brain.has_bug(InjectedBug::BackUpOwnChanges);
        let keys = self.brain.index().changes_of(app).filter(|(owner, _)| !own_only || *owner == self.brain.me());
        let backup = keys.filter_map(|(owner, key)| {
            let (stamp, value) = self.brain.env.applied_record(owner, key)?;
            let value = with_origin(value.to_vec(), &self.name_of(owner));
            Some(ChangeBackup { id: change_id(key).into(), stamp, value })
        });
        let mut changes: Vec<ChangeBackup> = backup.collect();
        changes.order_by_key(|change| change.stamp);
        changes
    }

    /// The cursor that covers a schedule's finished runs. The steward writes the cursor only every half hour and relies
    /// on claims in between, and a backup has no claims.
    fn unrecorded_cursor(&self, document: &Document, name: &str, service: &ServiceSpec, claims: &Slots) -> Option<u64> {
        let schedule = service.schedule.as_ref()?;
        let now = Now { wall: self.cluster_time(), ..self.now };
        let recorded = document.cursors.get(name).copied().unwrap_or(0);

        // The end of a pipeline's first step is not the end of its run.
        if let Some(pipeline) = pipeline_of(&self.brain.env, document, name) {
            return Some(pipeline.ended_through()).filter(|cursor| *cursor > recorded);
        }

        let due = cron::due(now, service, schedule, self.brain.state().cursor(document, name), claims, |_| false);
        // A run can finish while an earlier one is still active. The earlier one is then not started again.
        let ended = claims.iter().filter(|(_, entries)| array::last(service, entries.iter()).is_some());
        let latest = ended.filter_map(|(slot, _)| array::instant(slot)).filter(|at| *at <= now.wall).max();
        Some(due.settled.max(latest.unwrap_or(0))).filter(|cursor| *cursor > recorded)
    }

    /// The records of the volumes that have a backup. The state of the latest attempt stays behind with its machine.
    fn repositories(&self) -> Vec<BackupRecord> {
        let records = self.brain.index().volumes.backups.iter().filter(|record| record.success.is_some());
        records.map(|record| BackupRecord { outcome: backup_record::Outcome::Succeeded, ..record.clone() }).collect()
    }

    /// The volumes that hold data, and those that a task may create after the backup.
    fn volume_backups(&self) -> Vec<AwaitedVolume> {
        let mut volumes: BTreeMap<String, AwaitedVolume> = BTreeMap::new();
        for (app, document) in self.living() {
            let names = document.spec.services.values().flat_map(|service| service.container.mounts.names(app));
            let with_own = document.spec.services.iter().filter(|(_, spec)| spec.container.mounts.has_per_replica());
            let own = with_own.flat_map(|(service, spec)| {
                steward::shown_slots(&self.brain.env, app, document, service, spec).into_iter().flat_map(move |slot| {
                    let task = TaskId { app: app.clone(), service: service.clone(), slot };
                    spec.container.mounts.replica_names(&task, None)
                })
            });
            for (name, _) in names.chain(own).filter(|(_, is_external)| !is_external) {
                volumes.insert(name.clone(), AwaitedVolume { name, ..AwaitedVolume::default() });
            }
        }
        let index = &self.brain.index().volumes;
        for (owner, volume) in
            index.iter().filter(|(owner, volume)| volumes::volume_counts(&self.brain.env, owner, volume))
        {
            let (name, id, machine) = (volume.name.clone(), volume.id, self.name_of(owner));
            volumes.insert(name.clone(), AwaitedVolume { name, id, machine, made_at: volume.made_at, settled: false });
        }
        // This cluster was itself restored, and these volumes have not come back yet.
        volumes.extend(index.awaited.iter().map(|volume| (volume.name.clone(), volume.clone())));
        volumes.into_values().collect()
    }
}

/// The outcomes that keep a service's tasks from running twice: those of tasks that have just finished, and those of
/// unfinished tasks that are never retried after a loss.
fn unrecorded_outcomes(document: &Document, name: &str, service: &ServiceSpec, claims: &Slots) -> Vec<Outcome> {
    // The success of one task is not final in a gang that restarts together.
    if !service.may_end() || service.restarts_together() {
        return Vec::new();
    }
    let revision = service.revision();
    let has_own_slots = service.mode == Mode::Replicated && service.schedule.is_none();
    let own = array::slots(None, if has_own_slots { service.replicas } else { 0 }).map(|slot| (slot, false));
    let runs = document.runs.get(name).into_iter().flatten();
    let requested = runs.flat_map(|(run, asked)| array::slots(Some(run), asked.size)).map(|slot| (slot, true));
    let at_most_once = service.guard() == Some(Guard::Once) || service.on_lost == OnLost::Retry(0);
    let outcome_of = |(slot, any_revision): (String, bool)| {
        let recorded = document.outcome(name, &slot);
        if recorded.is_some_and(|outcome| any_revision && !retry::is_retry(outcome) || outcome.revision == revision) {
            return None;
        }
        let floor = recorded.map_or(0, |outcome| outcome.attempt);
        let counts =
            |entry: &&ClaimEntry| (any_revision || entry.claim.revision == revision) && entry.claim.attempt > floor;
        if let Some(done) = array::last(service, claims.get(&slot).into_iter().flatten().filter(counts)) {
            return Some(slot::outcome(&slot, done, revision, false));
        }
        at_most_once.then(|| Outcome {
            slot,
            revision,
            attempt: floor.saturating_add(1),
            exit_code: None,
            lost: true,
            reason: Some(MAY_HAVE_RUN.into()),
            ended_at: None,
            machine: None,
        })
    };
    own.chain(requested).filter_map(outcome_of).collect()
}
