//! Tests of the Compose parser against the specification's schema, third-party files and mutated files.

// These tests read files, which the crate itself may not do.
#![allow(clippy::disallowed_methods)]
#![recursion_limit = "512"]

mod corpus;
mod docker;
mod docs;
mod expansion;
mod local_paths;
mod multiple_files;
mod mutations;
mod protection;
mod replicas;
mod routes;
mod schema;
mod secret_env;
mod servers;
mod sidecars;
mod syntax;
mod wording;

use std::path::{Path, PathBuf};

/// The directory of third-party Compose files: `RIALTO_COMPOSE_CORPUS`, or `shared/compose-corpus` next to the
/// repository.
fn corpus() -> Option<PathBuf> {
    if let Some(named) = std::env::var_os("RIALTO_COMPOSE_CORPUS") {
        return Some(named.into());
    }
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.ancestors().map(|directory| directory.join("shared/compose-corpus")).find(|directory| directory.is_dir())
}

/// Reports that the corpus is missing.
fn skipped() {
    rialto_test_support::skip("the Compose corpus is missing; set RIALTO_COMPOSE_CORPUS");
}
