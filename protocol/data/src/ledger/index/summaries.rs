//! The index of the records that summarise the use of services.

use std::collections::{BTreeMap, BTreeSet};

use rialto_sizing::Summary;

use crate::base::ids::{AppId, PeerId};

/// An app and the name of one of its services.
pub type ServiceKey = (AppId, String);

/// The `summary` records. Each steward writes its own, and readers merge them.
#[derive(Clone, Debug, Default)]
pub struct Summaries {
    records: BTreeMap<ServiceKey, BTreeMap<PeerId, Summary>>,
    by_owner: BTreeMap<PeerId, BTreeSet<ServiceKey>>,
}

impl Summaries {
    /// The key of a service's record.
    pub fn record_id((app, service): &ServiceKey) -> String {
        format!("{app}/{service}")
    }

    /// The inverse of [`Self::record_id`].
    pub fn service_of(id: &str) -> Option<ServiceKey> {
        let (app, service) = id.rsplit_once('/')?;
        Some((AppId::from_text(app)?, service.into()))
    }

    /// Indexes a record, or removes it if `record` is `None`.
    pub fn take(&mut self, owner: PeerId, key: ServiceKey, record: Option<Summary>) {
        let (stewards, keys) = (self.records.entry(key.clone()).or_default(), self.by_owner.entry(owner).or_default());
        if let Some(record) = record {
            stewards.insert(owner, record);
            keys.insert(key);
            return;
        }
        stewards.remove(&owner);
        keys.remove(&key);
        if stewards.is_empty() {
            self.records.remove(&key);
        }
        if keys.is_empty() {
            self.by_owner.remove(&owner);
        }
    }

    /// All that the stewards have recorded about a service up to `wall_ms`.
    pub fn merged(&self, key: &ServiceKey, wall_ms: u64) -> Summary {
        let mut merged = Summary::default();
        for record in self.records.get(key).into_iter().flat_map(BTreeMap::values) {
            merged.merge(&record.until(wall_ms));
        }
        merged
    }

    /// One steward's record.
    pub fn get(&self, key: &ServiceKey, owner: &PeerId) -> Option<&Summary> {
        self.records.get(key)?.get(owner)
    }

    /// The services for which a peer has a record.
    pub fn written_by(&self, owner: &PeerId) -> impl Iterator<Item = &ServiceKey> + use<'_> {
        self.by_owner.get(owner).into_iter().flatten()
    }
}
