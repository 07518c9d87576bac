//! The table of this machine's tasks, with the phase, last report and stop request of each.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::task::TaskReport;
use tokio::sync::watch;
use tokio::time::Instant;

/// The lifecycle phase of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// The task has no shim yet.
    Starting,
    /// The task has a shim, or had one until a moment ago.
    Live,
    /// The task's container is gone.
    Ended,
}

/// A request to stop a task. The default value requests nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopRequest {
    /// The time by which the task must have exited.
    pub stop_by: Option<Instant>,
    /// Whether to delete the task's directory afterwards.
    pub forget: bool,
}

struct Entry {
    last: TaskReport,
    phase: watch::Sender<Phase>,
    stop: watch::Sender<StopRequest>,
}

/// All tasks that were started and not yet forgotten. The brain bounds their number.
#[derive(Default)]
pub struct TaskTable(Mutex<BTreeMap<ClaimId, Entry>>);

impl TaskTable {
    /// Adds a task. If it is already in the table, returns `Err` with its last report.
    pub fn enter(
        &self,
        claim: ClaimId,
        phase: Phase,
        first: TaskReport,
    ) -> Result<watch::Receiver<StopRequest>, TaskReport> {
        let mut entries = self.entries();
        if let Some(entry) = entries.get(&claim) {
            return Err(entry.last.clone());
        }
        let (stop, stop_requests) = watch::channel(StopRequest::default());
        entries.insert(claim, Entry { last: first, phase: watch::Sender::new(phase), stop });
        Ok(stop_requests)
    }

    /// Records a task's phase and report. Returns whether the report is new.
    pub fn record(&self, claim: ClaimId, phase: Phase, report: &TaskReport) -> bool {
        let mut entries = self.entries();
        let Some(entry) = entries.get_mut(&claim) else { return true };
        let is_new = entry.last != *report;
        entry.last = report.clone();
        entry.phase.send_replace(phase);
        is_new
    }

    /// Requests that a task stop. Of two deadlines, the earlier applies.
    ///
    /// Returns `Err` with the last report if the task has ended, and `Err(None)` if it is unknown.
    pub fn request_stop(&self, claim: ClaimId, stop_by: Instant, forget: bool) -> Result<(), Option<TaskReport>> {
        let entries = self.entries();
        let entry = entries.get(&claim).ok_or(None)?;
        if *entry.phase.borrow() == Phase::Ended {
            return Err(Some(entry.last.clone()));
        }
        entry.stop.send_modify(|stop| {
            stop.stop_by = Some(stop.stop_by.map_or(stop_by, |earlier| earlier.min(stop_by)));
            stop.forget |= forget;
        });
        Ok(())
    }

    /// Removes a task.
    pub fn remove(&self, claim: ClaimId) {
        self.entries().remove(&claim);
    }

    /// Returns a task's phase.
    pub fn phase(&self, claim: ClaimId) -> Option<Phase> {
        self.entries().get(&claim).map(|entry| *entry.phase.borrow())
    }

    /// Subscribes to a task's phase.
    pub fn watch(&self, claim: ClaimId) -> Option<watch::Receiver<Phase>> {
        self.entries().get(&claim).map(|entry| entry.phase.subscribe())
    }

    /// Returns the tasks that have not ended.
    pub fn alive(&self) -> Vec<ClaimId> {
        let entries = self.entries();
        entries.iter().filter(|(_, entry)| *entry.phase.borrow() != Phase::Ended).map(|(claim, _)| *claim).collect()
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<ClaimId, Entry>> {
        // No code under this lock can leave the map partly updated.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
