//! The messages with which a steward has a machine prepare a replacement before the old task is stopped.

use serde::{Deserialize, Serialize};

use super::market::{Award, DeclineReason, Solicit};
use crate::base::ids::{ClaimId, TaskId};

/// Asks a machine to set capacity aside for one task and to obtain its image, secrets and mounts. The steward repeats
/// the request for as long as it needs the preparation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Prepare {
    /// The claim to replace. If it is on the receiving machine, the new task may use its resources.
    pub replaces: ClaimId,
    /// The task's requirements. The auction number identifies the request.
    pub solicit: Solicit,
    /// The task, as it will be awarded. It has one slot.
    pub award: Award,
    /// Claims of the app's other services on the receiving machine that are about to be replaced too. As a last resort,
    /// the new task may use their resources. Earlier claims are preferred.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outgoing: Vec<ClaimId>,
}

/// A machine's response to [`Prepare`]. It is also sent when the executor has finished.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Prepared {
    pub task: TaskId,
    /// The auction number in the request.
    pub request: u64,
    pub status: PrepareStatus,
    /// The claims of [`Prepare::outgoing`] that must end before the task fits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub after: Vec<ClaimId>,
}

/// The state of a preparation on its machine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PrepareStatus {
    /// The task fits, and the executor is still working.
    Pending,
    /// The task can start. If `in_place` is set, it fits only after the old task has ended.
    Ready { in_place: bool },
    /// The machine would not bid for the task, even without the old one.
    Declined(DeclineReason),
    /// The executor could not obtain the image, a secret or a mount.
    Failed(String),
}
