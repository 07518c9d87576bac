//! Queries about the machines' proxies.

use std::collections::BTreeSet;

use super::View;
use super::network::is_selected;
use crate::base::ids::AppId;
use crate::membership::State;
use crate::model::proxy::ProxyState;

/// The maximum number of machines with their own warning.
const WARNINGS_MAX: usize = 5;

/// The key under which a proxy counts the requests of a service, and asks for its tasks.
pub fn service_key(app: &AppId, service: &str) -> String {
    format!("{}/{}/{}/{service}", app.namespace, app.name, app.generation)
}

impl View<'_> {
    /// Whether one of these apps has a route. Their names are qualified.
    pub fn has_routes_in(&self, apps: &BTreeSet<String>) -> bool {
        self.brain.state().routed_apps().keys().any(|app| is_selected(Some(apps), app))
    }

    /// The TCP ports that the proxy of some member uses while routes exist.
    pub fn proxy_ports(&self) -> BTreeSet<u16> {
        self.brain.index().proxy_ports()
    }

    /// The last published state of this machine's proxy.
    pub fn own_proxy(&self) -> ProxyState {
        let own = self.brain.index().listeners.get(&self.brain.me());
        own.map(|listeners| listeners.proxy.clone()).unwrap_or_default()
    }

    /// Whether this peer has just restarted, and still waits for the first contact with another one.
    pub fn awaits_first_contact(&self) -> bool {
        self.brain.env.awaits_first_contact(self.now.ms)
    }

    /// One warning for each machine whose proxy fails to serve an address.
    pub(super) fn proxy_warnings(&self) -> Vec<String> {
        let listeners = self.brain.index().listeners.iter();
        let present = listeners.filter(|(peer, _)| self.brain.members().state(peer) <= State::Suspect);
        let mut warnings = present.filter_map(|(peer, listeners)| {
            let trouble = listeners.proxy.trouble.as_ref()?;
            Some(format!("the proxy on {} {trouble}", self.name_of(peer)))
        });
        let mut shown: Vec<String> = warnings.by_ref().take(WARNINGS_MAX).collect();
        if let more @ 1.. = warnings.count() {
            shown.push(format!("further machines whose proxy fails: {more}"));
        }
        shown
    }
}
