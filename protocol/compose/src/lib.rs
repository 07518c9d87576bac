//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Parses app files in the [Compose format](https://compose-spec.io) into an [`AppSpec`].
//!
//! Loading has three steps:
//!
//! 1. `tree` parses YAML into nodes that carry their line and column. `dialect` adapts the syntax that only Compose
//!    accepts.
//! 2. `load` builds one tree with `interpolate`, `dotenv`, `extends`, `merge`, `normalize`, `volumes_from` and
//!    `unused`.
//! 3. `parse` and `service` walk the tree, with one module per group of keys.
//!
//! `merged` and `printed` write the tree of step 2 as one file.
//!
//! The table in `keys` gives the support status of every key, and [`describe`] generates the reference from it. The
//! parser reports all errors at once, up to [`PROBLEMS_MAX`]. It performs no I/O: the caller supplies files and
//! variables through [`Inputs`].

#[macro_use(build)]
extern crate rialto_data;

mod accept;
mod auto_resources;
mod autoscale;
pub mod build;
mod container;
mod depends;
pub mod describe;
mod devices;
mod dialect;
mod docker_socket;
mod dotenv;
mod drill;
mod environment;
mod expansion;
mod extends;
mod extension;
mod health;
mod hosts;
mod inputs;
mod interpolate;
mod isolation;
mod keys;
mod load;
pub mod local_paths;
mod local_volumes;
mod logging;
mod merge;
mod merged;
mod metadata;
mod mount_options;
mod names;
mod networks;
mod normalize;
mod numbers;
mod parse;
mod placement;
mod ports;
mod positions;
mod printed;
mod problems;
mod protection;
mod quantity;
mod replicas;
mod rollout;
mod routes;
mod schedule;
mod secret_env;
mod secrets;
mod service;
mod shell_words;
mod sidecar;
mod static_addresses;
mod suggest;
mod traffic;
mod tree;
mod unused;
mod volumes;
mod volumes_from;
mod workload;

use std::fmt;

use rialto_data::{base, model};

use crate::model::AppSpec;

pub use inputs::{Inputs, NoInputs, Options, ReadError, Source};
pub use networks::mode as network_mode;
pub use parse::{label_like, load_and_merge, load_files, named_files, parse};
pub use ports::port;
pub use positions::Positions;
pub use printed::MergedFile;
pub use quantity::{cpus, cpus_limit, memory, memory_limit};
pub use secrets::ToSet;
#[doc(hidden)]
pub use suggest::nearest;

/// The default file names, in the order in which Compose tries them.
pub const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// The names of override files. The first one that exists applies to any default file.
pub const OVERRIDE_NAMES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
/// The maximum size of a file, in bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of entries in `devices` and in `generic_resources`.
pub const RESOURCES_MAX: usize = 32;
/// The maximum number of errors, and of warnings, that are reported. If there are more, the last one says how many.
pub const PROBLEMS_MAX: usize = 10_000;

/// A parsed app file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppFile {
    /// The app's name from `COMPOSE_PROJECT_NAME` or the file's `name`.
    pub name: Option<String>,
    pub spec: AppSpec,
    /// The secrets that the client must set before the deploy, and their sources.
    pub secrets: ToSet,
    /// The images that the client builds, by service.
    pub builds: std::collections::BTreeMap<String, build::Build>,
    /// Warnings, such as ignored keys.
    pub warnings: Vec<Problem>,
    /// The permissions that a machine must grant to run the app.
    pub conditions: Vec<Problem>,
}

/// An error or warning in an app file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The file, as the caller named it.
    pub file: String,
    /// The line, starting at 1.
    pub line: u32,
    /// The column in characters, starting at 1.
    pub column: u32,
    /// The key path, such as `services.web.ports`. It is empty for the file as a whole.
    pub key: String,
    pub message: String,
    /// A suggested fix.
    pub hint: Option<String>,
}

impl Problem {
    /// The position as `file:line:column`.
    pub fn place(&self) -> String {
        format!("{}:{}:{}", self.file, self.line, self.column)
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: ", self.place())?;
        if !self.key.is_empty() {
            write!(f, "{}: ", self.key)?;
        }
        f.write_str(&self.message)?;
        match &self.hint {
            Some(hint) => write!(f, "\n  hint: {hint}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
