//! Notes on autoscaling policies that will not work as their author probably expects.

use crate::model::autoscale::TOLERANCE_PERCENT;
use crate::model::resources::CPU_MILLIS;
use crate::model::{AppSpec, ServiceSpec};

/// One note for each autoscaled service whose target has no stated base or cannot be exceeded.
pub(super) fn notes(spec: &AppSpec) -> impl Iterator<Item = String> {
    spec.services.iter().filter_map(|(name, service)| note(name, service))
}

fn note(name: &str, service: &ServiceSpec) -> Option<String> {
    let target = service.autoscale?.cpu_percent;
    let (reserved, limit) = (service.own_cpu_millis(service.need().get(CPU_MILLIS)), service.limits.get(CPU_MILLIS));
    let grows_above = reserved.saturating_mul(u64::from(target) * (100 + TOLERANCE_PERCENT)) / 10_000;
    if limit == 0 && service.reservations.get(CPU_MILLIS) == 0 {
        Some(format!(
            "{name} reserves no CPU, so its autoscaling target is {target}% of the default reservation; set \
             deploy.resources.reservations.cpus"
        ))
    } else {
        (1..=grows_above).contains(&limit).then(|| {
            format!(
                "{name} cannot grow, because its CPU limit keeps its use from exceeding the target of {target}% by \
                 {TOLERANCE_PERCENT}%; lower the target or raise the limit"
            )
        })
    }
}
