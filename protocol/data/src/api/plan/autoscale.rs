//! Notes on autoscaling policies that will not work as their author probably expects.

use crate::model::autoscale::TOLERANCE_PERCENT;
use crate::model::resources::CPU_MILLIS;
use crate::model::{AppSpec, ServiceSpec};

/// One note for each autoscaled service whose target has no stated base or cannot be exceeded, and for each that sleeps
/// although it publishes a port.
pub(super) fn notes(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.services.iter().flat_map(|(name, service)| [note(name, service), port_note(name, service)]).flatten()
}

fn port_note(name: &str, service: &ServiceSpec) -> Option<String> {
    let port = service.ports.iter().find_map(|port| port.host).filter(|_| service.scales_to_zero())?;
    Some(format!("connections to port {port} neither wake {name} nor keep it awake; only the requests of routes do"))
}

fn note(name: &str, service: &ServiceSpec) -> Option<String> {
    let is_sleep_only = service.scales_to_zero() && service.most_replicas() == 1;
    let target = service.autoscale.filter(|policy| policy.cpu_percent > 0 && !is_sleep_only)?.cpu_percent;
    let (reserved, limit) =
        (service.own_cpu_millis(service.need().as_ordinary().get(CPU_MILLIS)), service.limits.get(CPU_MILLIS));
    let grows_above = reserved.saturating_mul(u64::from(target) * (100 + TOLERANCE_PERCENT)) / 10_000;
    if limit == 0 && service.reservations.get(CPU_MILLIS) == 0 {
        (!service.scales_to_zero()).then(|| {
            format!(
                "{name} reserves no CPU, so its autoscaling target is {target}% of the default reservation; set \
                 deploy.resources.reservations.cpus"
            )
        })
    } else {
        (1..=grows_above).contains(&limit).then(|| {
            format!(
                "{name} cannot grow, because its CPU limit keeps its use from exceeding the target of {target}% by \
                 {TOLERANCE_PERCENT}%; lower the target or raise the limit"
            )
        })
    }
}
