//! Checks the current programs and libraries against the frozen files of each release.

mod client;
mod data;
mod frozen;
mod interfaces;

use std::path::PathBuf;

use rialto_chaos::netns::{Binaries, Lab, can_build};
use rialto_compat::{cluster, releases};

/// Returns the directory of the frozen files of release 0a461c7.
fn release() -> PathBuf {
    releases().join("0a461c7")
}

/// Returns the current binaries.
fn current() -> Binaries {
    Binaries::find().unwrap()
}

/// Returns machines with the current binaries and no running peer, or `None` if the test must be skipped.
fn machines(count: u8) -> Option<Lab> {
    can_build().map_err(rialto_test_support::skip).ok()?;
    Some(cluster::machines(count, &current()).unwrap())
}
