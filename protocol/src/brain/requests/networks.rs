//! Keeps network settings and names that release 0.1.0 would misread out of a cluster that still has such a peer.

use crate::base::ids::AppId;
use crate::brain::Brain;
use crate::effect::RequestError;
use crate::model::app::is_dns_label;
use crate::model::attachment::{Membership, NetworkOptions};
use crate::model::{AppSpec, ServiceSpec};
use crate::wire::PROTOCOL_SAFETY;

impl Brain {
    /// Refuses the settings that the release rejected, unless all members support them. The settings that the release
    /// ignored are dropped instead, so that its app files still deploy.
    pub(super) fn with_supported_networks(&mut self, app: &AppId, mut spec: AppSpec) -> Result<AppSpec, RequestError> {
        let has_new_name = std::iter::once(&app.name).chain(spec.services.keys()).any(|name| !is_dns_label(name));
        let by_name = has_new_name.then_some("a name that is not a DNS label");
        if let Some(feature) = by_name.or_else(|| spec.services.values().find_map(rejected_by_release)) {
            self.require_protocol(PROTOCOL_SAFETY, feature)?;
            return Ok(spec);
        }
        let is_plain =
            |service: &ServiceSpec| service.membership.is_default() && service.container.network.is_default();
        if spec.services.values().all(is_plain) {
            return Ok(spec);
        }
        if let Err(refusal) = self.require_protocol(PROTOCOL_SAFETY, "support for separate networks and host names") {
            for service in spec.services.values_mut() {
                (service.membership, service.container.network) = (Membership::default(), NetworkOptions::default());
            }
            let text = format!("all services share one network and keep their default host names: {refusal}");
            self.note_in(&app.namespace, "ignored", app.name.clone(), text);
        }
        Ok(spec)
    }
}

/// The first of a service's settings for which the release rejected an app file.
fn rejected_by_release(service: &ServiceSpec) -> Option<&'static str> {
    let options = &service.container.network;
    let settings = [
        (options.disabled, "network_mode: none"),
        (options.shared_with.is_some(), "network_mode: service:NAME"),
        (options.internal, "an internal network"),
        (!options.extra_hosts.is_empty(), "extra_hosts"),
        (options.dns_search.is_some(), "dns_search"),
        (!service.membership.aliases.is_empty(), "a network alias"),
        (!service.membership.links.is_empty(), "a link alias"),
    ];
    settings.into_iter().find(|(is_used, _)| *is_used).map(|(_, feature)| feature)
}
