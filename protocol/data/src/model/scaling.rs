//! Decides whether a user may scale an app's services to a number of replicas.

use super::{AppSpec, Mode, ServiceSpec};

impl AppSpec {
    /// The reason why one service, or all, cannot be scaled to `replicas`.
    pub fn scale_fault(&self, service: Option<&str>, replicas: u32) -> Option<String> {
        let mut meant = self.services.iter().filter(|(name, _)| service.is_none_or(|service| service == *name));
        meant.find_map(|(name, spec)| match spec.sidecar_of() {
            Some(owner) => service.map(|_| format!("cannot scale {name}: it is a sidecar; scale its owner {owner}")),
            None => fault(name, spec, replicas),
        })
    }
}

fn fault(name: &str, spec: &ServiceSpec, replicas: u32) -> Option<String> {
    if spec.mode == Mode::Global && replicas > 1 {
        return Some(format!(
            "cannot scale {name}: it is a global service, which runs one task on each machine that meets its constraints"
        ));
    }
    if let Some(policy) = spec.autoscale.filter(|policy| replicas > 0 && policy.bound(replicas) != replicas) {
        return Some(format!(
            "cannot scale {name} to {replicas}: it autoscales from {} to {} replicas; choose a count in that range or \
             0, or change x-rialto.autoscale and deploy again",
            policy.min, policy.max
        ));
    }
    let scaled = ServiceSpec { replicas, ..spec.clone() };
    scaled.guard_fault().or_else(|| scaled.replica_fault()).map(|(_, fault)| format!("{name}: {fault}"))
}
