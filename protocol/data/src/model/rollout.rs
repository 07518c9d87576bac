//! Rolling updates: the policy (`deploy.update_config`, `deploy.rollback_config` and Rialto's extensions), user
//! commands, and progress.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::placement::TIME_MS_MAX;
use crate::base::codec::is_default;

/// The default time without progress after which a rollout fails, in ms.
pub const PROGRESS_MS: u64 = 600_000;
/// The default time for which a new task is monitored, in ms. It equals Swarm's default.
pub const MONITOR_MS: u64 = 5_000;

/// The rolling update policy of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct RolloutPolicy {
    /// `update_config`. If `None`, tasks are replaced one at a time while all others are running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<Pace>,
    /// `rollback_config`. If `None`, the update settings apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rollback: Option<Pace>,
    /// The number of canary tasks. The rollout updates these first and then waits for promotion. 0 disables canaries.
    #[serde(default, skip_serializing_if = "is_default")]
    pub canary: u32,
    /// The time without progress after which the rollout fails, in ms. Default: [`PROGRESS_MS`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress_deadline_ms: Option<u64>,
    /// The disruption budget. No rollout, drain, move or preemption stops a task if more replicas would then be down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_unavailable: Option<u32>,
}

/// The settings in `update_config` or `rollback_config`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Pace {
    /// The number of tasks to update at once. 0 means all.
    pub parallelism: u32,
    /// The delay between batches, in ms.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delay_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub order: Sequence,
    /// The time for which a new task is monitored, in ms.
    pub monitor_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub failure_action: FailureAction,
    /// The share of tasks that may fail during monitoring, in parts per million.
    #[serde(default, skip_serializing_if = "is_default")]
    pub max_failure_ppm: u32,
}

/// Whether the old task stops before the new one starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Sequence {
    #[default]
    StopFirst,
    StartFirst,
}

/// The action to take when too many tasks of a rollout fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum FailureAction {
    /// Pause until a user intervenes.
    #[default]
    Pause,
    Continue,
    /// Restore the last revision that worked.
    Rollback,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay_ms: 0,
            order: Sequence::default(),
            monitor_ms: MONITOR_MS,
            failure_action: FailureAction::default(),
            max_failure_ppm: 0,
        }
    }
}

impl Pace {
    /// The settings for a service without `update_config`. A failed task is restarted, and the next task waits until it
    /// runs.
    pub fn unsaid() -> Self {
        Self { failure_action: FailureAction::Continue, ..Self::default() }
    }
}

impl RolloutPolicy {
    /// Whether every option has its default value.
    pub fn is_usual(&self) -> bool {
        *self == RolloutPolicy::default()
    }

    /// The settings for an update, or for a rollback if `back` is true.
    pub fn pace(&self, back: bool) -> Pace {
        let update = || self.update.clone().unwrap_or_else(Pace::unsaid);
        if !back {
            return update();
        }
        let mut pace = self.rollback.clone().unwrap_or_else(update);
        if pace.failure_action == FailureAction::Rollback {
            // A rollback cannot itself be rolled back.
            pace.failure_action = FailureAction::Pause;
        }
        pace
    }

    pub fn progress_deadline_ms(&self) -> u64 {
        self.progress_deadline_ms.unwrap_or(PROGRESS_MS)
    }

    /// Returns an error message if the policy is invalid.
    pub fn fault(&self) -> Option<String> {
        let paces = [&self.update, &self.rollback];
        let times = paces.iter().filter_map(|pace| pace.as_ref()).flat_map(|pace| [pace.delay_ms, pace.monitor_ms]);
        times
            .chain(self.progress_deadline_ms)
            .any(|ms| ms > TIME_MS_MAX)
            .then(|| "the duration cannot exceed 30 days".into())
    }
}

/// A command for a rollout. It applies only to the revision that it names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RolloutRequest {
    /// The [`crate::model::ServiceSpec::revision`] that is being rolled out.
    pub revision: u64,
    pub word: RolloutCommand,
}

/// A command that controls a rollout.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RolloutCommand {
    /// Pause the rollout.
    Pause,
    /// Continue after a pause or a failure. A rollout that had failed then ignores all failures, also later ones, and
    /// waits for no promotion.
    Resume,
    /// Continue past the canaries.
    Promote,
    /// Marks the rollout as a rollback to the previous revision.
    Back,
}

impl RolloutCommand {
    pub fn name(self) -> &'static str {
        match self {
            RolloutCommand::Pause => "pause",
            RolloutCommand::Resume => "resume",
            RolloutCommand::Promote => "promote",
            RolloutCommand::Back => "roll back",
        }
    }
}

/// The phase of a rollout.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    #[default]
    Going,
    /// The canaries are running, and the rollout waits for promotion.
    Canary,
    /// A user paused the rollout.
    Paused,
    /// Too many tasks failed or the progress deadline passed. A user must intervene.
    Failed,
    /// Too many tasks failed, and the previous revision is being restored.
    Reverting,
    Done,
}

impl Phase {
    pub fn word(self) -> &'static str {
        match self {
            Phase::Going => "going",
            Phase::Canary => "canary",
            Phase::Paused => "paused",
            Phase::Failed => "failed",
            Phase::Reverting => "reverting",
            Phase::Done => "done",
        }
    }
}

/// The progress of one service's rollout. It is stored in the stewardship record, so that a new steward can continue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The revision that most tasks had at the start. A rollback restores it.
    pub from: u64,
    pub to: u64,
    pub phase: Phase,
    /// The start time according to the majority of clocks, in ms since the Unix epoch. 0 if unknown.
    #[serde(default)]
    pub began: u64,
    /// Whether this rollout is a rollback.
    #[serde(default)]
    pub back: bool,
    /// The command that let the rollout continue past its canaries or failures. A later pause does not revoke it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub word: Option<RolloutCommand>,
    /// The number of slots on the new revision, out of `total`. `failed` counts the slots where it failed during
    /// monitoring.
    pub updated: u32,
    pub total: u32,
    pub failed: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why the rollout cannot replace the next task, which keeps running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked: Option<String>,
    /// A message that is set once start-first has fallen back to stop-first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_first: Option<String>,
    /// Increases with each step. If two stewards wrote progress, the higher value is the newer one.
    pub turn: u64,
}

impl Progress {
    /// Whether the rollout is unfinished.
    pub fn is_on(&self) -> bool {
        self.phase != Phase::Done
    }

    /// The last revision that was fully rolled out: `to` if this rollout has finished, else `from`.
    pub fn last_done(&self) -> u64 {
        if self.is_on() { self.from } else { self.to }
    }

    /// The revision to return to from the next one. A rollback that is under way leaves a revision that was rejected.
    #[doc(hidden)]
    pub fn last_good(&self) -> u64 {
        if self.back && self.phase != Phase::Failed { self.to } else { self.last_done() }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{RolloutCommand as OrderWord, RolloutRequest as RolloutOrder};
