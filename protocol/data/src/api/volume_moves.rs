//! Request and response types for volume moves.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The body of `POST /v1/volumes/{name}/move`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeMoveBody {
    /// The target machine's name or ID. Without it, the volume's machine chooses one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

impl VolumeMoveBody {
    pub fn new(to: Option<String>) -> Self {
        Self { to }
    }
}

/// The response of `GET /v1/volume-moves`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct VolumeMoves {
    pub moves: Vec<VolumeMoveRow>,
}

impl VolumeMoves {
    pub fn new(moves: Vec<VolumeMoveRow>) -> Self {
        Self { moves }
    }
}

/// One move.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[non_exhaustive]
pub struct VolumeMoveRow {
    pub id: String,
    /// The requested volume, and then those that move with it.
    pub volumes: Vec<String>,
    /// The names of the two machines.
    pub from: String,
    pub to: String,
    pub state: MoveState,
    /// What the move waits for, or why it has stalled or failed. If it is done, a task that does not run yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The time in RFC 3339.
    pub began_at: String,
    /// The bytes that the current pass has read. Like `bytes_total`, only the source reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_done: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes_total: Option<u64>,
}

/// The state of a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MoveState {
    /// The data is copied while the tasks run.
    Copying,
    /// The tasks cannot be stopped yet.
    Waiting,
    /// The tasks are being stopped.
    Stopping,
    /// The last changes are sent and verified.
    Verifying,
    /// The target has the volumes, and their tasks do not run yet.
    Starting,
    /// The target has the volumes.
    Done,
    /// The volumes stay on the source.
    Failed,
    /// One of the two machines is down, and the result is open until it returns.
    Stalled,
}

impl MoveState {
    /// The state's name in the API.
    pub fn word(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Waiting => "waiting",
            Self::Stopping => "stopping",
            Self::Verifying => "verifying",
            Self::Starting => "starting",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Stalled => "stalled",
        }
    }
}
