//! The sites of a cluster, and the paths from the responding machine to the others.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::MachineRow;
use crate::model::Machine;

/// A group of machines that are near each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct SiteRow {
    pub name: String,
    /// The number of its members.
    pub machines: u32,
    /// The number of those that are not down.
    pub machines_alive: u32,
}

/// The path to one machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PathRow {
    /// The other machine's name.
    pub machine: String,
    /// The first 12 digits of its ID.
    pub id: String,
    /// Its site.
    pub site: String,
    #[serde(flatten)]
    pub path: PathStatus,
}

/// How the packets of tasks travel from the responding machine to another.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct PathStatus {
    /// `ok` if the path has answered recently, `silent` if it was tried and has not, `untried` if neither is known,
    /// and `down` if the machine is down.
    pub state: String,
    /// `direct`, `relayed`, or `none` while the packets have no way.
    pub kind: String,
    /// `ip` for a direct route, `vxlan`, or the tunnel's `udp` or `tcp`. It is absent for the kind `none`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub transport: Option<String>,
    /// The name of the machine that relays.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relay: Option<String>,
    /// The other machine's address on a direct path. Only a cluster administrator gets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Whether the packets can travel only in encrypted form.
    pub encrypted: bool,
    /// The measured round trip in ms. Only a path in the state `ok` has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_ms: Option<f64>,
}

/// A round trip comes from a duration or from JSON, so it is never NaN.
impl Eq for PathStatus {}

impl MachineRow {
    /// The machine's site.
    pub fn site(&self) -> &str {
        self.labels.get(Machine::SITE_LABEL).map_or(Machine::DEFAULT_SITE, String::as_str)
    }
}
