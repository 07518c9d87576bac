//! The entries of the audit log, and the decisions about them.
//!
//! - `routes` decides which requests are recorded, and names their actions.
//! - `journal` summarises repetitions, and queues the entries for the disk.
//! - `segments` names the files, and selects those to delete.
//! - `copies` selects the machines that get copies of the files.
//! - `query` filters and merges entries.

mod copies;
mod journal;
mod query;
mod routes;
mod segments;

use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use copies::{Copier, REQUEST_BYTES_MAX, Span};
pub use journal::Journal;
pub use query::{AuditQuery, LIMIT_MAX, Selection};
pub use routes::{Recording, action};
#[doc(hidden)]
pub use segments::full_lanes;
pub use segments::{Class, DAY_MS, Lane, SEGMENT_BYTES, Scope, Segment, Segments, surplus};

/// One request or other action, or a summary of equal ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AuditEntry {
    // A search relies on this field being first.
    /// IDs sort by time.
    pub id: String,
    /// When it began, by the clock of `machine`.
    pub at: String,
    /// It is absent if the client did not authenticate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The ID of the user's token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
    /// The client's IP address, `socket` for the Unix socket, `task` for a task's socket, or `daemon`.
    pub address: String,
    /// The machine that accepted the request.
    pub machine: String,
    /// It is absent for an action on the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    /// Words with dots between them, such as `apps.scale` or `tasks.exec`.
    pub action: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub app: Option<String>,
    /// The name of the object.
    pub target: String,
    /// Facts for people, such as the number of replicas or the reason for a refusal.
    pub detail: String,
    pub result: AuditResult,
    /// The HTTP status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The number of requests. It exceeds 1 in a summary.
    pub count: u64,
    /// The end of a long request or a session, or the last request of a summary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<String>,
    /// It grows when the entry changes.
    pub version: u64,
}

/// How an action has ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AuditResult {
    /// It still runs, or its peer stopped first.
    #[default]
    Started,
    Ok,
    Failed,
    /// The status was 401, 403 or 429.
    Refused,
    /// The connection closed before the result was known.
    Disconnected,
}

impl AuditResult {
    pub fn of_status(status: u16) -> Self {
        match status {
            401 | 403 | 429 => Self::Refused,
            400.. => Self::Failed,
            _ => Self::Ok,
        }
    }

    pub fn word(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Ok => "ok",
            Self::Failed => "failed",
            Self::Refused => "refused",
            Self::Disconnected => "disconnected",
        }
    }
}

/// The response of `GET /v1/audit`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AuditLog {
    /// The newest entries that match, oldest first.
    pub entries: Vec<AuditEntry>,
    /// The names of the machines that did not answer.
    pub unanswered: Vec<String>,
    pub retention_days: u32,
}

/// How long the audit log keeps an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct AuditRetention {
    /// From 1 to 3,650.
    pub days: u32,
}

impl Topic for AuditRetention {
    const NAME: &'static str = "audit";
    const MAX: usize = 1;
}

impl AuditRetention {
    /// The name of the setting.
    pub const SETTING: &str = "retention";
    const DAYS_DEFAULT: u32 = 90;
    const DAYS_MAX: u32 = 3_650;

    pub fn new(days: u32) -> Self {
        Self { days }
    }

    /// The cluster's retention.
    pub fn of(view: &View<'_>) -> Self {
        let set = view.setting::<Self>(CLUSTER, Self::SETTING).map(|setting| setting.value);
        set.filter(|set| set.fault().is_none()).unwrap_or(Self::new(Self::DAYS_DEFAULT))
    }

    pub fn fault(self) -> Option<String> {
        let is_valid = (1..=Self::DAYS_MAX).contains(&self.days);
        (!is_valid).then(|| format!("the retention must be between 1 and {} days", Self::DAYS_MAX))
    }

    /// The time of the oldest entry that is kept, in ms since the Unix epoch.
    pub fn horizon(self, now: u64) -> u64 {
        now.saturating_sub(u64::from(self.days) * DAY_MS)
    }
}
