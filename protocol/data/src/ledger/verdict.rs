//! The value of a `verdict` record.

use serde::{Deserialize, Serialize};

use crate::base::ids::PeerId;

/// The released [`SuspicionRecord`](super::index::SuspicionRecord), with the fields of later protocols.
#[derive(Debug, Serialize, Deserialize)]
pub struct VerdictRecord {
    pub subject: PeerId,
    pub life: u64,
    /// When all observers found the subject unreachable, in ms since the Unix epoch by the majority's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_at: Option<u64>,
}
