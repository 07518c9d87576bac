//! Checks that the replicas of a service have received their stable addresses.

use crate::effect::RequestError;
use crate::model::AppSpec;
use crate::model::replica::STABLE_REPLICAS_MAX;

/// Refuses a spec in which a service needs stable addresses but has not received any.
pub(super) fn check_addresses(spec: &AppSpec) -> Result<(), RequestError> {
    let lacking = spec.services.iter().find(|(_, one)| one.container.network.stable_address && one.address.is_none());
    let Some((name, _)) = lacking else { return Ok(()) };
    Err(RequestError::Invalid(format!(
        "cannot give {name} stable addresses: that needs a deploy through a peer with a task network, and {} \
         consecutive free service addresses",
        STABLE_REPLICAS_MAX + 1
    )))
}
