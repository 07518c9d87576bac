//! The networks that a task is a member of.

use super::View;
use crate::base::ids::{ClaimId, TaskId};
use crate::model::attachment::{DEFAULT_NETWORK, private_network};
pub use crate::model::desired_network::INTERNAL;
use crate::model::namespace::qualify;

impl View<'_> {
    /// The cluster-wide names of a task's networks. A framework's task is also on those of its driver.
    pub(super) fn networks_of(&self, task: &TaskId) -> Vec<String> {
        let mut networks = self.declared_networks(task);
        for network in self.driver_of(&task.app).iter().flat_map(|driver| self.declared_networks(driver)) {
            if !networks.contains(&network) {
                networks.push(network);
            }
        }
        networks
    }

    fn declared_networks(&self, task: &TaskId) -> Vec<String> {
        let TaskId { app, service, .. } = task;
        let document = self.brain.documents().get(app);
        let spec = document.map(|document| &document.spec);
        let is_divided = || spec.is_some_and(|spec| spec.services.values().any(|one| one.membership.private.is_some()));
        let networks = match spec.zip(document.and_then(|document| document.known_service(service))) {
            Some((spec, service)) => spec.networks_of(&app.name, service),
            // The service is no longer known, and its tasks must not gain a network while they stop.
            None if is_divided() => Vec::new(),
            None => vec![private_network(&app.name, DEFAULT_NETWORK)],
        };
        let named = |name: &String| match name.strip_suffix(DEFAULT_NETWORK).and_then(|rest| rest.strip_suffix('_')) {
            Some(owner) => format!("app {}", qualify(&app.namespace, owner)),
            None => format!("shared {}", qualify(&app.namespace, name)),
        };
        networks.iter().map(named).collect()
    }

    /// Whether a local task has only internal networks.
    pub(super) fn is_internal(&self, claim: &ClaimId) -> bool {
        let spec = self.brain.bidder().claims.get(claim).and_then(|mine| mine.spec.as_ref());
        spec.is_some_and(|spec| spec.container.network.internal)
    }
}
