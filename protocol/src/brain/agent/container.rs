//! Adapts a service's container to this machine and to its namespace.

use super::Agent;
use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::model::Container;
use crate::model::container::unallowed;

impl Agent {
    /// A container as it runs on this machine. It keeps the real Docker socket only if both the machine and the
    /// namespace allow it. Its cache and its log are not those of a removed namespace with the same name.
    pub(in crate::brain) fn permitted_container(&self, env: &Env, app: &AppId, container: &Container) -> Container {
        let namespace = env.state.index().namespaces.get(&app.namespace);
        let mut container = container.clone();
        container.mounts.retain_docker_sockets(|bind| {
            namespace.is_some_and(|namespace| namespace.policy.allows(&bind.ask()))
                && unallowed(&[bind.ask()], &self.bidder.allows).is_none()
        });
        let mut options = container.options().clone();
        if let Some((cache, namespace)) = options.cache.as_mut().zip(namespace) {
            cache.key = format!("{}/{}", namespace.incarnation, cache.key);
        }
        options.namespace_incarnation = env.state.incarnation(&app.namespace);
        container.set_options(options);
        container
    }
}
