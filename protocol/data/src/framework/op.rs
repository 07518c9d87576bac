//! The operations on a framework's table. They are the stored format, so the frequent ones are short.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::table::{Group, Header, Session};
use super::task::Overrides;
use super::{Cause, Event, Placement, Submission, Task, TaskState};
use crate::model::ServiceSpec;

/// One change to a [`Table`](super::Table).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum Op {
    /// Sets the time of the following events, in ms since the Unix epoch.
    #[serde(rename = "t")]
    Time(u64),
    /// Records that a call has taken effect.
    #[serde(rename = "c")]
    Call(u64),
    Session(Session),
    /// Drops all tasks, groups and templates.
    Clear,
    Template(String, Arc<ServiceSpec>),
    /// Drops the templates that no group and no task uses.
    Prune,
    Group(String, Group),
    /// Adds a task: its id, its template, whether it is a worker, and its overrides.
    #[serde(rename = "s")]
    Submit(String, String, bool, Arc<Overrides>),
    #[serde(rename = "p")]
    Place(Placement, Vec<Submission>),
    /// Returns a task that never started to the queue, together with its gang.
    Unplace(Submission),
    /// Completes a gang: its members and their addresses, by rank.
    Gang(Vec<(Submission, String)>),
    #[serde(rename = "u")]
    Update(Update),
    /// Asks to stop a task, with a grace period in ms.
    Kill(Submission, Option<u64>),
    Duplicate(Submission),
    /// Drops the events up to this number, and the tasks that had finished by then.
    Ack(u64),
    /// Ends a checkpoint. The other parts are `Template`, `Task` and `Events`.
    Header(Box<Header>),
    Task(Submission, Box<Task>),
    Events(Vec<Event>),
}

/// A task's new state, with its address, exit code, cause and reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Update(
    pub Submission,
    pub TaskState,
    pub Option<String>,
    pub Option<i32>,
    pub Option<Cause>,
    pub Option<String>,
);

impl Update {
    /// The end of a task for which no claim reports one.
    pub fn without_claim(submission: Submission, state: TaskState, cause: Cause, reason: &str) -> Self {
        Self(submission, state, None, None, Some(cause), Some(reason.into()))
    }
}
