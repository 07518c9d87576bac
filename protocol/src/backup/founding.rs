//! Builds the first records of a cluster that is restored from a backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{AppBackup, LedgerBackup};
use crate::base::codec::{decode, encode, is_default};
use crate::base::ids::{ClusterId, PeerId, hex};
use crate::ledger::change::{ClassifiedChange, DUPLICATE_MARK};
use crate::ledger::document::EditorId;
use crate::ledger::floor::ProtocolFloor;
use crate::ledger::index::{Admission, Stewardship};
use crate::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, VALUE_BYTES_MAX};
use crate::ledger::{ChangeValue, Document, Edit};
use crate::model::Outcome;
use crate::model::app::STEWARD;
use crate::model::backup_target::Target;
use crate::model::certificate::AcmeSetting;
use crate::model::change::ChangeClass;
use crate::model::cluster_backup::Setting;
use crate::model::floating::{Listing, address_fault};
use crate::model::machine_pool::{Pool, PoolSpec};
use crate::model::route::SettingsRecord;
use crate::model::secret::{Seal, Secret};
use crate::model::setting::{self, Entry, Topic};
use crate::steward::repository::Ancestors;
use crate::wire::PROTOCOL_SAFETY;

/// Maximum number of outcomes in one change.
const OUTCOMES_MAX: usize = 500;

/// The reason why a backup cannot become a ledger.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The cluster used a feature of a newer version.
    #[error("the backup's cluster used features of protocol {0}; restore it with a newer rialtod")]
    Protocol(u32),
    /// Peers would reject this record.
    #[error("the {kind} record {id:?} is invalid: {reason}")]
    Invalid { kind: &'static str, id: String, reason: String },
}

/// The records with which a founder starts its ledger.
#[derive(Debug)]
pub struct Founding {
    founder: PeerId,
    /// The time of the restore, in ms since the Unix epoch.
    wall: u64,
    records: Vec<Arc<Record>>,
    /// How often each change ID has been written.
    change_ids: BTreeMap<String, u32>,
    target: Option<String>,
    /// The cluster that took the backup, and the time to which its volumes return.
    parent: Option<(ClusterId, Option<u64>)>,
}

impl Founding {
    /// Starts the ledger of the cluster that `founder` creates with `nonce`. `wall` is the current time, in ms since
    /// the Unix epoch.
    pub fn new(founder: PeerId, nonce: [u8; 16], wall: u64) -> Self {
        let mut founding =
            Self { founder, wall, records: Vec::new(), change_ids: BTreeMap::new(), target: None, parent: None };
        let cluster = ClusterId::of_founder(&founder, &nonce);
        let admission = Admission { peer: founder, cluster, invitation: None, nonce: Some(nonce), at: wall };
        founding.write(Kind::ADMISSION, &founder.hex(), encode(&admission));
        founding
    }

    /// Names the target from which the backup comes. The repositories of volumes that were beside the backup are looked
    /// for there too. Call it before [`Founding::add_backup`].
    pub fn set_target(&mut self, target: &Target) {
        self.target = Some(target.to_string());
    }

    /// Names the cluster that took the backup, so that the new one can tell its backups of volumes from those of
    /// others. It recovers none from after `until`. Call it before [`Founding::add_backup`].
    pub fn set_parent(&mut self, cluster: ClusterId, until: Option<u64>) {
        self.parent = Some((cluster, until));
    }

    /// Adds secrets and the key that encrypts them.
    ///
    /// # Errors
    ///
    /// Fails if a secret is invalid.
    pub fn add_secrets(&mut self, key: &Seal, secrets: &[Secret]) -> Result<(), RestoreError> {
        self.write(Kind::SEAL, &key.key.hex(), encode(key));
        for secret in secrets {
            check(Kind::SECRET, &secret.name, secret.fault())?;
            self.write(Kind::SECRET, &secret.name, encode(secret));
        }
        Ok(())
    }

