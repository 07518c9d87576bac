//! Refuses a deploy or a rollback whose shipped content no machine has.

use crate::base::ids::AppId;
use crate::brain::env::Env;
use crate::effect::RequestError;
use crate::model::AppSpec;
use crate::model::shipped::{FEATURE, ShippedMount};
use crate::wire::PROTOCOL_SAFETY;

/// Checks the content that a spec adds to an app.
pub(super) fn check_shipped(env: &Env, app: &AppId, spec: &AppSpec) -> Result<(), RequestError> {
    if mounts(spec).next().is_none() {
        return Ok(());
    }
    let current = env.state.documents().get(app).map(|document| &*document.spec);
    let is_deployed = |new: &ShippedMount| current.into_iter().flat_map(mounts).any(|old| old == new);
    let is_held = |new: &ShippedMount| env.state.index().stored_image(&app.namespace, &new.image(&app.name)).is_some();
    if let Some(missing) = mounts(spec).find(|new| !is_held(new) && !is_deployed(new)) {
        return Err(RequestError::Invalid(format!(
            "no machine has this version of {:?}; deploy the app from a directory that has it",
            missing.source
        )));
    }
    env.check_protocol(PROTOCOL_SAFETY, FEATURE)
}

fn mounts(spec: &AppSpec) -> impl Iterator<Item = &ShippedMount> {
    spec.services.values().flat_map(|service| &service.container.mounts.shipped)
}
