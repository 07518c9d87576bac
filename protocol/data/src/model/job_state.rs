//! The states of a job's run and of its tasks. The steward judges them, and the API returns them.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The number of a run's tasks in each state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskCounts {
    pub queued: u32,
    pub running: u32,
    pub succeeded: u32,
    pub failed: u32,
    pub cancelled: u32,
}

/// The state of a run, or of one of its tasks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum JobState {
    /// It waits for a machine, a dependency or its turn.
    #[default]
    Queued,
    Running,
    /// Every task has ended by itself with code 0.
    Succeeded,
    /// A task has failed or was lost, and has no retries left.
    Failed,
    /// A task was stopped or cancelled before its end, whatever its exit code.
    Cancelled,
    /// A state from a later version. It is no success.
    #[serde(other)]
    Unknown,
}

impl JobState {
    /// The state as users read it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the state is a result.
    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Queued | Self::Running)
    }
}

impl TaskCounts {
    /// Counts tasks by their states.
    pub fn of(states: impl IntoIterator<Item = JobState>) -> Self {
        let mut counts = Self::default();
        for state in states {
            match state {
                JobState::Queued => counts.queued += 1,
                JobState::Running => counts.running += 1,
                JobState::Succeeded => counts.succeeded += 1,
                JobState::Failed | JobState::Unknown => counts.failed += 1,
                JobState::Cancelled => counts.cancelled += 1,
            }
        }
        counts
    }

    pub fn total(&self) -> u32 {
        self.queued + self.running + self.succeeded + self.failed + self.cancelled
    }
}

/// Lists the counts that are not 0, as in `38 succeeded, 2 failed`.
impl std::fmt::Display for TaskCounts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all = [
            (self.succeeded, JobState::Succeeded),
            (self.failed, JobState::Failed),
            (self.cancelled, JobState::Cancelled),
            (self.running, JobState::Running),
            (self.queued, JobState::Queued),
        ];
        let present = all.into_iter().filter(|(count, _)| *count > 0);
        let parts: Vec<String> = present.map(|(count, state)| format!("{count} {}", state.name())).collect();
        f.write_str(&parts.join(", "))
    }
}
