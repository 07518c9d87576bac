//! The injected bugs that the invariants of incidents must detect.

use rialto_protocol::Input;
use rialto_protocol::base::injected_bug::{InjectedBug as BrainBug, OutageBug, ResultBug};

use crate::injected_bug::InjectedBug;

/// An injected bug. Most last only until a daemon restarts, so they suit the seeds without faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IncidentBug {
    /// A bug in the judge of changes.
    Judge(ResultBug),
    /// A bug that stops tasks in the wrong order.
    Outage(OutageBug),
    /// A rollout stops all tasks of the service at once.
    RollAllAtOnce,
    /// A deploy raises the restart count of every service, which its plan does not show.
    RestartUnplanned,
}

impl IncidentBug {
    /// The bug that each daemon gets as it starts.
    pub(super) fn at_start(self) -> Option<InjectedBug> {
        (self == Self::RollAllAtOnce).then_some(InjectedBug::Brain(BrainBug::RollAllAtOnce))
    }

    /// The input that injects the bug into a running brain.
    pub(super) fn into_input(self) -> Option<Input> {
        match self {
            Self::Judge(bug) => Some(Input::InjectResultBug(bug)),
            Self::Outage(bug) => Some(Input::InjectOutageBug(bug)),
            Self::RollAllAtOnce | Self::RestartUnplanned => None,
        }
    }
}