    /// Adds the apps, and marks the volumes as awaiting their data.
    ///
    /// # Errors
    ///
    /// Fails if a volume is invalid, a change is too large or the apps need a newer version.
    pub fn add_backup(&mut self, backup: &LedgerBackup) -> Result<(), RestoreError> {
        backup.check_supported()?;
        // Older peers would start tasks on empty volumes, and force a new lock group too far ahead of the clock.
        let floor =
            ProtocolFloor { protocol: PROTOCOL_SAFETY.max(backup.protocol), feature: "a restored backup".into() };
        self.write(Kind::FLOOR, "", encode(&floor));
        for record in &backup.namespaces {
            let name = &record.namespace.name;
            check(Kind::NAMESPACE, name, record.namespace.fault().map(|(_, message)| message))?;
            self.write(Kind::NAMESPACE, name, encode(record));
        }
        for address in &backup.floating {
            let id = address.to_string();
            check(Kind::FLOATING_ADDRESS, &id, address_fault(*address))?;
            self.write(Kind::FLOATING_ADDRESS, &id, encode(&Listing { version: 1, removed: false }));
        }
        for spec in &backup.pools {
            check(Kind::POOL, &spec.name, spec.fault().map(|(_, message)| message))?;
            // The old cluster's machines may still exist, and this cluster can neither count nor delete them.
            let pool =
                build!(Pool { spec: build!(PoolSpec { paused: true, ..spec.clone() }), version: 1, ..Pool::default() });
            self.write(Kind::POOL, &spec.name, encode(&pool));
        }
        for (key, entry) in &self.with_ancestors(backup.settings.clone()) {
            check(Kind::SETTING, key, (!entry.is_valid()).then(|| "the value is too large".to_string()))?;
            self.write(Kind::SETTING, key, encode(entry));
        }
        for record in &backup.repositories {
            check(Kind::BACKUP, &record.name, record.fault())?;
            self.write(Kind::BACKUP, &record.name, encode(record));
        }
        if let Some(policy) = &backup.schedule {
            let restored_from = self.target.clone().map(|target| (policy.to.clone(), target));
            let setting = Setting { policy: Some(policy.clone()), version: 1, since: self.wall, restored_from };
            check(Kind::BACKUP_SETTING, "", setting.fault())?;
            self.write(Kind::BACKUP_SETTING, "", encode(&setting));
        }
        if !is_default(&backup.route_settings) {
            check(Kind::ROUTE_SETTINGS, "", backup.route_settings.fault())?;
            let record = SettingsRecord { settings: backup.route_settings.clone(), version: 1 };
            self.write(Kind::ROUTE_SETTINGS, "", encode(&record));
        }
        if let Some(policy) = &backup.acme {
            check(Kind::ACME_SETTING, "", policy.fault().map(|(_, message)| message))?;
            self.write(Kind::ACME_SETTING, "", encode(&AcmeSetting { policy: Some(policy.clone()), version: 1 }));
        }
        // Peers receive one owner's records in order, so none learns of an app before it learns that its volume is gone.
        for volume in &backup.volumes {
            check(Kind::AWAITED_VOLUME, &volume.name, volume.fault())?;
            self.write(Kind::AWAITED_VOLUME, &volume.name, encode(volume));
        }
        backup.apps.iter().try_for_each(|app| self.add_app(app))
    }

    /// Returns the records as frames for the founder to sign and store.
    pub fn into_drafts(self) -> Vec<Draft> {
        Draft::cut(self.founder, 0, self.records)
    }

    fn with_ancestors(&self, mut settings: BTreeMap<String, Entry>) -> BTreeMap<String, Entry> {
        let Some((parent, until)) = self.parent else { return settings };
        let entry = settings.entry(setting::key(Ancestors::NAME, setting::CLUSTER, "")).or_default();
        let earlier = entry.value.as_ref().and_then(|value| decode::<Ancestors>(value).ok()).unwrap_or_default();
        let value = Some(encode(&earlier.with_parent(parent, until)));
        *entry = Entry { version: 1, at: self.wall, value, ..Entry::default() };
        settings
    }

    fn add_app(&mut self, app: &AppBackup) -> Result<(), RestoreError> {
        for change in &app.changes {
            self.write_change(&change.id, change.stamp, change.value.clone())?;
        }
        if !app.rollouts.is_empty() {
            // The first steward continues from here, so a paused or failed rollout does not complete by itself.
            let stewardship = Stewardship { rollouts: app.rollouts.clone(), ..Stewardship::default() };
            self.write(Kind::STEWARDSHIP, &app.app.to_string(), encode(&(&app.app, stewardship)));
        }
        self.add_finished_work(app)
    }

    /// Records the work that must not run again, as the steward would.
    fn add_finished_work(&mut self, app: &AppBackup) -> Result<(), RestoreError> {
        let mut cursors = app.cursors.clone();
        // The old cluster may have started any run up to now.
        for service in &app.exactly_once {
            let cursor = cursors.entry(service.clone()).or_default();
            *cursor = self.wall.max(*cursor);
        }
        let mut batches: Vec<BTreeMap<String, Vec<Outcome>>> = Vec::new();
        for (service, outcomes) in &app.outcomes {
            batches
                .extend(outcomes.chunks(OUTCOMES_MAX).map(|some| BTreeMap::from([(service.clone(), some.to_vec())])));
        }
        if batches.is_empty() {
            if cursors.is_empty() {
                return Ok(());
            }
            batches.push(BTreeMap::new());
        }
        let mut document = Document::new(app.app.clone());
        for change in app.changes.iter().filter_map(|change| decode::<ChangeValue>(&change.value).ok()) {
            // Every peer skips a change that does not apply.
            let _ = document.apply(&change.bytes);
        }
        // The brain derives its own editor ID from a random seed, so the two do not collide.
        let editor = EditorId::new(&self.founder, self.wall);
        for outcomes in batches {
            let number = self.records.len() as u64;
            let hash = blake3::Hasher::new().update(&self.founder.0).update(&number.to_le_bytes()).finalize();
            let id = hex(&hash.as_bytes()[..16]);
            let (batch, by) = (id[..16].to_string(), self.founder.hex()[..16].to_string());
            let edit = Edit::Outcomes { batch, by, outcomes, cursors: std::mem::take(&mut cursors) };
            let Some(bytes) = document.edit(editor, &edit) else { continue };
            let summary = "finished work restored from a backup".into();
            let value = ChangeValue { app: app.app.clone(), bytes, author: STEWARD.into(), summary };
            let class = ChangeClass { kind: edit.kind(), by_steward: true };
            self.write_change(&id, self.wall, ClassifiedChange { value, class }.encode())?;
        }
        Ok(())
    }

