//! The containers of a namespace never reserve more than its hard limit, on all machines together.
//!
//! A container counts from its creation until it is gone. After a limit is lowered, the rights that machines still hold
//! are the bound, and that bound can only fall.

use std::collections::BTreeMap;

use rialto_protocol::model::resources::MEMORY_BYTES;
use rialto_protocol::model::{Resources, TaskSpec};
use rialto_protocol::rights::Pool;

use crate::machine::Machine;

/// The bounds of the namespaces whose hard limit is in force.
#[derive(Debug, Default)]
pub(crate) struct HardLimits(BTreeMap<String, Resources>);

impl HardLimits {
    /// Starts to check a namespace.
    pub fn enforce(&mut self, namespace: &str, limit: Resources) {
        self.0.insert(namespace.into(), limit);
    }

    /// Follows a change in the lock group.
    pub fn observe(&mut self, namespace: &str, pool: &Pool) {
        for (name, bound) in self.0.get_mut(namespace).into_iter().flat_map(|bounds| &mut bounds.0) {
            *bound = pool.limit.get(name).max(pool.held.get(name).min(*bound));
        }
    }

    /// Checks a namespace after it got a new container. No other step can raise its use.
    pub fn check(&self, namespace: &str, machines: &[Machine]) -> Result<(), String> {
        let Some(bounds) = self.0.get(namespace) else { return Ok(()) };
        let used = used_by(namespace, machines);
        match bounds.0.iter().find(|(name, bound)| used.get(name) > **bound) {
            Some((name, bound)) => Err(format!("{namespace} uses {} {name}, and its limit is {bound}", used.get(name))),
            None => Ok(()),
        }
    }
}

/// The resources of a namespace's containers, in any phase. A container's memory limit stands for its reservation.
pub(crate) fn used_by(namespace: &str, machines: &[Machine]) -> Resources {
    let mut used = Resources::default();
    let specs = machines.iter().flat_map(|machine| machine.executor.live.values()).map(|container| &*container.spec);
    for TaskSpec { reserved_cpu_millis, limits, .. } in specs.filter(|spec| spec.task.app.namespace == namespace) {
        used.add(&Resources::of(*reserved_cpu_millis, limits.get(MEMORY_BYTES)));
    }
    used
}
