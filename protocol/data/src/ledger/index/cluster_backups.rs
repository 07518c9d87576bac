//! The index of the cluster's scheduled backup, and of the recoveries of awaited volumes.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;
use crate::model::cluster_backup::{Recovery, Runs, Setting};

/// All `backup setting` and `backup run` records, by owner.
#[derive(Clone, Debug, Default)]
pub struct ClusterBackups {
    pub settings: BTreeMap<PeerId, Setting>,
    pub runs: BTreeMap<PeerId, Runs>,
    /// By the volume's stored name and the owner.
    pub recoveries: BTreeMap<(String, PeerId), Recovery>,
}

impl ClusterBackups {
    /// The winning setting, which may have no policy.
    pub fn setting(&self) -> Option<&Setting> {
        self.settings.iter().max_by_key(|(owner, setting)| (setting.version, **owner)).map(|(_, setting)| setting)
    }

    /// Each machine's attempts to recover a volume.
    pub fn recoveries_of<'a>(&'a self, volume: &'a str) -> impl Iterator<Item = (PeerId, &'a Recovery)> {
        let from = self.recoveries.range((volume.to_string(), PeerId([0; 32]))..);
        from.take_while(move |((name, _), _)| name == volume).map(|((_, owner), recovery)| (*owner, recovery))
    }
}
