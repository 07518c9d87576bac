//! Collects one machine's facts, and decides when they go to the disk. Many of them share one write.

use std::collections::BTreeMap;

use rialto_protocol::Now;
use rialto_protocol::model::facts::{Fact, News, Owner, RunFact};
use rialto_protocol::view::View;

use super::meter::Meter;
use super::watch::RunWatch;
use super::{Charge, Line};

/// The longest time for which a run waits for its write, and the pause after a write that failed.
const RUNS_DELAY_MS: u64 = 5_000;
/// The time from a task's start or end to the next charges.
const HOURS_DELAY_MS: u64 = 30_000;
/// The interval of the charges while tasks run. A power failure loses at most this much of their time.
const HOURS_INTERVAL_MS: u64 = 300_000;
/// The maximum number of lines that wait for the disk.
const LINES_MAX: usize = 50_000;

/// Lines for the disk, by namespace.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    pub charges: BTreeMap<Owner, Vec<Line<Charge>>>,
    pub runs: BTreeMap<Owner, Vec<Line<RunFact>>>,
}

impl Batch {
    fn line_count(&self) -> usize {
        self.charges.values().map(Vec::len).sum::<usize>() + self.runs.values().map(Vec::len).sum::<usize>()
    }

    fn add_charges(&mut self, charges: Vec<(Owner, Charge)>) {
        for (owner, charge) in charges {
            self.charges.entry(owner).or_default().push(Line::new(charge));
        }
    }
}

#[derive(Debug, Default)]
pub struct Recorder {
    meter: Meter,
    watch: RunWatch,
    /// Whether the meter has yet to learn which tasks this machine has. It must not charge before that.
    awaits_tasks: bool,
    unwritten: Batch,
    /// When the waiting lines and the next charges are due, in monotonic ms.
    write_ms: Option<u64>,
    charge_ms: Option<u64>,
    lost_at: Option<u64>,
}

impl Recorder {
    /// `stored_until` has the end of this machine's last stored charge in each namespace.
    pub fn resume(stored_until: BTreeMap<String, u64>) -> Self {
        Self { meter: Meter::resume(stored_until), awaits_tasks: true, ..Self::default() }
    }

    /// Takes the facts that follow from the news, and those that are due. `now` is the time of the view.
    pub fn review(&mut self, view: &View<'_>, news: News, now: Now) {
        if news.has_overflowed {
            self.lost_at = Some(now.wall);
            self.awaits_tasks = true;
            self.meter.forget_running();
            self.watch.sweep(now);
        }

        let mut claims: Vec<_> = news.claims.into_values().collect();
        if self.awaits_tasks
            && let Some(all) = view.claims_to_meter()
        {
            self.awaits_tasks = false;
            claims.extend(all);
        }

        let has_claims = !claims.is_empty();
        let ends = self.watch.review(view, news.apps, now);
        for fact in view.reservations(&claims).into_iter().chain(ends) {
            self.observe(fact, now);
        }

        // A drained machine may be deleted at any moment, and only its copied files outlast it.
        if has_claims && view.is_this_machine_draining() {
            self.charge_ms = self.charge_ms.map(|due_ms| due_ms.min(now.ms));
        }
    }

    fn observe(&mut self, fact: Fact, now: Now) {
        match fact {
            Fact::Reservation(owner, reservation) => {
                self.meter.observe(owner, reservation);
                bring_forward(&mut self.charge_ms, now.ms + HOURS_DELAY_MS);
            }
            Fact::Run(owner, run) => {
                self.unwritten.runs.entry(owner).or_default().push(Line::new(run));
                bring_forward(&mut self.write_ms, now.ms + RUNS_DELAY_MS);
            }
        }
    }

    /// When this process last dropped facts, in ms since the Unix epoch.
    pub fn lost_at(&self) -> Option<u64> {
        self.lost_at
    }

    /// When the next review is due without news, in monotonic ms. `None` on a machine without work.
    pub fn deadline(&self) -> Option<u64> {
        let seed_ms = self.awaits_tasks.then_some(0);
        [self.write_ms, self.charge_ms, self.watch.deadline(), seed_ms].into_iter().flatten().min()
    }

