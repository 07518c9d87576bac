//! The disruption budget of a service, `x-rialto.max_unavailable`.

use serde::{Deserialize, Serialize};

use super::app::ServiceSpec;
use super::kind::Mode;

/// The largest budget.
#[doc(hidden)]
pub const UNAVAILABLE_MAX: u32 = 100;

/// The reason why a task keeps running although it should stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum PermitWait {
    /// The stop would exceed the budget.
    Budget,
    /// The lock group does not respond.
    Quorum,
}

impl ServiceSpec {
    /// Validates the budget. Returns an error message.
    pub(super) fn budget_fault(&self) -> Option<String> {
        if self.rollout.max_unavailable? > UNAVAILABLE_MAX {
            return Some(format!("max_unavailable cannot exceed {UNAVAILABLE_MAX}"));
        }
        let kind = match self.mode {
            Mode::Global => "a global service",
            Mode::Replicated if self.looks_like_job() => "a job",
            Mode::Replicated if self.gang => "a gang",
            Mode::Replicated => return None,
        };
        Some(format!("{kind} cannot have a disruption budget; remove max_unavailable"))
    }
}
