//! Checks the current programs and libraries against the frozen files of each release.

mod client;
mod data;
mod frozen;
mod interfaces;

use rialto_chaos::netns::{Binaries, Lab, can_build};
use rialto_compat::cluster;

/// Returns the current binaries.
fn current() -> Binaries {
    Binaries::find().unwrap()
}

/// Returns machines with the current binaries and no running peer, or `None` if the test must be skipped.
fn machines(count: u8) -> Option<Lab> {
    can_build().map_err(rialto_test_support::skip).ok()?;
    Some(cluster::machines(count, &current()).unwrap())
}
