//! The lab: real peers and containers on virtual machines made of namespaces, all in one kernel.
//!
//! A *machine* is a network namespace with one interface on a bridge, a mount namespace with its own boot id, and a
//! host name. The bridge has its own namespace, so a lab never touches the host's network and several labs can run at
//! once. The lab finds every process of a machine (the peer, its shims and its tasks) through these namespaces. It can
//! therefore kill a whole machine without a packet leaving it.
//!
//! Network faults are nftables rules on the bridge: two-way cuts, one-way cuts and packet loss. [`Lab::in_sites`] puts
//! the machines behind routers, with NAT and delay between them. [`Lab::at`] connects them as a provider does.
//!
//! ```no_run
//! # fn main() -> Result<(), rialto_chaos::netns::LabError> {
//! let mut lab = rialto_chaos::netns::Lab::new(3)?;
//! lab.found()?; // Machine 0 creates a cluster and the others join it.
//! lab.machine(1).done(&["deploy", "-f", "compose.yaml"])?;
//! lab.die(2)?;
//! # Ok(()) }
//! ```
//!
//! Without root, [`Lab::on_loopback`] gives each peer an address in 127.0.0.0/8 and the null executor. Such a lab has
//! no network faults and no containers.
//!
//! # Invariants
//!
//! - The next lab removes the resources of a killed one.

mod allocation;
mod binaries;
mod capture;
mod cleanup;
mod clock;
mod clones;
mod command;
mod delay_line;
mod example;
mod exits;
mod faults;
mod git_server;
mod http;
mod internet;
mod interrupt;
mod lab;
mod machine;
mod mirrors;
mod mounts;
mod otlp;
mod probe;
mod processes;
mod provider;
mod python;
mod scene;
mod sftp_server;
mod surges;
mod unit;

use std::time::Duration;

pub use allocation::sweep;
pub use binaries::Binaries;
pub use capture::Capture;
pub use clones::Hardware;
pub use command::{Output, run, run_within};
pub use example::{Failover, REPLICAS, WEB, example};
pub use exits::Exit;
pub use faults::Faults;
pub use git_server::GitServer;
pub use internet::{Internet, Site};
pub use interrupt::clear_on_interrupt;
pub use lab::{Lab, can_build};
pub use machine::Machine;
pub use mirrors::can_mirror;
pub use otlp::OtlpReceiver;
pub use probe::{NetworkHandle, Service, until};
pub use processes::{processor_time, resident_bytes};
pub use provider::{Datacentre, Provider};
pub use python::python_sdk;
pub use sftp_server::SftpServer;
pub use surges::{Surge, Surges};

/// An error of the lab itself. The test decides whether it means that a peer misbehaved.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    /// A program could not be run, or it failed.
    #[error("`{command}` {outcome}: {said}")]
    Command { command: String, outcome: String, said: String },
    #[error("{what}: {error}")]
    Io {
        what: String,
        #[source]
        error: std::io::Error,
    },
    /// A condition did not hold before the timeout.
    #[error("timed out after {limit:?} waiting for {what}; last seen: {seen}")]
    Late { what: String, limit: Duration, seen: String },
    /// A program's output could not be parsed.
    #[error("cannot parse the output of {what}: {error}: {said}")]
    Unreadable { what: String, error: String, said: String },
    /// This host cannot run a lab.
    #[error("cannot create a lab: {0}")]
    Impossible(String),
}

impl LabError {
    /// Returns a function for `map_err` that adds the failed operation to an I/O error.
    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(std::io::Error) -> Self {
        let what = what.into();
        move |error| LabError::Io { what, error }
    }
}

/// The result of a lab operation.
pub type Result<T> = std::result::Result<T, LabError>;

// Names of release 0a461c7.
#[doc(hidden)]
pub use {Failover as Death, NetworkHandle as Entrance};
