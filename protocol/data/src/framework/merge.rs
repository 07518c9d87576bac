//! Joins the table of another stream into the head, after two leaders have worked at the same time.
//!
//! Each table knows which submissions it has included. A task that one side has included and no longer holds was
//! acknowledged there, or gave way to another copy of its id. The merge therefore needs no list of old ids.
//!
//! # Invariants
//!
//! - A merge keeps every submission that a peer has confirmed or shown. Such a peer says so in a receipt.

use super::table::{Ancestor, Group, Session};
use super::{Cause, Confirmed, Op, Submission, Table, Task, TaskState, Update};
use crate::base::order::OrderBy;

/// The reason for the end of a task whose result only an older epoch has received.
const ENDED_ELSEWHERE: &str = "it ended on the other side of a partition, and an earlier epoch got the result";

impl Table {
    /// Whether this table includes another stream up to a segment, as far as that counts.
    #[doc(hidden)]
    pub fn includes(&self, other: &Table, segment: u64, counted: Confirmed) -> bool {
        let covers = |known: &Ancestor| known.segment >= segment && known.submitted >= counted.submitted;
        other.header.term <= self.header.forgotten_term
            || counted.epoch <= self.epoch() && self.header.ancestors.get(&other.header.stream).is_some_and(covers)
    }

    /// Merges another stream's table as of `segment`. Its own submissions and its epoch count up to `counted`.
    #[doc(hidden)]
    pub fn merge(&mut self, other: &Table, segment: u64, counted: Confirmed) {
        let Confirmed { submitted, epoch, .. } = counted;
        let (ours, theirs) = (self.header.session.clone(), Session { epoch, ..other.header.session.clone() });
        if theirs.epoch > ours.epoch && theirs.reopened > ours.epoch {
            self.apply(Op::Clear);
        }
        if theirs.epoch > ours.epoch || theirs.epoch == ours.epoch && theirs.closed_at > ours.closed_at {
            self.header.session = theirs.clone();
        }
        // The tasks of a framework that was closed and opened again are of no concern.
        if theirs.epoch >= ours.reopened.max(theirs.reopened) {
            self.merge_groups(other);
            let counts = |one: Submission| one.stream() != other.header.stream || one.number() <= submitted;
            self.drop_acknowledged(other, ours.epoch > theirs.epoch, counts);
            let mut tasks: Vec<_> = other.tasks.iter().collect();
            tasks.retain(|(one, _)| counts(**one));
            tasks.order_by_key(|(_, task)| task.order);
            for (submission, task) in tasks {
                self.merge_task(*submission, task, theirs.epoch > ours.epoch);
            }
        }
        self.kill_all_if_closed();
        let itself = Ancestor { term: other.header.term, segment, submitted, shared_events: 0 };
        let all = other.header.ancestors.iter().chain([(&other.header.stream, &itself)]);
        for (stream, theirs) in all.filter(|(stream, _)| **stream != self.header.stream) {
            let known = self.header.ancestors.entry(*stream).or_insert(Ancestor { shared_events: 0, ..*theirs });
            (known.segment, known.submitted) =
                (known.segment.max(theirs.segment), known.submitted.max(theirs.submitted));
        }
        self.trim_ancestors();
        self.changed();
    }

    fn merge_groups(&mut self, other: &Table) {
        for (name, template) in &other.templates {
            let (ours, theirs) = (self.header.groups.get(name), other.header.groups.get(name));
            if ours.is_none_or(|ours| theirs.is_some_and(|theirs| theirs.changed > ours.changed)) {
                self.templates.insert(name.clone(), template.clone());
            }
            if let Some(latest) = ours.into_iter().chain(theirs).max_by_key(|group| group.changed) {
                let last = ours.into_iter().chain(theirs).map(|group| group.last).max().unwrap_or(0);
                self.header.groups.insert(name.clone(), Group { last, ..latest.clone() });
            }
        }
    }

    /// Handles the tasks that the other side has dropped. A newer epoch on this side still needs an end for their ids.
    fn drop_acknowledged(&mut self, other: &Table, has_newer_epoch: bool, counts: impl Fn(Submission) -> bool) {
        let is_gone = |one: &&Submission| other.has_included(**one) && !other.tasks.contains_key(*one);
        for submission in self.tasks.keys().filter(is_gone).copied().collect::<Vec<_>>() {
            let Some(task) = self.tasks.get(&submission) else { continue };
            match other.find(&task.id) {
                // Each side has dropped the other's copy in a merge of its own. One must stay.
                Some((rival, _)) if self.has_included(rival) => {}
                Some((rival, _)) if !task.state.is_finished() && counts(rival) => self.remove(submission),
                _ if has_newer_epoch => self.update(ended_elsewhere(submission)),
                _ => self.remove(submission),
            }
        }
    }

    fn merge_task(&mut self, submission: Submission, theirs: &Task, is_newer_epoch: bool) {
        if self.tasks.contains_key(&submission) {
            return self.advance(submission, theirs);
        }
        let was_acknowledged = self.has_included(submission);
        if was_acknowledged && !is_newer_epoch {
            return;
        }
        // Both sides may have accepted the same id. The copy that got further stays.
        let rival = self.find(&theirs.id).map(|(rival, task)| (rival, progress(task), task.placement.is_some()));
        let is_duplicate = rival.is_some_and(|(.., is_placed)| is_placed && theirs.placement.is_some());
        let kept = match rival {
            Some((rival, ours, _)) if was_acknowledged || ours >= progress(theirs) => rival,
            _ => {
                rival.into_iter().for_each(|(rival, ..)| self.remove(rival));
                self.add(submission, theirs.clone());
                if was_acknowledged {
                    self.update(ended_elsewhere(submission));
                }
                submission
            }
        };
        if kept != submission && kept.stream() == self.header.stream {
            self.header.binding = self.header.binding.max(kept.number());
        }
        if is_duplicate && !was_acknowledged {
            self.report_duplicate(kept);
        }
    }

    /// Takes over the other side's state of a task that both hold, if it is further ahead.
    fn advance(&mut self, submission: Submission, theirs: &Task) {
        let Some(ours) = self.tasks.get(&submission) else { return };
        let machines = ours.placement.as_ref().zip(theirs.placement.as_ref());
        let is_duplicate = machines.is_some_and(|(one, other)| one.bid != other.bid)
            && ours.state.min(theirs.state) > TaskState::Pending;
        let is_ahead = theirs.state > ours.state || ours.is_unplaced();
        if is_ahead && !ours.state.is_finished() && theirs.incomplete_gang().is_none() {
            self.edit(submission, |task| {
                if theirs.placement.is_some() {
                    (task.placement, task.rank) = (theirs.placement.clone(), theirs.rank);
                    task.address.clone_from(&theirs.address);
                }
            });
            let Task { state, exit_code, cause, reason, .. } = theirs;
            self.update(Update(submission, *state, None, *exit_code, *cause, reason.clone()));
        }
        if theirs.is_killed {
            self.kill(submission, theirs.grace_ms);
        }
        if is_duplicate {
            self.report_duplicate(submission);
        }
    }
}

fn ended_elsewhere(submission: Submission) -> Update {
    Update::without_claim(submission, TaskState::Lost, Cause::MachineLost, ENDED_ELSEWHERE)
}

/// Ranks two copies of one id. A reported end is final, so it outranks every other state.
fn progress(task: &Task) -> (TaskState, bool) {
    (task.state.min(TaskState::Exited), task.placement.is_some())
}
