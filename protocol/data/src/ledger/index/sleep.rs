//! The index of the records that say which services sleep.

use std::collections::BTreeMap;

use super::set_by_owner;
use crate::base::ids::{AppId, PeerId};
use crate::model::sleep::SleepRecord;

/// The `sleep` records, by app and steward.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct SleepRecords(BTreeMap<AppId, BTreeMap<PeerId, SleepRecord>>);

impl SleepRecords {
    /// Indexes a record, or removes it if `record` is `None`.
    pub fn take(&mut self, owner: PeerId, app: &AppId, record: Option<SleepRecord>) {
        set_by_owner(&mut self.0, app.clone(), owner, record);
    }

    /// The record that applies to an app.
    pub fn latest(&self, app: &AppId) -> Option<&SleepRecord> {
        self.0.get(app)?.values().max_by_key(|record| record.turn)
    }

    /// One steward's record.
    pub fn get(&self, app: &AppId, owner: &PeerId) -> Option<&SleepRecord> {
        self.0.get(app)?.get(owner)
    }
}
