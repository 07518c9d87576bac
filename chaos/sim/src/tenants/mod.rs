//! Tenants: namespaces with quotas, the requests that they send and the containers that they hold.
//!
//! - `workload`: random requests while faults occur.
//! - `phases`: the checks of limits, fair shares and guarantees.

mod phases;
mod workload;

use rialto_protocol::event::Request;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::namespace::{Namespace, Quota};
use rialto_protocol::model::policy::Policy;
use rialto_protocol::model::resources::{CPU_MILLIS, Resources};

use crate::World;
use crate::executor::{Container, Phase};
use crate::invariants::settles;
pub(crate) use workload::Tenants;

fn cpu(millis: u64) -> Resources {
    Resources([(CPU_MILLIS.to_string(), millis)].into())
}

/// The request that creates a namespace or replaces its quota. The policy allows everything, because simulated tasks
/// use the `host` image.
pub(crate) fn set_quota(name: &str, quota: Quota) -> Request {
    let mut namespace = Namespace::new(name);
    (namespace.quota, namespace.policy) = (quota, Policy::unrestricted());
    Request::SetNamespace(namespace)
}

/// A request that acts in a namespace.
pub(crate) fn scoped(namespace: &str, request: Request) -> Request {
    Request::Scoped { scope: Scope::new(namespace, "tenant", Role::Admin), request: Box::new(request) }
}

/// Whether every running member knows that a namespace has this quota.
pub(crate) fn is_known(world: &World, namespace: &str, quota: &Quota) -> bool {
    let mut views = settles::honest(world).filter_map(|at| settles::look(world, at));
    views.all(|view| view.namespace(namespace).is_some_and(|known| known.quota == *quota))
}

/// The running containers of a namespace.
pub(crate) fn running<'a>(world: &'a World, namespace: &'a str) -> impl Iterator<Item = &'a Container> {
    let live = world.machines.iter().filter(|machine| !machine.dead).flat_map(|one| one.executor.live.values());
    live.filter(move |one| one.spec.task.app.namespace == namespace && one.phase == Phase::Running)
}
