//! What a machine's history learns from its brain. Facts are not replicated, and repeating one changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Claim;
use crate::base::ids::{AppId, ClaimId};

/// The maximum number of claims, and of apps, that wait for the history.
const NEWS_MAX: usize = 100_000;

/// What has changed since the history last looked. A driver collects it from the brain's actions.
#[derive(Debug, Default)]
pub struct News {
    /// This machine's claims whose tasks have started. The ledger may drop them before the history looks.
    pub claims: BTreeMap<ClaimId, Arc<Claim>>,
    pub apps: BTreeSet<AppId>,
    /// Whether something was left out.
    pub has_overflowed: bool,
}

impl News {
    pub fn add_claim(&mut self, claim: Arc<Claim>) {
        if self.claims.len() < NEWS_MAX {
            self.claims.insert(claim.id, claim);
        } else {
            self.has_overflowed = true;
        }
    }

    pub fn add_apps(&mut self, apps: Vec<AppId>) {
        if self.apps.len() < NEWS_MAX {
            self.apps.extend(apps);
        } else {
            self.has_overflowed = true;
        }
    }
}

/// Something that the history must remember.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fact {
    /// A task of this machine has started, changed its size or ended.
    Reservation(Owner, Reservation),
    /// A run has ended.
    Run(Owner, RunFact),
}

/// A namespace and its incarnation.
pub type Owner = (String, u32);

/// What a task reserves while it runs. Times are by its machine's clock, in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub claim: ClaimId,
    pub user: Option<String>,
    pub size: Size,
    pub started_at: u64,
    /// It equals `started_at` if nobody saw the task end, as after a power failure.
    pub ended_at: Option<u64>,
    /// Whether it may have died with its shim. If no daemon ran then, `ended_at` is only the time of the next start.
    pub was_killed: bool,
    /// The time of this statement. A new size counts from then.
    pub as_of: u64,
}

/// The resources whose hours are counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    pub cpu_millis: u64,
    pub memory_bytes: u64,
    pub gpu_milli: u64,
}

/// A run as the history stores it. Times are in ms since the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct RunFact {
    /// The name by which commands address the run. A later run may have the same.
    pub run: String,
    /// It tells the runs of one name apart. A retry keeps it.
    pub serial: String,
    pub user: Option<String>,
    pub state: String,
    pub reason: Option<String>,
    pub tasks: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub requested_at: Option<u64>,
    pub started_at: Option<u64>,
    pub ended_at: Option<u64>,
    /// Whether no task shows the end, as when a queued run is removed. Any end that tasks show takes precedence.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_inferred: bool,
}

/// The runs that the ledger has of one app.
#[derive(Clone, Debug, Default)]
pub struct AppRuns {
    pub owner: Owner,
    /// When the app was removed, in ms since the Unix epoch.
    pub removed_at: Option<u64>,
    pub runs: Vec<RunFact>,
}
