//! Checks the current programs and libraries against the frozen files of each release.

mod client;
mod data;
mod frozen;
mod interfaces;

use rialto_chaos::netns::{Binaries, Lab, can_build, can_mirror};
use rialto_compat::{cluster, features};

/// Returns the current binaries.
fn current() -> Binaries {
    Binaries::find().unwrap()
}

/// Returns machines with the current binaries and no running peer, or `None` if the test must be skipped.
fn machines(count: u8) -> Option<Lab> {
    can_build().map_err(rialto_test_support::skip).ok()?;
    Some(cluster::machines(count, &current()).unwrap())
}

/// Returns whether this host can run the features of protocol 4. Reports a skip otherwise.
fn can_run_features() -> bool {
    can_mirror().map_err(rialto_test_support::skip).is_ok()
        && features::PROGRAMS.into_iter().all(rialto_test_support::require_program)
}
