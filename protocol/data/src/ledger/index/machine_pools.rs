//! The index of the machine pools, and of their controllers' reports.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;
use crate::model::machine_pool::{Pool, PoolReport, Stage};

/// All `pool` and `pool report` records, by name and owner.
#[derive(Clone, Debug, Default)]
#[doc(hidden)]
pub struct MachinePools {
    pub definitions: BTreeMap<String, BTreeMap<PeerId, Pool>>,
    pub reports: BTreeMap<String, BTreeMap<PeerId, PoolReport>>,
}

impl MachinePools {
    /// The winning record of a name, which may be its removal.
    pub fn record(&self, name: &str) -> Option<&Pool> {
        let all = self.definitions.get(name)?.iter();
        all.max_by_key(|(owner, pool)| (pool.version, pool.stage, **owner)).map(|(_, pool)| pool)
    }

    pub fn get(&self, name: &str) -> Option<&Pool> {
        self.record(name).filter(|pool| pool.stage != Stage::Removed)
    }

    /// The pools that exist, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = &Pool> {
        self.definitions.keys().filter_map(|name| self.get(name))
    }

    pub fn report(&self, name: &str, owner: &PeerId) -> Option<&PoolReport> {
        self.reports.get(name)?.get(owner)
    }
}
