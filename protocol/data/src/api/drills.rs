//! The state of an app's drills.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The drills of an app that has a schedule for them, or that had one on request. Times are in RFC 3339.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct DrillStatus {
    pub namespace: String,
    pub app: String,
    /// The start of the last drill that passed, and the time since then.
    pub restored_at: Option<String>,
    pub age_ms: Option<u64>,
    /// How long that drill took to restore the app and see it healthy.
    pub took_ms: Option<u64>,
    /// The start of the latest drill and its error, if it failed.
    pub failed_at: Option<String>,
    pub error: Option<String>,
    /// The user who asked for the latest drill, and its end. A scheduled drill has the user `drill service`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked_by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ended_at: Option<String>,
    /// Whether the latest drill ended without a result, because its client disconnected.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    /// The machine that runs a drill now.
    pub running_on: Option<String>,
    /// The start of the next scheduled drill. The first one waits until the app's volumes have backups.
    pub next_at: Option<String>,
}
