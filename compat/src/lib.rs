//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Records the behavior of a Rialto release and checks the current code against the recording.
//!
//! The program `record-release` and the tests share this library. `compat/README.md` lists the pinned interfaces.
//!
//! | Module | Purpose |
//! |---|---|
//! | [`data`] | Fills, archives and restores the data directories of three peers |
//! | [`tenants`] | Creates and checks namespaces, tokens, a hard limit, a framework and shipped content |
//! | [`features`] | Creates and checks mirrors, backups, routes and the other data of protocol 4 |
//! | [`protocol_5`] | Creates and checks an app's backup, a built image and the other data of protocol 5 |
//! | [`commands`], [`settings`] | Commands, flags, environment variables and configuration keys |
//! | [`routes`] | Calls every HTTP route and describes the responses |
//! | [`facts`] | The text format of the recordings |
//! | [`cluster`], [`http`], [`image`], [`user`] | A lab cluster, an HTTP client, a tiny container image and common commands |

mod archive;
pub mod cluster;
pub mod commands;
pub mod data;
pub mod facts;
pub mod features;
pub mod http;
pub mod image;
pub mod protocol_5;
pub mod routes;
pub mod settings;
pub mod tenants;
pub mod user;

use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

/// The commits of the releases, oldest first. Each names a directory in [`releases`].
pub const RELEASES: [&str; 4] = ["0a461c7", "5dfb702c", "293ea295", "bb2a02a6"];

/// Returns the directory that holds one directory of frozen files for each release.
pub fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

/// Returns the SHA-256 digest of `bytes` in hexadecimal.
pub fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}
