//! The index of the records about the backups of volumes.

use std::collections::BTreeMap;

use super::set_by_owner;
use crate::base::ids::PeerId;
use crate::model::backup_record::BackupRecord;

/// All `backup` records, by the volume's stored name and by owner.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct BackupRecords(BTreeMap<String, BTreeMap<PeerId, BackupRecord>>);

impl BackupRecords {
    /// Indexes a record, or removes it if `record` is `None`.
    pub fn take(&mut self, owner: PeerId, name: &str, record: Option<BackupRecord>) {
        set_by_owner(&mut self.0, name.into(), owner, record);
    }

    /// The winning record of a name, and its owner.
    pub fn get(&self, name: &str) -> Option<(&PeerId, &BackupRecord)> {
        self.0.get(name)?.iter().max_by_key(|(owner, record)| (record.version, **owner))
    }

    /// The winning records of all names.
    pub fn iter(&self) -> impl Iterator<Item = &BackupRecord> {
        self.0.keys().filter_map(|name| Some(self.get(name)?.1))
    }

    /// The records that one peer has written.
    pub fn of<'a>(&'a self, owner: &'a PeerId) -> impl Iterator<Item = &'a BackupRecord> {
        self.0.values().filter_map(|records| records.get(owner))
    }
}
