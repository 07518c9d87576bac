//! The state of one framework, and how operations change it.
//!
//! Every peer applies the same operations in the same order, so the numbers of events and submissions are implicit.
//! An operation that does not fit the state changes nothing.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Cause, Event, Op, Submission, Task, TaskState, Update};
use crate::base::order::OrderBy;
use crate::model::{AppSpec, ServiceSpec};

/// The number of calls that a table remembers, so that a repeated call takes effect once.
const CALLS_KEPT: usize = 2_048;
/// The number of earlier streams that a table remembers.
pub(super) const ANCESTORS_MAX: usize = 64;
/// The number of events in one operation of a checkpoint.
const EVENTS_PER_OP: usize = 200;

/// The settings of the process that holds a framework.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Session {
    pub epoch: u64,
    /// The call that began the epoch.
    pub call: u64,
    /// The epoch in which the framework was opened again after it had been closed, or 0.
    pub reopened: u64,
    pub failover_ms: u64,
    pub priority: Option<i32>,
    pub user: String,
    /// In ms since the Unix epoch.
    pub opened_at: u64,
    pub closed_at: Option<u64>,
    /// The app and the service of the task that opened the framework.
    pub driver: Option<(String, String)>,
    /// The incarnation of the namespace.
    pub incarnation: u32,
}

/// The settings of a group. Its template has the same name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Group {
    pub want: u32,
    /// The number of its last worker.
    pub last: u64,
    /// The epoch and the time of the last change. The later change wins a merge.
    pub changed: (u64, u64),
}

/// The part of another stream that a table includes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[doc(hidden)]
pub struct Ancestor {
    pub term: u64,
    /// The last segment that was included.
    pub segment: u64,
    /// The number of included submissions.
    pub submitted: u32,
    /// The events up to this number have the same numbers in both streams.
    pub shared_events: u64,
}

/// Everything in a table except its templates, tasks and events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[doc(hidden)]
pub struct Header {
    pub stream: u32,
    pub term: u64,
    pub session: Session,
    pub groups: BTreeMap<String, Group>,
    /// The number of submissions in this stream.
    pub submitted: u32,
    /// The submissions up to this number count even if they are unconfirmed. A merge has kept one of them in place of
    /// another copy of its id.
    pub binding: u32,
    /// The number of the last acknowledged event.
    pub acked: u64,
    pub time: u64,
    /// Counts the changes to the session and the templates.
    pub version: u64,
    pub ancestors: BTreeMap<u32, Ancestor>,
    /// Streams up to this term are no longer listed, and are ignored.
    pub forgotten_term: u64,
    pub calls: VecDeque<u64>,
}

/// The state of one framework: its session, groups, tasks and unacknowledged events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub(super) header: Header,
    pub(super) templates: BTreeMap<String, Arc<ServiceSpec>>,
    pub(super) tasks: BTreeMap<Submission, Task>,
    /// The events that follow the last acknowledged one.
    pub(super) events: VecDeque<Event>,
    by_id: BTreeMap<String, Submission>,
    /// The unplaced tasks of each template, oldest first.
    queues: BTreeMap<String, BTreeSet<(u64, Submission)>>,
    bytes: usize,
    unfinished: usize,
}

impl Table {
    /// The current epoch.
    pub fn epoch(&self) -> u64 {
        self.header.session.epoch
    }

    /// Whether the framework has been opened and not closed since.
    pub fn is_open(&self) -> bool {
        self.epoch() > 0 && self.header.session.closed_at.is_none()
    }

    /// The number of tasks that are unfinished or unacknowledged.
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    #[doc(hidden)]
    pub fn header(&self) -> &Header {
        &self.header
    }

    #[doc(hidden)]
    pub fn session(&self) -> &Session {
        &self.header.session
    }

    #[doc(hidden)]
    pub fn template(&self, name: &str) -> Option<&Arc<ServiceSpec>> {
        self.templates.get(name)
    }

    #[doc(hidden)]
    pub fn tasks(&self) -> &BTreeMap<Submission, Task> {
        &self.tasks
    }

    #[doc(hidden)]
    pub fn find(&self, id: &str) -> Option<(Submission, &Task)> {
        let submission = *self.by_id.get(id)?;
        Some((submission, self.tasks.get(&submission)?))
    }

