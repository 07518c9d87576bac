//! Keeps the Docker options that older peers would misread out of a mixed cluster.

use crate::brain::Brain;
use crate::effect::RequestError;
use crate::model::AppSpec;
use crate::wire::PROTOCOL_SAFETY;

impl Brain {
    /// Checks a spec against the members' protocol versions.
    ///
    /// Release 0.1.0 accepted mounts of the Docker socket. While it has members, such a mount therefore loses its
    /// fallback instead of being refused.
    pub(super) fn with_supported_docker_options(&mut self, mut spec: AppSpec) -> Result<AppSpec, RequestError> {
        if spec.services.values().any(|service| service.container.stdin_once) {
            self.require_protocol(PROTOCOL_SAFETY, "rialto run --interactive")?;
        }
        let has_fallback = spec.services.values().any(|service| !service.container.mounts.docker_api.is_empty());
        if has_fallback && self.require_protocol(PROTOCOL_SAFETY, "the read-only Docker socket").is_err() {
            spec.services.values_mut().for_each(|service| service.container.mounts.docker_api.clear());
        }
        Ok(spec)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::{AppId, PeerId};
    use crate::brain::test_support::{founder, machine};
    use crate::model::volume::Bind;
    use crate::model::{Machine, ServiceSpec};

    fn proxy() -> ServiceSpec {
        let mut service = ServiceSpec::default();
        let socket = Bind { host: "/var/run/docker.sock".into(), path: "/docker.sock".into(), ..Bind::default() };
        service.container.mounts.binds.push(socket);
        service.container.mounts.add_docker_fallback();
        service
    }

    #[test]
    fn a_mixed_cluster_gets_a_plain_bind_mount() {
        let spec = AppSpec { services: [("proxy".to_string(), proxy())].into(), ..AppSpec::default() };
        assert_eq!(founder().with_supported_docker_options(spec.clone()), Ok(spec.clone()));
        let mut mixed = founder();
        mixed.index_mut().machine(PeerId([9; 32]), Arc::new(Machine { protocol: PROTOCOL_SAFETY - 1, ..machine(0) }));
        let deployed = mixed.with_supported_docker_options(spec).unwrap();
        assert_eq!(deployed.services["proxy"].container.asks(), ["bind=/var/run/docker.sock"]);
    }

    #[test]
    fn a_machine_without_the_permission_drops_the_real_socket() {
        let app = AppId { namespace: "default".into(), ..AppId::default() };
        let container = founder().permitted_container(&app, &proxy().container);
        assert_eq!(container.mounts.docker_api_paths().collect::<Vec<_>>(), ["/docker.sock"]);
    }
}
