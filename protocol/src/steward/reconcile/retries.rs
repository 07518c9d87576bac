//! Reconciles the tasks of scheduled and requested runs that a user has retried.

use super::{ClusterState, Count, Pass, Plan};
use crate::ledger::index::ClaimEntry;
use crate::membership::Loss;
use crate::model::{Outcome, Overlap};
use crate::steward::cron::Due;
use crate::steward::slot::{end, loss_of};
use crate::steward::{array, retry};
use crate::wire::StopReason;

impl<C: ClusterState> Pass<'_, C> {
    pub(super) fn is_retried(&self, slot: &str) -> bool {
        self.work.outcomes.get(slot).is_some_and(retry::is_retry)
    }

    /// Reconciles the retried slots of runs, and returns them. `due` is the state of the service's schedule.
    pub(super) fn reconcile_retries(&self, due: Option<&Due>, count: &mut Count, plan: &mut Plan) -> Vec<String> {
        let mut slots = Vec::new();
        for held in self.work.outcomes.values().filter(|outcome| retry::is_retry(outcome)) {
            let Some(run_at) = retry::run_time(&held.slot, self.work.runs) else { continue };
            slots.push(held.slot.clone());

            if due.is_some_and(|due| self.is_replaced(run_at, due)) {
                self.replace_retry(held, plan);
            } else {
                self.reconcile_slot(&held.slot, self.size_of_run(&held.slot, due), None, count, plan);
            }
        }
        slots
    }

    /// Whether the overlap policy stops the run of this time for a later one.
    fn is_replaced(&self, run_at: u64, due: &Due) -> bool {
        let replaces = self.work.spec.schedule.as_ref().is_some_and(|schedule| schedule.overlap == Overlap::Replace);
        let requested = self.work.runs.into_iter().flat_map(|runs| runs.values()).map(|run| run.at);
        let mut others = due.run.iter().copied().chain(requested);

        replaces && (due.replaced.contains(&run_at) || others.any(|other| other > run_at))
    }

    /// Stops a retried task, and then records that it was replaced.
    fn replace_retry(&self, held: &Outcome, plan: &mut Plan) {
        let entries = self.entries(&held.slot);
        end(entries, StopReason::Replaced, plan);

        let is_live = |entry: &ClaimEntry| {
            !entry.claim.state.has_ended() && loss_of(self.cluster, self.work.spec, &entry.owner) != Loss::Lost
        };
        if self.work.given.contains(&held.slot) || entries.iter().any(is_live) {
            return;
        }

        // Only the outcome of a later attempt replaces the retry's.
        let attempt = entries.iter().map(|entry| entry.claim.attempt).fold(held.attempt.saturating_add(1), u32::max);
        let reason = Some(StopReason::Replaced.words().into());
        plan.outcomes.push(Outcome { revision: self.work.revision, attempt, reason, ..held.clone() });
    }

    /// The number of tasks that a slot's run began with.
    fn size_of_run(&self, slot: &str, due: Option<&Due>) -> u32 {
        let run = array::parts(slot).0;
        let requested = self.work.runs.zip(run).and_then(|(runs, run)| runs.get(run)).map(|run| run.size);
        let claimed = self.entries(slot).iter().map(|entry| entry.claim.of).max();
        let scheduled = due.zip(array::instant(slot)).map(|(due, instant)| due.size(instant, self.work.spec));

        requested.or(claimed).filter(|size| *size > 0).or(scheduled).unwrap_or_else(|| self.work.spec.run_size())
    }
}
