//! Keeps the features that older peers would misread out of a mixed cluster.

use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::brain::resources;
use crate::effect::RequestError;
use crate::ledger::Edit;
use crate::model::AppSpec;
use crate::wire::features::{Requirement, required_protocol};

/// Checks a spec against the members' protocol versions. A feature that a member lacks is removed if it has a
/// fallback, and refused otherwise. Also returns the warnings about removed features.
pub(super) fn with_supported_features(
    env: &Env,
    app: &AppId,
    mut spec: AppSpec,
) -> Result<(AppSpec, Vec<String>), RequestError> {
    let mut warnings = Vec::new();
    // Each fallback removes its feature, so the loop visits a feature at most once.
    while let Some(Requirement { protocol, feature, fallback }) = required_protocol(&app.name, &spec) {
        let Err(refusal) = env.check_protocol(protocol, &feature) else { break };
        let Some(fallback) = fallback else { return Err(refusal) };
        spec.services.values_mut().for_each(fallback.remove);
        warnings.extend(fallback.warning.map(|warning| format!("{warning}: {refusal}")));
    }
    Ok((spec, warnings))
}

/// Keeps the peers that would misread an accepted edit from joining.
pub(super) fn exclude_older_peers(env: &mut Env, app: &AppId, edit: &Edit) {
    let (Edit::Spec(spec) | Edit::Again(spec)) = edit else { return };
    if let Some(Requirement { protocol, feature, .. }) = required_protocol(&app.name, spec)
        && env.check_protocol(protocol, &feature).is_ok()
    {
        env.raise_floor(protocol, &feature);
    }
    resources::raise_floor_for_api(env, spec);
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::PeerId;
    use crate::brain::test_support::{app, founder, machine};
    use crate::model::volume::Bind;
    use crate::model::{Machine, ServiceSpec};
    use crate::wire::PROTOCOL_SAFETY;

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
        assert_eq!(with_supported_features(&founder().env, &app("shop"), spec.clone()), Ok((spec.clone(), vec![])));
        let mut mixed = founder();
        mixed.index_mut().machine(PeerId([9; 32]), Arc::new(Machine { protocol: PROTOCOL_SAFETY - 1, ..machine(0) }));
        let (deployed, _) = with_supported_features(&mixed.env, &app("shop"), spec).unwrap();
        assert_eq!(deployed.services["proxy"].container.asks(), ["bind=/var/run/docker.sock"]);
    }

    #[test]
    fn a_machine_without_the_permission_drops_the_real_socket() {
        let app = AppId { namespace: "default".into(), ..AppId::default() };
        let brain = founder();
        let container = brain.agent.permitted_container(&brain.env, &app, &proxy().container);
        assert_eq!(container.mounts.docker_api_paths().collect::<Vec<_>>(), ["/docker.sock"]);
    }
}
