//! What a machine says of itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::network::TaskNetwork;
use super::resources::Resources;

/// The value of a `machine` record, written by the machine alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    /// `IP:PORT`: those that were configured, else those of its own interfaces; never what another says of it.
    pub addresses: Vec<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    pub capacity: Resources,
    /// What tasks may have here beyond the usual: `privileged`, `cap=NET_ADMIN`, `device=/dev/fuse`,
    /// `seccomp=unconfined`; one that ends in `*` stands for all that begin so.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allows: Vec<String>,
    /// The highest version of the protocol that it speaks.
    pub protocol: u32,
    /// The version of its program.
    pub version: String,
    /// Raised by the machine to refute an accusation.
    pub life: u64,
    /// Wall clock, ms, at which this life began: serves ages.
    pub life_since: u64,
    #[serde(default)]
    pub draining: bool,
    /// It drains only because it went down in good order: its next start ends that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub switched_off: bool,
    /// It announced a restart: nobody accuses it before this wall-clock time, ms.
    #[serde(default)]
    pub restarting_until: Option<u64>,
    pub executor: Executor,
    /// Of its tasks; without one they use the machine's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<TaskNetwork>,
}

/// Whether a machine can run anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Executor {
    Container,
    Null,
    /// It offers no room, for this reason.
    None(String),
}

/// What changes too often to be a record: that a machine is there, and what its clock shows. Never persisted, spread by
/// gossip, the newest by (`started`, `counter`) wins.
///
/// What is free and which images are where all know by records, and how busy a machine is it weighs itself when it bids. The
/// fields for that are sent empty, for earlier versions want them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vitals {
    /// Wall clock, ms, at which the process started; more where the clock was put back before.
    pub started: u64,
    /// Rises with each vitals of this start.
    pub counter: u64,
    /// Wall clock, ms, when these were made.
    pub at: u64,
    /// How far that is ahead of what most neighbours' clocks show, ms; `None`: by too little to be told.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<i64>,
    #[serde(default)]
    pub used: Resources,
    #[serde(default)]
    pub load_millis: u64,
    #[serde(default)]
    pub images: Vec<String>,
}
