//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! `rialto simulate`: predicts the effect of a change by simulating a live cluster with the production brain.
//!
//! 1. `restore` builds a simulated cluster from a snapshot of one peer's ledger. Each live machine gets a brain that
//!    starts from that ledger, as after a restart, and its tasks keep running. No private keys are needed, because the
//!    simulator signs for every peer.
//! 2. `schedules` stops cron schedules from starting new runs.
//! 3. `simulation` waits for the cluster to settle, applies the changes, and waits again.
//! 4. `report` compares the placement before and after.
//!
//! `sites` resolves the loss of a whole site. `standing` runs the simulations of the standing forecast.
//!
//! `world` is the simulated cluster. It drives the models of the [`engine`], which the simulator in `chaos/sim` shares.
//!
//! The same snapshot, changes and seed always give the same forecast.

pub mod engine;
mod names;
mod report;
mod restore;
mod schedules;
mod simulation;
mod sites;
mod standing;
mod world;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use rialto_protocol::model::AppSpec;
use rialto_protocol::view::snapshot::Snapshot;

pub use names::in_namespace;
pub use report::{Forecast, Move};
pub use sites::SITE_PREFIX;
pub use standing::check_losses;

/// The maximum number of machines. Each runs its own brain, which takes time.
pub const MACHINES_MAX: usize = 1_000;
/// The maximum number of desired tasks over all apps.
pub const TASKS_MAX: usize = 20_000;

/// The changes to simulate. They apply in this order: machines join, apps are deployed, machines are lost.
#[derive(Clone, Debug, Default)]
pub struct WhatIf {
    pub add: Vec<NewMachines>,
    /// The apps to deploy, with their names: see [`in_namespace`].
    pub deploy: Vec<(String, AppSpec)>,
    /// The machines that lose power at the same time, each by name or by a prefix of its peer ID. `site=NAME` stands for
    /// all machines of a site.
    pub lose: Vec<String>,
    pub seed: u64,
}

/// A group of identical machines that join.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewMachines {
    pub count: usize,
    /// The name of the machine whose capacity, labels and version they copy.
    pub like: String,
}

/// The reason why no forecast can be made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForeseeError {
    #[error("machine {0} not found; known machines: {1}")]
    NoMachine(String, String),
    #[error("{0} matches several machines: {1}; specify the machine by one of these ids")]
    Ambiguous(String, String),
    #[error("machine {0} is already down")]
    Down(String),
    #[error(
        "cannot simulate the loss of {0}: no live machine would remain; lose fewer machines or add some with --add"
    )]
    NobodyLeft(String),
    #[error("cannot simulate {0} machines: the limit is {MACHINES_MAX}")]
    TooManyMachines(usize),
    #[error("cannot simulate {0} tasks: the limit is {TASKS_MAX}")]
    TooManyTasks(usize),
    #[error("the ledger has no live machine to simulate")]
    Nobody,
    #[error("app {0} was rejected: {1}")]
    Refused(String, String),
    #[error("{0} did not finish within {1} s of simulated time")]
    NotInTime(&'static str, u64),
    /// A simulated brain broke its contract with the driver, so the forecast would be unreliable.
    #[error("no forecast is possible because the simulation violated an invariant: {0}")]
    Broken(String),
}

/// Simulates the changes and returns the forecast.
///
/// # Errors
///
/// Fails if a named machine is unknown or down, an app is rejected, the cluster is too large, the simulation times
/// out, or a simulated brain fails.
pub fn foresee(snapshot: &Snapshot, what_if: &WhatIf) -> Result<Forecast, ForeseeError> {
    foresee_watched(snapshot, what_if, Arc::default())
}

/// Like [`foresee`], and publishes the elapsed simulated time in `lived_ms` for a progress display.
///
/// # Errors
///
/// See [`foresee`].
pub fn foresee_watched(
    snapshot: &Snapshot,
    what_if: &WhatIf,
    lived_ms: Arc<AtomicU64>,
) -> Result<Forecast, ForeseeError> {
    simulation::Simulation::begin(snapshot, what_if, None, lived_ms)?.forecast_changes(what_if)
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use NewMachines as Newcomers;
#[doc(hidden)]
pub use WhatIf as Questions;
#[doc(hidden)]
pub use report::Forecast as Outlook;
