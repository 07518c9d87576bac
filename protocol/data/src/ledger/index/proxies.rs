//! The ports that the members' proxies need.

use std::collections::BTreeSet;

use super::LedgerIndex;
use crate::model::proxy::ProxyState;

impl LedgerIndex {
    /// The TCP ports that the proxy of some member uses while routes exist.
    #[doc(hidden)]
    pub fn proxy_ports(&self) -> BTreeSet<u16> {
        let default = ProxyState::default();
        let members = self.machines.keys().filter(|peer| !self.departed.contains_key(peer));
        let states = members.map(|peer| self.listeners.get(peer).map_or(&default, |listeners| &listeners.proxy));
        states.flat_map(ProxyState::ports).copied().collect()
    }
}
