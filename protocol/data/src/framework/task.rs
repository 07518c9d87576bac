//! One task of a framework, and its events.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Cause, Preference, TaskState};
use crate::base::ids::{BidId, PeerId};

/// The size that a task takes in addition to its texts, in bytes.
const TASK_BYTES: usize = 256;

/// Identifies one submission of a task: the stream that accepted it, and its number there. A framework may reuse an id
/// after acknowledging it, but a submission is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
#[doc(hidden)]
pub struct Submission(pub u64);

impl Submission {
    pub(crate) fn new(stream: u32, number: u32) -> Self {
        Self(u64::from(stream) << 32 | u64::from(number))
    }

    pub(crate) fn stream(self) -> u32 {
        (self.0 >> 32) as u32
    }

    pub(crate) fn number(self) -> u32 {
        self.0 as u32
    }
}

/// The parts of a task that differ from its template.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Overrides {
    #[serde(rename = "c", skip_serializing_if = "Vec::is_empty")]
    pub command: Vec<String>,
    #[serde(rename = "e", skip_serializing_if = "BTreeMap::is_empty")]
    pub environment: BTreeMap<String, String>,
    #[serde(rename = "l", skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    #[serde(rename = "p", skip_serializing_if = "Option::is_none")]
    pub prefer: Option<Preference>,
}

impl Overrides {
    /// The approximate size in bytes of a task with these overrides.
    pub fn size(&self) -> usize {
        let pairs = self.environment.iter().chain(&self.labels).flat_map(|(key, value)| [key, value]);
        let preferred = self.prefer.iter().flat_map(|prefer| prefer.machines.iter().chain(&prefer.volumes));
        TASK_BYTES + self.command.iter().chain(pairs).chain(preferred).map(|text| text.len() + 8).sum::<usize>()
    }
}

/// The award of a task. It is replicated before the machine gets it, so a new leader never places the task again
/// without asking that machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Placement {
    pub machine: PeerId,
    pub bid: BidId,
    /// The number that the members of a gang share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang: Option<u64>,
}

/// A task in a framework's table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Task {
    pub id: String,
    /// The name of its template.
    pub service: String,
    /// Whether it is a worker of the group of that name.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_worker: bool,
    #[serde(rename = "with")]
    pub overrides: Arc<Overrides>,
    /// The number of its first event.
    pub order: u64,
    pub state: TaskState,
    /// The time of its last change of state, in ms since the Unix epoch.
    pub at: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub placement: Option<Placement>,
    /// For a member of a complete gang, its rank and the number of members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rank: Option<(u32, u32)>,
    /// Whether the framework has asked to stop it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_killed: bool,
    /// The grace period that replaces the template's, in ms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// Whether a second copy has been reported.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_duplicate: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl Task {
    /// Whether the task waits for an auction.
    pub fn is_unplaced(&self) -> bool {
        self.state == TaskState::Pending && self.placement.is_none()
    }

    /// The task's gang, while that is not complete. Such a task has not started.
    pub fn incomplete_gang(&self) -> Option<u64> {
        self.placement.as_ref()?.gang.filter(|_| self.rank.is_none() && !self.state.is_finished())
    }
}

/// A change of a task's state, or the report of a duplicate. The task holds the details.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "EventRow", into = "EventRow")]
#[doc(hidden)]
pub struct Event {
    pub submission: Submission,
    pub before: TaskState,
    pub state: TaskState,
    pub cause: Option<Cause>,
    pub at: u64,
    pub is_duplicate: bool,
}

/// The stored form of an event, which has no field names.
type EventRow = (Submission, TaskState, TaskState, Option<Cause>, u64, bool);

impl From<EventRow> for Event {
    fn from((submission, before, state, cause, at, is_duplicate): EventRow) -> Self {
        Self { submission, before, state, cause, at, is_duplicate }
    }
}

impl From<Event> for EventRow {
    fn from(event: Event) -> Self {
        (event.submission, event.before, event.state, event.cause, event.at, event.is_duplicate)
    }
}

impl Event {
    /// Whether the event reports the end of its task.
    pub fn is_final(&self) -> bool {
        self.state.is_finished() && !self.is_duplicate
    }
}
