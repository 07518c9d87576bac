//! The messages that speed up the replacement of a dead machine. They need protocol 4.

use serde::{Deserialize, Serialize};

use crate::base::ids::{PeerId, TaskId};

/// A message about a machine that has stopped answering.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum FailoverMessage {
    /// To the other observers of `subject`: its kernel does not acknowledge the sender's segments.
    Unreachable { subject: PeerId, life: u64 },
    /// From a steward: obtain the image, secrets and mounts of this task, because its machine is suspect.
    Prefetch(TaskId),
}

impl FailoverMessage {
    pub(super) fn kind(&self) -> &'static str {
        match self {
            Self::Unreachable { .. } => "unreachable",
            Self::Prefetch(_) => "prefetch",
        }
    }
}
