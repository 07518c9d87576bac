//! Decides which requests are new work, which an overloaded peer refuses.
//!
//! A request is new work if it starts tasks that nobody has asked for yet. Requests that reduce, undo, move or continue
//! work have no [`Work`], because they are how a user ends an overload or an incident.

use super::View;
use crate::base::ids::{AppId, ChangeId};
use crate::brain::requests;
use crate::model::access::Scope;
use crate::model::{AppSpec, ServiceSpec};

/// A request about one app or framework that may start tasks.
#[derive(Clone, Debug)]
#[doc(hidden)]
#[non_exhaustive]
pub enum Work {
    /// A deploy with resolved images. Unless `services` is empty, it leaves all other services as they are.
    Deploy { spec: AppSpec, services: Vec<String>, changes_secrets: bool },
    /// A one-off run, or a manual run of a service.
    Run,
    /// A restart of whole services.
    Restart,
    /// A start of one stopped service, or of all.
    Start { service: Option<String> },
    /// A scaling of one service, or of all.
    Scale { service: Option<String>, replicas: u32 },
    /// A framework's named tasks.
    Tasks { ids: Vec<String> },
    /// The size of a framework's group.
    Workers { group: String, want: u32 },
}

impl View<'_> {
    /// Whether a request of the user `by` about the app or framework `name` is new work.
    #[doc(hidden)]
    pub fn is_new_work(&self, by: &Scope, name: &str, change: Option<ChangeId>, work: Work) -> bool {
        // A client repeats a change whose response it has missed.
        if change.is_some_and(|change| self.has_change(name, &change)) {
            return false;
        }

        let deployed = self.app_spec(name);
        let fewest_replicas = |only: Option<String>| {
            let services = deployed.iter().flat_map(|spec| &spec.services);
            let selected = services.filter(|(name, _)| only.as_ref().is_none_or(|only| only == *name));
            selected.map(|(_, service)| service.replicas).min()
        };
        let table = self.brain.state().table(&AppId::of_framework(self.namespace, name));

        match work {
            Work::Run | Work::Restart | Work::Deploy { changes_secrets: true, .. } => true,
            Work::Deploy { spec, services, .. } => self.deploy_starts_tasks(by, name, spec, &services),
            Work::Start { service } => fewest_replicas(service) == Some(0),
            Work::Scale { service, replicas } => fewest_replicas(service).is_some_and(|fewest| fewest < replicas),
            Work::Tasks { ids } => ids.iter().any(|id| table.is_none_or(|table| table.find(id).is_none())),
            Work::Workers { group, want } => want as usize > table.map_or(0, |table| table.workers(&group).len()),
        }
    }

    fn deploy_starts_tasks(&self, by: &Scope, name: &str, mut spec: AppSpec, services: &[String]) -> bool {
        let Some(deployed) = self.app_spec(name) else { return true };
        if !services.is_empty() {
            spec.keep_others(services, Some(&deployed));
        }

        // The stored spec has addresses, digests and restarts that a request leaves out.
        let Ok(spec) = requests::completed_spec(&self.brain.env, by, name, spec) else { return true };
        let mut selected = spec.services.iter().filter(|(name, _)| services.is_empty() || services.contains(name));
        selected.any(|(name, service)| starts_tasks(deployed.services.get(name), service))
    }
}

/// Whether a service grows or may replace its tasks. Any difference other than its size counts as the latter.
fn starts_tasks(before: Option<&ServiceSpec>, after: &ServiceSpec) -> bool {
    if after.replicas == 0 {
        return false;
    }
    let Some(before) = before else { return true };

    let grows = after.replicas > before.replicas || after.most_replicas() > before.most_replicas();
    grows || *before != ServiceSpec { replicas: before.replicas, autoscale: before.autoscale, ..after.clone() }
}
