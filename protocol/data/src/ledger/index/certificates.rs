//! The index of the ACME setting, and of each machine's challenge types and orders.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;
use crate::model::certificate::{AcmePolicy, AcmeSetting, ChallengeTypes, Orders};

/// All `acme setting`, `challenge types` and `order` records.
#[derive(Clone, Debug, Default)]
pub struct Certificates {
    pub settings: BTreeMap<PeerId, AcmeSetting>,
    pub challenge_types: BTreeMap<PeerId, ChallengeTypes>,
    /// By host and owner.
    pub orders: BTreeMap<(String, PeerId), Orders>,
}

impl Certificates {
    /// The winning setting, which may have no policy.
    pub fn setting(&self) -> Option<&AcmeSetting> {
        self.settings.iter().max_by_key(|(owner, setting)| (setting.version, **owner)).map(|(_, setting)| setting)
    }

    /// `None` unless ACME is enabled.
    pub fn policy(&self) -> Option<&AcmePolicy> {
        self.setting()?.policy.as_ref()
    }

    /// Each machine's orders for a host.
    pub fn orders_of<'a>(&'a self, host: &'a str) -> impl Iterator<Item = (PeerId, &'a Orders)> {
        let from = self.orders.range((host.to_string(), PeerId([0; 32]))..);
        from.take_while(move |((name, _), _)| name == host).map(|((_, owner), orders)| (*owner, orders))
    }
}
