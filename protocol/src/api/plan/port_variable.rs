//! Reports the services whose own `PORT` is replaced.

use crate::model::port_variable::{PORT, is_picked};
use crate::model::{AppSpec, NetworkMode, ServiceSpec};

/// One note for each service on the host network that sets `PORT` and lets the machine pick a port.
pub(super) fn notes(spec: &AppSpec) -> Vec<String> {
    let is_replaced = |service: &ServiceSpec| {
        service.network_mode == NetworkMode::Host
            && service.environment.contains_key(PORT)
            && is_picked(service.network_mode, &service.ports)
    };
    let note = |name: &String| {
        format!(
            "Rialto replaces the PORT of {name} with the port of its first entry in ports, because the machine picks \
             the port of an entry; to keep your value, give each entry a published port, or remove ports"
        )
    };
    spec.services.iter().filter(|(_, service)| is_replaced(service)).map(|(name, _)| note(name)).collect()
}
