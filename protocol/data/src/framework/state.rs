//! The states of a framework's task, and the causes of its end.

use serde::{Deserialize, Serialize};

/// The state of a framework's task.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TaskState {
    #[default]
    Pending,
    Starting,
    Running,
    Stopping,
    Exited,
    Failed,
    Stopped,
    Preempted,
    Lost,
}

impl TaskState {
    /// Whether the state is final.
    pub fn is_finished(self) -> bool {
        self >= TaskState::Exited
    }

    /// The state as shown to users.
    pub fn name(self) -> &'static str {
        match self {
            TaskState::Pending => "pending",
            TaskState::Starting => "starting",
            TaskState::Running => "running",
            TaskState::Stopping => "stopping",
            TaskState::Exited => "exited",
            TaskState::Failed => "failed",
            TaskState::Stopped => "stopped",
            TaskState::Preempted => "preempted",
            TaskState::Lost => "lost",
        }
    }
}

/// The reason why a framework's task ended or is being stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// Its process ended by itself.
    Exited,
    /// It could not start.
    Failed,
    /// The framework or a user stopped it, or the framework was closed.
    Killed,
    OutOfMemory,
    /// Other work took its resources, or its machine is being drained.
    Preempted,
    MachineLost,
}
