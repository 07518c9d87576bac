//! Checks the options of replicas against the cluster: the members' protocol versions and the free addresses.

use crate::base::ids::AppId;
use crate::brain::Brain;
use crate::effect::RequestError;
use crate::model::replica::STABLE_REPLICAS_MAX;
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::PROTOCOL_SAFETY;

impl Brain {
    /// Refuses the options that release 0.1.0 rejected, unless all members support them. The release passed
    /// placeholders on as text, so a cluster that has such a member still does.
    pub(super) fn with_supported_replicas(&mut self, app: &AppId, mut spec: AppSpec) -> Result<AppSpec, RequestError> {
        if let Some(feature) = spec.services.values().find_map(rejected_by_release) {
            self.require_protocol(PROTOCOL_SAFETY, feature)?;
        }
        if spec.services.values().any(|service| service.container.templates)
            && let Err(refusal) = self.require_protocol(PROTOCOL_SAFETY, "filling them in")
        {
            spec.services.values_mut().for_each(|service| service.container.templates = false);
            let text = format!("placeholders in variables and mounts stay as they are: {refusal}");
            self.note_in(&app.namespace, "ignored", app.name.clone(), text);
        }
        Ok(spec)
    }
}

fn rejected_by_release(service: &ServiceSpec) -> Option<&'static str> {
    let options = [
        (service.container.mounts.has_per_replica(), "a volume per replica"),
        (service.ordered, "x-rialto.ordered"),
        (service.container.network.stable_address, "x-rialto.stable_address"),
    ];
    options.into_iter().find(|(is_used, _)| *is_used).map(|(_, feature)| feature)
}

/// Refuses a spec in which a service needs stable addresses but has not received any.
pub(super) fn check_addresses(spec: &AppSpec) -> Result<(), RequestError> {
    let lacking = spec.services.iter().find(|(_, one)| one.container.network.stable_address && one.address.is_none());
    let Some((name, _)) = lacking else { return Ok(()) };
    Err(RequestError::Invalid(format!(
        "cannot give {name} stable addresses: that needs a deploy through a peer with a task network, and {} \
         consecutive free service addresses",
        STABLE_REPLICAS_MAX + 1
    )))
}
