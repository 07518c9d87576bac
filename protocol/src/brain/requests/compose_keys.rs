//! Finds the constraints, namespaces, mount options and other keys that peers of release 0.1.0 would misread.

use crate::model::ServiceSpec;
use crate::model::health::HealthTest;

/// Names the first such setting of a service, as the subject of an error message.
pub(super) fn unknown_to_release(service: &ServiceSpec) -> Option<String> {
    let mounts = &service.container.mounts;
    let test = service.container.health.as_ref().and_then(|check| check.test.as_ref());
    let used = [
        (!mounts.filesystems.is_empty(), "a volume with driver_opts"),
        (!mounts.subpaths.is_empty(), "mounting a part of a volume"),
        (!mounts.sizes.is_empty(), "x-rialto.size of a volume"),
        (!mounts.tmpfs_options.is_empty(), "a tmpfs option other than size and mode"),
        (service.rollout.max_unavailable.is_some(), "x-rialto.max_unavailable"),
        (service.container.network.sidecar, "x-rialto.sidecar_of"),
        (!service.container.pre_start.is_empty(), "pre_start"),
        (matches!(test, Some(HealthTest::Https { .. })), "an HTTPS health check"),
    ];
    let mount = used.into_iter().find(|(is_used, _)| *is_used).map(|(_, feature)| feature.to_string());
    let namespace = service.container.host_namespaces.first().map(|namespace| format!("{}: host", namespace.key()));
    let key = service.constraints.iter().find_map(|constraint| constraint.built_in_key());
    mount.or(namespace).or(key.map(|key| format!("the constraint {key}")))
}
