//! Reports the services whose own `PORT` is replaced, or is the same for replicas that share a machine.

use crate::model::port_variable::{PORT, entries, is_picked};
use crate::model::{AppSpec, Mode, NetworkMode, ServiceSpec};

/// One note for each service on the host network that sets `PORT` and lets the machine pick a port, and one for
/// each whose replicas may collide.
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
    let replaced = spec.services.iter().filter(|(_, service)| is_replaced(service)).map(|(name, _)| note(name));
    replaced.chain(spec.services.iter().filter_map(|(name, service)| collision(name, service))).collect()
}

fn collision(name: &str, service: &ServiceSpec) -> Option<String> {
    let may_share_machine =
        service.mode == Mode::Replicated && service.most_replicas() > 1 && service.placement.max_per_machine != 1;
    if service.network_mode != NetworkMode::Host || !may_share_machine || !entries(&service.ports).is_empty() {
        return None;
    }
    let condition = match service.environment.contains_key(PORT) {
        true => "",
        false if service.image == "host" => return None,
        // Only the executor knows the image's variables.
        false => " if its image sets one",
    };
    Some(format!(
        "the replicas of {name} get the same PORT{condition}, and collide on one machine's host network; to give each \
         its own, add an entry without a published port to ports"
    ))
}
