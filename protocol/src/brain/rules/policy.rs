//! Applies a namespace's policy to placement. The steward filters machines with it, and each machine checks its own bid.

use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::model::policy::HOST_NETWORK;
use crate::model::{Executor, Machine, Resources, ServiceSpec};
use crate::wire::market::DeclineReason;

/// The reason why a machine may not run any task of an app's namespace.
///
/// Without a task network, tasks share the machine's network. The null executor runs no process.
pub(in crate::brain) fn unfit_for_namespace(env: &Env, app: &AppId, machine: &Machine) -> Option<DeclineReason> {
    let namespaces = &env.state.index().namespaces;
    let Some(namespace) = namespaces.get(&app.namespace) else {
        return Some(DeclineReason::Policy(format!("namespace {} does not exist", app.namespace)));
    };
    let shares_network = machine.network.is_none() && machine.executor == Executor::Container;
    (!namespaces.is_single() && shares_network && !namespace.policy.allows(HOST_NETWORK))
        .then(|| DeclineReason::Unsupported(format!("namespace {} on a machine without a task network", app.namespace)))
}

/// The reason why a service may start no new task. Its namespace's policy has changed since the deploy.
pub(super) fn forbidden_by_policy(env: &Env, app: &AppId, service: &ServiceSpec) -> Option<DeclineReason> {
    let namespaces = &env.state.index().namespaces;
    let namespace = namespaces.get(&app.namespace).filter(|_| !namespaces.is_single())?;
    namespace.objection(service).map(|objection| DeclineReason::Policy(format!("the service {objection}")))
}

/// The limits that the kernel enforces on a service's tasks.
pub(in crate::brain) fn limits_of(env: &Env, app: &AppId, service: &ServiceSpec) -> Resources {
    let namespace = env.state.index().namespaces.get(&app.namespace);
    let limits = namespace.map_or_else(|| service.limits.clone(), |namespace| namespace.policy.limits_of(service));
    service.with_raised_limit(limits)
}
