//! The parser for app files, and the checks of a deploy that need no cluster.

#[doc(hidden)]
pub use rialto_compose::nearest;
pub use rialto_compose::{
    AppFile, FILE_BYTES_MAX, FILE_NAMES, Inputs, NoInputs, OVERRIDE_NAMES, Options, PROBLEMS_MAX, Positions, Problem,
    RESOURCES_MAX, ReadError, Source, ToSet, build, cpus, cpus_limit, describe, label_like, load_files, local_paths,
    memory, memory_limit, named_files, network_mode, parse, port,
};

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

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::model::limits::{CONSTRAINTS_MAX, PORTS_MAX, REPLICAS_MAX, SERVICES_MAX, is_image_name};
#[doc(hidden)]
pub use rialto_compose::{Inputs as Surroundings, NoInputs as Nothing, ReadError as Unread};
