//! The containers of a namespace never reserve more than its hard limit, on all machines together.
//!
//! A container counts from its creation until it is gone. After a limit is lowered, the rights that machines still hold
//! are the bound, and that bound can only fall.

use std::collections::BTreeMap;

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Claim, Resources};
use rialto_protocol::rights::Pool;

use crate::machine::Machine;

/// The bounds of the namespaces whose hard limit is in force.
#[derive(Debug, Default)]
pub(crate) struct HardLimits {
    bounds: BTreeMap<String, Resources>,
    /// The latest reservation of every claim that was ever durable in those namespaces.
    needs: BTreeMap<ClaimId, Resources>,
}

impl HardLimits {
    /// Starts to check a namespace.
    pub fn enforce(&mut self, namespace: &str, limit: Resources) {
        self.bounds.insert(namespace.into(), limit);
    }

    /// Notes a durable claim, which precedes its container.
    pub fn durable(&mut self, claim: &Claim) {
        if self.bounds.contains_key(&claim.task.app.namespace) {
            self.needs.insert(claim.id, claim.need.as_ordinary());
        }
    }

    /// Follows a change in the lock group.
    pub fn observe(&mut self, namespace: &str, pool: &Pool) {
        for (name, bound) in self.bounds.get_mut(namespace).into_iter().flat_map(|bounds| &mut bounds.0) {
            *bound = pool.limit.get(name).max(pool.held.get(name).min(*bound));
        }
    }

    /// Checks a namespace after it got a new container. Only that and a resize can raise its use.
    pub fn check(&self, namespace: &str, machines: &[Machine]) -> Result<(), String> {
        let Some(bounds) = self.bounds.get(namespace) else { return Ok(()) };
        let used = self.used_by(namespace, machines);
        match bounds.0.iter().find(|(name, bound)| used.get(name) > **bound) {
            Some((name, bound)) => Err(format!("{namespace} uses {} {name}, and its limit is {bound}", used.get(name))),
            None => Ok(()),
        }
    }

    /// The reservations of a namespace's containers, in any phase.
    pub fn used_by(&self, namespace: &str, machines: &[Machine]) -> Resources {
        let mut used = Resources::default();
        let containers = machines.iter().flat_map(|machine| &machine.executor.live);
        let own = containers.filter(|(_, container)| container.spec.task.app.namespace == namespace);
        own.filter_map(|(claim, _)| self.needs.get(claim)).for_each(|need| used.add(need));
        used
    }
}
