//! Services whose replicas have their own volumes or start in order.

use rialto_protocol::model::health::HealthTest;
use rialto_protocol::model::volume::{Named, VolumeMount};
use rialto_protocol::model::{Pace, Placement, Resources, Sequence, ServiceSpec, Singleton};

use super::app_kinds::{EVERYWHERE_PRIORITY, SMALL_MILLIS};
use crate::SimRng;

/// May give a service ordered starts and a volume per replica. Returns whether it may still be scaled freely.
pub(super) fn draw(rng: &mut SimRng, service: &mut ServiceSpec) -> bool {
    let has_fixed_port = service.ports.iter().any(|port| port.host.is_some());
    if service.singleton != Singleton::No || has_fixed_port || service.placement != Placement::default() {
        return true;
    }
    if !service.container.mounts.has_named() && rng.chance(0.8) {
        let name = Some(Named::Own("data-{{.Task.Slot}}".into()));
        let volume = VolumeMount { path: "/srv".into(), name, read_only: false, no_copy: false };
        service.container.mounts.volumes.push(volume);
        // Like a global task, a replica must fit on one particular machine.
        (service.reservations, service.priority) = (Resources::of(SMALL_MILLIS, 64 << 20), EVERYWHERE_PRIORITY);
        if rng.chance(0.7) {
            // The steward must ignore this order.
            service.rollout.update = Some(Pace { order: Sequence::StartFirst, ..Pace::unsaid() });
        }
    }
    let test = service.container.health.as_ref().and_then(|check| check.test.as_ref());
    let is_never_healthy = matches!(test, Some(HealthTest::Command(words)) if words[0] == "unfit");
    service.ordered = !is_never_healthy && rng.chance(0.5);
    // The delay of a health check suits only the present number of replicas.
    !service.ordered || test.is_none()
}
