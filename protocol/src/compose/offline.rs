//! Makes the checks of a deploy that need no cluster.

use crate::api::spec_check::{self, SpecFault};
use crate::brain::requests;
use crate::model::AppSpec;

/// Checks the spec of the app `name` after its local paths are resolved.
///
/// # Errors
///
/// Returns the reason why every cluster would refuse it.
pub fn check_offline(name: &str, spec: &AppSpec) -> Result<(), SpecFault> {
    spec_check::check(spec)?;
    requests::check_alone(name, spec).map_err(|error| SpecFault::new("spec", error.to_string()))
}