    /// Writes a change record. A retried request can have left two changes with one ID under two owners. Later changes
    /// depend on both, so the second gets a key of its own.
    fn write_change(&mut self, id: &str, stamp: u64, value: Vec<u8>) -> Result<(), RestoreError> {
        let count = self.change_ids.entry(id.into()).or_default();
        *count += 1;
        let key = if *count == 1 { id.into() } else { format!("{id}{DUPLICATE_MARK}{count}") };
        let size = self.write_at(Kind::CHANGE, &key, stamp, value);
        check(Kind::CHANGE, id, (size > VALUE_BYTES_MAX).then(|| "it is too large".into()))
    }

    fn write(&mut self, kind: Kind, id: &str, value: Vec<u8>) {
        self.write_at(kind, id, self.wall, value);
    }

    /// Appends a record and returns its size.
    fn write_at(&mut self, kind: Kind, id: &str, stamp: u64, value: Vec<u8>) -> usize {
        debug_assert!(kind.properties().is_backed_up || kind == Kind::ADMISSION, "a backup has no {}", kind.name());
        let (key, seq) = (RecordKey { kind, id: id.into() }, self.records.len() as u64 + 1);
        let record = Record { owner: self.founder, key, seq, stamp, schema: SCHEMA, value: Some(value) };
        let size = record.size();
        self.records.push(Arc::new(record));
        size
    }
}

fn check(kind: Kind, id: &str, fault: Option<String>) -> Result<(), RestoreError> {
    fault.map_or(Ok(()), |reason| Err(RestoreError::Invalid { kind: kind.name(), id: id.into(), reason }))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::backup::ChangeBackup;
    use crate::base::ids::{AppId, KeyId};
    use crate::ledger::index::awaited::AwaitedVolume;
    use crate::ledger::index::namespaces::NamespaceRecord;
    use crate::model::backup_record::BackupRecord;
    use crate::model::certificate::AcmePolicy;
    use crate::model::cluster_backup::ClusterBackupPolicy;
    use crate::model::namespace::Namespace;

    #[test]
    fn a_restore_writes_every_kind_that_is_backed_up() {
        let app = AppBackup {
            app: AppId::default(),
            removed: false,
            changes: vec![ChangeBackup { id: "1".into(), stamp: 1, value: Vec::new() }],
            rollouts: [("web".to_string(), Default::default())].into(),
            outcomes: BTreeMap::new(),
            cursors: BTreeMap::new(),
            exactly_once: Vec::new(),
        };
        let mut pool = build!(PoolSpec { name: "cloud".into(), ..PoolSpec::default() });
        (pool.shape.resources, pool.provider.service.image) = (crate::model::Resources::of(1, 1), "cloud".into());
        let backup = LedgerBackup {
            apps: vec![app],
            volumes: vec![AwaitedVolume { name: "data".into(), ..AwaitedVolume::default() }],
            floating: vec![[192, 0, 2, 10].into()],
            pools: vec![pool],
            settings: [("source/default/shop".to_string(), Default::default())].into(),
            protocol: 0,
            task_range: None,
            repositories: vec![BackupRecord { name: "data".into(), ..BackupRecord::default() }],
            namespaces: vec![NamespaceRecord { namespace: Namespace::new("team"), version: 1, removed: false }],
            acme: Some(AcmePolicy::new("https://ca.example/directory".into(), "ada@example.com".into(), None)),
            schedule: Some(ClusterBackupPolicy::new("/backups".into(), "@daily".into(), Default::default(), true)),
            route_settings: build!(crate::model::route::RouteSettings { access_log: true, ..Default::default() }),
        };
        let key = KeyId([1; 16]);
        let secret = Secret { name: "password".into(), at: 1, key, sealed: Some(vec![0; 64]) };
        let mut founding = Founding::new(PeerId([1; 32]), [1; 16], 1);
        let admissions = founding.records.len();
        founding.add_secrets(&Seal { key, at: 1, sealed: BTreeMap::new() }, &[secret]).unwrap();
        founding.add_backup(&backup).unwrap();
        let written: BTreeSet<Kind> = founding.records[admissions..].iter().map(|record| record.key.kind).collect();
        assert_eq!(written, (0..=u8::MAX).map(Kind).filter(|kind| kind.properties().is_backed_up).collect());
    }
}