    /// Whether [`Recorder::take`] should follow a review.
    pub fn is_batch_due(&self, now: Now) -> bool {
        self.write_ms.into_iter().chain(self.charge_ms).any(|due_ms| due_ms <= now.ms)
    }

    /// Everything that is not on the disk yet, including the time of the tasks that still run.
    pub fn unwritten(&self, now: Now) -> Batch {
        let mut batch = self.unwritten.clone();
        batch.add_charges(self.meter.accrued(now.wall));
        batch
    }

    /// Takes the lines that are due, or with `is_last` all.
    pub fn take(&mut self, now: Now, is_last: bool) -> Batch {
        let is_charge_due = is_last || self.charge_ms.is_some_and(|due_ms| due_ms <= now.ms);
        if is_charge_due && !self.awaits_tasks {
            self.unwritten.add_charges(self.meter.charge(now.wall));
            self.charge_ms = (self.meter.task_count() > 0).then_some(now.ms + HOURS_INTERVAL_MS);
        }
        self.write_ms = None;
        std::mem::take(&mut self.unwritten)
    }

    /// Takes back what is left of a batch after its write. No fact may arrive in between.
    pub fn put_back(&mut self, rest: Batch, now: Now) {
        debug_assert_eq!(self.unwritten.line_count(), 0, "the batch would replace newer lines");

        let count = rest.line_count();
        if count > LINES_MAX {
            self.lost_at = Some(now.wall);
        } else if count > 0 {
            self.unwritten = rest;
            self.write_ms = Some(now.ms + RUNS_DELAY_MS);
        }
    }
}

fn bring_forward(due_ms: &mut Option<u64>, latest_ms: u64) {
    *due_ms = Some(due_ms.map_or(latest_ms, |due_ms| due_ms.min(latest_ms)));
}

#[cfg(test)]
mod tests {
    use rialto_protocol::model::facts::Reservation;

    use super::*;

    fn at(ms: u64) -> Now {
        Now { ms, wall: ms }
    }

    fn run() -> Fact {
        Fact::Run(Owner::default(), RunFact::default())
    }

    #[test]
    fn runs_share_a_write_and_a_failed_one_is_repeated() {
        let mut recorder = Recorder::default();
        (0..100).for_each(|ms| recorder.observe(run(), at(ms)));
        assert_eq!(recorder.deadline(), Some(RUNS_DELAY_MS));

        let batch = recorder.take(at(RUNS_DELAY_MS), false);
        recorder.put_back(batch, at(RUNS_DELAY_MS));
        assert_eq!(recorder.deadline(), Some(2 * RUNS_DELAY_MS));
        assert_eq!(recorder.take(at(2 * RUNS_DELAY_MS), false).line_count(), 100);
        assert_eq!(recorder.deadline(), None);
    }

    #[test]
    fn nothing_is_due_once_the_last_task_is_charged() {
        let mut recorder = Recorder::default();
        let task = |ended_at| Fact::Reservation(Owner::default(), Reservation { ended_at, ..Reservation::default() });
        recorder.observe(task(None), at(0));
        assert_eq!(recorder.take(at(HOURS_DELAY_MS), false).line_count(), 1);
        assert_eq!(recorder.deadline(), Some(HOURS_DELAY_MS + HOURS_INTERVAL_MS));

        recorder.observe(task(Some(40_000)), at(40_000));
        assert_eq!(recorder.take(at(40_000 + HOURS_DELAY_MS), false).line_count(), 1);
        assert_eq!(recorder.deadline(), None);
    }

    #[test]
    fn a_broken_disk_costs_bounded_memory_and_the_loss_is_known() {
        let mut recorder = Recorder::default();
        (0..=LINES_MAX).for_each(|_| recorder.observe(run(), at(0)));
        let batch = recorder.take(at(10), false);
        recorder.put_back(batch, at(10));
        assert_eq!(recorder.unwritten(at(10)).line_count(), 0);
        assert_eq!(recorder.lost_at(), Some(10));
    }
}