    /// The templates that have unplaced tasks.
    #[doc(hidden)]
    pub fn queued_services(&self) -> impl Iterator<Item = &String> {
        self.queues.keys()
    }

    /// The unplaced tasks of a template, oldest first.
    #[doc(hidden)]
    pub fn queue(&self, service: &str) -> impl Iterator<Item = &Task> + use<'_> {
        self.queues.get(service).into_iter().flatten().filter_map(|(_, submission)| self.tasks.get(submission))
    }

    /// The number of unplaced tasks of a template.
    #[doc(hidden)]
    pub fn queue_len(&self, service: &str) -> usize {
        self.queues.get(service).map_or(0, BTreeSet::len)
    }

    /// The workers of a group that are neither finished nor being stopped.
    #[doc(hidden)]
    pub fn workers(&self, group: &str) -> Vec<(Submission, &Task)> {
        let counts = |task: &Task| task.is_worker && task.state < TaskState::Stopping && !task.is_killed;
        let all = self.tasks.iter().filter(|(_, task)| counts(task) && task.service == group);
        let mut workers: Vec<_> = all.map(|(submission, task)| (*submission, task)).collect();
        workers.order_by_key(|(_, task)| task.order);
        workers
    }

    #[doc(hidden)]
    pub fn has_unfinished(&self) -> bool {
        self.unfinished > 0
    }

    #[doc(hidden)]
    pub fn unfinished_count(&self) -> usize {
        self.unfinished
    }

    /// The number of unplaced tasks.
    #[doc(hidden)]
    pub fn queued_count(&self) -> usize {
        self.queues.values().map(BTreeSet::len).sum()
    }

    /// The number of the last event.
    #[doc(hidden)]
    pub fn last_event(&self) -> u64 {
        self.header.acked.saturating_add(self.events.len() as u64)
    }

    /// The events after a number, with their numbers.
    #[doc(hidden)]
    pub fn events_after(&self, after: u64) -> impl DoubleEndedIterator<Item = (u64, &Event)> {
        let skipped = after.saturating_sub(self.header.acked).min(self.events.len() as u64);
        let first = self.header.acked.saturating_add(skipped + 1);
        self.events
            .range(skipped as usize..)
            .enumerate()
            .map(move |(at, event)| (first.saturating_add(at as u64), event))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether the table has included a submission. If the task is absent nevertheless, it was acknowledged.
    #[doc(hidden)]
    pub fn has_included(&self, submission: Submission) -> bool {
        let included = match submission.stream() == self.header.stream {
            true => Some(self.header.submitted),
            false => self.header.ancestors.get(&submission.stream()).map(|ancestor| ancestor.submitted),
        };
        included.is_some_and(|included| submission.number() <= included)
    }

    /// The templates as the services of an app without replicas.
    #[doc(hidden)]
    pub fn app_spec(&self) -> AppSpec {
        let service = |(name, template): (&String, &Arc<ServiceSpec>)| {
            let priority = self.header.session.priority.unwrap_or(template.priority);
            (name.clone(), ServiceSpec { priority, ..ServiceSpec::clone(template) })
        };
        AppSpec { services: self.templates.iter().map(service).collect(), single_run: false }
    }

    /// Continues the table in a new stream. `segment` is the last one of its present stream.
    #[doc(hidden)]
    pub fn begin_stream(&mut self, stream: u32, term: u64, segment: u64) {
        if self.header.term > 0 {
            let Header { term, submitted, .. } = self.header;
            let ancestor = Ancestor { term, segment, submitted, shared_events: self.last_event() };
            self.header.ancestors.insert(self.header.stream, ancestor);
            self.trim_ancestors();
        }
        (self.header.stream, self.header.term, self.header.submitted, self.header.binding) = (stream, term, 0, 0);
    }

    pub(super) fn trim_ancestors(&mut self) {
        while self.header.ancestors.len() > ANCESTORS_MAX {
            let terms = self.header.ancestors.values().map(|ancestor| ancestor.term);
            let oldest = terms.min().unwrap_or(0);
            self.header.forgotten_term = self.header.forgotten_term.max(oldest);
            self.header.ancestors.retain(|_, ancestor| ancestor.term > oldest);
        }
    }

    /// The operations that rebuild this table from an empty one.
    #[doc(hidden)]
    pub fn checkpoint(&self) -> Vec<Op> {
        let templates = self.templates.iter().map(|(name, template)| Op::Template(name.clone(), template.clone()));
        let mut ops: Vec<Op> = templates.collect();
        ops.extend(self.tasks.iter().map(|(submission, task)| Op::Task(*submission, Box::new(task.clone()))));
        let events: Vec<Event> = self.events.iter().copied().collect();
        ops.extend(events.chunks(EVENTS_PER_OP).map(|some| Op::Events(some.to_vec())));
        ops.push(Op::Header(Box::new(self.header.clone())));
        ops
    }

    /// Applies one operation.
    #[doc(hidden)]
    pub fn apply(&mut self, op: Op) {
        match op {
            Op::Time(time) => self.header.time = time,
            Op::Call(call) => {
                if self.header.calls.len() >= CALLS_KEPT {
                    self.header.calls.pop_front();
                }
                self.header.calls.push_back(call);
            }
            Op::Session(session) => {
                self.header.session = session;
                self.changed();
                self.kill_all_if_closed();
            }
            Op::Clear => {
                let (acked, groups, calls) = (self.last_event(), BTreeMap::new(), VecDeque::new());
                let header = Header { acked, groups, calls, ..self.header.clone() };
                *self = Table { header, ..Table::default() };
                self.changed();
            }
            Op::Template(name, template) => {
                self.templates.insert(name, template);
                self.changed();
            }
            Op::Prune => {
                let used = self.used_templates();
                self.templates.retain(|name, _| used.contains(name));
                self.changed();
            }
            Op::Group(name, group) => drop(self.header.groups.insert(name, group)),
            Op::Submit(id, service, is_worker, overrides) => {
                self.header.submitted = self.header.submitted.saturating_add(1);
                let task = Task { id, service, is_worker, overrides, ..Task::default() };
                self.add(Submission::new(self.header.stream, self.header.submitted), task);
            }
            Op::Place(placement, submissions) => submissions.into_iter().for_each(|submission| {
                self.edit(submission, |task| {
                    if task.is_unplaced() {
                        task.placement = Some(placement.clone());
                    }
                });
            }),
            Op::Unplace(submission) => self.unplace(submission),
            Op::Gang(members) => {
                let size = members.len() as u32;
                for (rank, (submission, address)) in members.into_iter().enumerate() {
                    self.edit(submission, |task| {
                        (task.rank, task.address) = (Some((rank as u32, size)), Some(address))
                    });
                }
            }
            Op::Update(update) => self.update(update),
            Op::Kill(submission, grace_ms) => self.kill(submission, grace_ms),
            Op::Duplicate(submission) => self.report_duplicate(submission),
            Op::Ack(through) => self.acknowledge(through),
            Op::Header(header) => self.header = *header,
            Op::Task(submission, task) => self.insert(submission, *task),
            Op::Events(events) => self.events.extend(events),
        }
    }

    pub(super) fn changed(&mut self) {
        self.header.version = self.header.version.wrapping_add(1);
    }

    /// The names of the templates that a group or a task uses.
    pub(super) fn used_templates(&self) -> BTreeSet<String> {
        let used: BTreeSet<&String> =
            self.tasks.values().map(|task| &task.service).chain(self.header.groups.keys()).collect();
        used.into_iter().cloned().collect()
    }

    pub(super) fn kill_all_if_closed(&mut self) {
        if self.header.session.closed_at.is_some() {
            self.tasks.keys().copied().collect::<Vec<_>>().into_iter().for_each(|one| self.kill(one, None));
        }
    }

    /// Adds a task and reports its state.
    pub(super) fn add(&mut self, submission: Submission, task: Task) {
        let (order, at) = (self.last_event().saturating_add(1), self.header.time);
        self.insert(submission, Task { order, at, ..task });
        self.report(submission, TaskState::Pending, false);
    }

    fn insert(&mut self, submission: Submission, task: Task) {
        if self.by_id.contains_key(&task.id) || self.tasks.contains_key(&submission) {
            return;
        }
        self.bytes += task.overrides.size();
        self.unfinished += usize::from(!task.state.is_finished());
        self.by_id.insert(task.id.clone(), submission);
        if task.is_unplaced() {
            self.queues.entry(task.service.clone()).or_default().insert((task.order, submission));
        }
        self.tasks.insert(submission, task);
    }

    pub(super) fn remove(&mut self, submission: Submission) {
        self.edit(submission, |task| task.state = TaskState::Stopped);
        if let Some(task) = self.tasks.remove(&submission) {
            self.bytes -= task.overrides.size();
            self.by_id.remove(&task.id);
        }
    }

    /// Changes a task, and keeps its queue in step.
    pub(super) fn edit(&mut self, submission: Submission, change: impl FnOnce(&mut Task)) {
        let Some(task) = self.tasks.get_mut(&submission) else { return };
        let was_unplaced = task.is_unplaced();
        self.unfinished -= usize::from(!task.state.is_finished());
        change(task);
        self.unfinished += usize::from(!task.state.is_finished());
        let entry = (task.order, submission);
        match (was_unplaced, task.is_unplaced()) {
            (false, true) => drop(self.queues.entry(task.service.clone()).or_default().insert(entry)),
            (true, false) => {
                if let Some(queue) = self.queues.get_mut(&task.service)
                    && queue.remove(&entry)
                    && queue.is_empty()
                {
                    self.queues.remove(&task.service);
                }
            }
            _ => {}
        }
    }

    fn report(&mut self, submission: Submission, before: TaskState, is_duplicate: bool) {
        if let Some(Task { state, cause, .. }) = self.tasks.get(&submission) {
            let at = self.header.time;
            self.events.push_back(Event { submission, before, state: *state, cause: *cause, at, is_duplicate });
        }
    }

    pub(super) fn report_duplicate(&mut self, submission: Submission) {
        let Some(task) = self.tasks.get_mut(&submission).filter(|task| !task.has_duplicate) else { return };
        task.has_duplicate = true;
        let state = task.state;
        self.report(submission, state, true);
    }

    /// Advances a task's state. A final state never changes.
    pub(super) fn update(&mut self, Update(submission, state, address, exit_code, cause, reason): Update) {
        let Some(task) = self.tasks.get(&submission).filter(|task| task.state < state && !task.state.is_finished())
        else {
            return;
        };
        let (before, gang, at) = (task.state, task.incomplete_gang(), self.header.time);
        self.edit(submission, |task| {
            (task.state, task.at, task.exit_code, task.cause, task.reason) = (state, at, exit_code, cause, reason);
            task.address = address.or(task.address.take());
        });
        self.report(submission, before, false);
        gang.into_iter().for_each(|gang| self.dissolve(gang));
    }

    pub(super) fn kill(&mut self, submission: Submission, grace_ms: Option<u64>) {
        let Some(task) = self.tasks.get_mut(&submission).filter(|task| !task.state.is_finished()) else { return };
        task.is_killed = true;
        task.grace_ms = task.grace_ms.into_iter().chain(grace_ms).min();
        if task.is_unplaced() || task.incomplete_gang().is_some() {
            let reason = "cancelled before it started";
            self.update(Update::without_claim(submission, TaskState::Stopped, Cause::Killed, reason));
        }
    }

    fn unplace(&mut self, submission: Submission) {
        let Some(task) = self.tasks.get(&submission).filter(|task| task.state == TaskState::Pending) else { return };
        if let Some(gang) = task.incomplete_gang() {
            return self.dissolve(gang);
        }
        let is_killed = task.is_killed;
        self.edit(submission, |task| (task.placement, task.rank) = (None, None));
        if is_killed {
            self.kill(submission, None);
        }
    }

    /// Returns the remaining members of an incomplete gang to the queue.
    fn dissolve(&mut self, gang: u64) {
        let members = self.tasks.iter().filter(|(_, task)| task.incomplete_gang() == Some(gang));
        for member in members.map(|(submission, _)| *submission).collect::<Vec<_>>() {
            self.edit(member, |task| task.placement = None);
        }
    }

    fn acknowledge(&mut self, through: u64) {
        while self.header.acked < through
            && let Some(event) = self.events.pop_front()
        {
            self.header.acked += 1;
            if event.is_final() {
                self.remove(event.submission);
            }
        }
    }
}
