//! Notes on changed reservations that `resources: auto` overrides.

use crate::model::auto_resources::SIZED;
use crate::model::format::of;
use crate::model::{AppSpec, ServiceSpec};

/// One note for each service whose new reservation has no effect, because its steward has chosen another.
pub(super) fn notes<'a>(now: Option<&'a AppSpec>, then: &'a AppSpec) -> impl Iterator<Item = String> {
    then.services.iter().filter_map(move |(name, service)| note(name, now?.services.get(name)?, service))
}

fn note(name: &str, now: &ServiceSpec, then: &ServiceSpec) -> Option<String> {
    let applied = &now.auto_resources()?.applied.size;
    let dimension = SIZED.into_iter().find(|dimension| {
        then.is_auto_sized(dimension)
            && applied.get(dimension) > 0
            && now.reservations.get(dimension) != then.reservations.get(dimension)
    })?;
    let kept = of(dimension, then.bounded(dimension, applied.get(dimension)));
    Some(format!("{name} keeps its automatic reservation of {kept}; to change it, set x-rialto.resources.min or max"))
}
