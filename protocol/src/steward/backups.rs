//! Decides when a volume's next backup starts, and when it is overdue. All times are in ms since the Unix epoch.
//!
//! The decisions depend only on the ledger, so a restarted peer or a new holder continues the schedule.
//!
//! # Invariants
//!
//! - Retention never lets a restored cluster or a re-created volume displace its predecessor's backups at once.

use super::cron::{LATE_MS, next_run};
use crate::model::backup_record::{BackupRecord, Outcome};

const MINUTE_MS: u64 = 60_000;
/// The pause before each retry of a failed run. Together they outlast the lock of a restic that died elsewhere.
const RETRY_PAUSES_MS: [u64; 3] = [MINUTE_MS, 5 * MINUTE_MS, 25 * MINUTE_MS];
/// The age at which a new volume gets its first backup. Its tasks may start and fill it meanwhile.
const SETTLE_MS: u64 = 10_000;
/// A backup is overdue this long after its scheduled time, in addition to the duration of the last one.
const GRACE_MS: u64 = 60 * MINUTE_MS;
/// How long a running attempt keeps a backup from being overdue.
const RUNNING_MS: u64 = 12 * 60 * MINUTE_MS;
/// How long a volume's retention spares the backups of earlier volumes with its name. A volume that started empty by
/// mistake would otherwise displace them.
const PREDECESSORS_MS: u64 = 30 * 24 * 60 * MINUTE_MS;

/// The inputs of the decisions about one volume.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing<'a> {
    pub cron: &'a str,
    pub to: &'a str,
    /// The volume's creation time.
    pub made_at: u64,
    /// Whether a backup can succeed now. Otherwise the first one waits for its scheduled time at most.
    pub is_ready: bool,
    pub record: Option<&'a BackupRecord>,
    pub now: u64,
}

/// The next attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Next {
    pub at: u64,
    pub is_retry: bool,
}

impl Timing<'_> {
    /// One attempt covers all missed times. The first backup and a new target are tried at once. A volume that
    /// succeeds one with backups waits for its schedule, because it may be empty by mistake.
    pub fn next(&self) -> Option<Next> {
        let Some(record) = self.record.filter(|record| record.started_at.saturating_add(LATE_MS) >= self.made_at)
        else {
            let first = (self.is_ready && !self.has_succeeded()).then(|| self.made_at.saturating_add(SETTLE_MS));
            let at = first.into_iter().chain(next_run(self.cron, self.made_at, self.now)).min()?;
            return Some(Next { at, is_retry: false });
        };
        if record.to != self.to {
            return Some(Next { at: self.now, is_retry: false });
        }
        let scheduled = next_run(self.cron, record.started_at.max(self.made_at), self.now)?;
        let failure = record.failure.as_ref().filter(|_| record.outcome == Outcome::Failed);
        let retry = failure.zip(RETRY_PAUSES_MS.get(record.retries as usize)).map(|(one, pause)| one.at + pause);
        Some(match retry {
            Some(at) if at.max(self.now) < scheduled => Next { at, is_retry: true },
            _ => Next { at: scheduled, is_retry: false },
        })
    }

    fn has_succeeded(&self) -> bool {
        self.record.is_some_and(|record| record.success.is_some())
    }

    /// Whether a backup now would be the first, and come before the volume's first scheduled time.
    pub fn is_early(&self) -> bool {
        !self.has_succeeded() && next_run(self.cron, self.made_at, self.now).is_none_or(|at| self.now < at)
    }

    /// Whether a scheduled backup should exist by now and does not. `is_holder_up` tells whether a running attempt can
    /// still succeed.
    pub fn is_overdue(&self, is_holder_up: bool) -> bool {
        let running = self.record.filter(|record| is_holder_up && record.outcome == Outcome::Running);
        if running.is_some_and(|record| self.now < record.started_at + RUNNING_MS) {
            return false;
        }
        let success = self.record.and_then(|record| record.success.as_ref());
        let (since, took) = success.map_or((0, 0), |one| (one.started_at, one.ended_at.saturating_sub(one.started_at)));
        // The policy may be much younger than the volume.
        let first_at = self.record.map_or(0, |record| record.first_at);
        let due = next_run(self.cron, since.max(self.made_at), self.now);
        due.is_some_and(|due| self.now > due.max(first_at) + GRACE_MS + took)
    }

    /// Whether retention counts only this volume's own backups against each other.
    pub fn spares_predecessors(&self) -> bool {
        self.now < self.made_at.saturating_add(PREDECESSORS_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::backup_record::{BackupEvent, StoredBackup};

    const HOUR: u64 = 60 * MINUTE_MS;
    const DAY: u64 = 24 * HOUR;

    fn timing(record: Option<&BackupRecord>, now: u64) -> Timing<'_> {
        Timing { cron: "@daily", to: "/b", made_at: HOUR, is_ready: false, record, now }
    }

    /// Notes an attempt that takes a second.
    fn attempt(record: &mut BackupRecord, Next { at, is_retry }: Next, succeeds: bool) {
        record.note(BackupEvent::Started { to: "/b".into(), is_retry }, "m1".into(), at);
        let end =
            if succeeds { BackupEvent::Succeeded(StoredBackup::default()) } else { BackupEvent::Failed("x".into()) };
        record.note(end, "m1".into(), at + 1_000);
    }

    #[test]
    fn the_first_backup_is_due_as_soon_as_it_can_succeed() {
        let ready = Timing { is_ready: true, ..timing(None, 2 * HOUR) };
        assert_eq!(ready.next(), Some(Next { at: HOUR + SETTLE_MS, is_retry: false }));
        assert!(ready.is_early() && !Timing { now: DAY, ..ready }.is_early());
        assert_eq!(timing(None, 2 * HOUR).next().unwrap().at, DAY);
    }

    #[test]
    fn a_failed_run_is_retried_three_times_and_then_waits_for_the_schedule() {
        let (mut record, mut next) = (BackupRecord::default(), timing(None, HOUR).next().unwrap());
        let mut minutes = Vec::new();
        for _ in 0..6 {
            minutes.push((next.at - DAY) / MINUTE_MS);
            attempt(&mut record, next, false);
            next = timing(Some(&record), next.at + 1_000).next().unwrap();
        }
        assert_eq!(minutes, [0, 1, 6, 31, 24 * 60, 24 * 60 + 1]);
        attempt(&mut record, next, true);
        assert_eq!(timing(Some(&record), next.at).next(), Some(Next { at: 3 * DAY, is_retry: false }));
        assert!(!record.outcome.is_failing() && record.failure.is_some());
    }

    #[test]
    fn missed_times_and_a_new_target_are_due_but_a_re_created_volume_is_not() {
        let mut record = BackupRecord::default();
        attempt(&mut record, Next { at: DAY, is_retry: false }, true);
        let at = |timing: Timing<'_>| timing.next().unwrap().at;
        assert_eq!(at(timing(Some(&record), 9 * DAY)), 2 * DAY);
        assert_eq!(at(Timing { to: "/other", ..timing(Some(&record), DAY + HOUR) }), DAY + HOUR);
        let successor = Timing { made_at: 9 * DAY + HOUR, is_ready: true, ..timing(Some(&record), 9 * DAY + 2 * HOUR) };
        assert_eq!(at(successor), 10 * DAY);
        assert!(successor.spares_predecessors() && !Timing { now: 40 * DAY, ..successor }.spares_predecessors());

        // A clock that was years ahead does not suspend the schedule.
        attempt(&mut record, Next { at: 900 * DAY, is_retry: false }, false);
        assert_eq!(at(timing(Some(&record), 3 * DAY + HOUR)), 4 * DAY);
    }

    #[test]
    fn a_backup_is_overdue_an_hour_after_its_time_unless_it_is_running() {
        assert!(!timing(None, DAY + HOUR).is_overdue(false) && timing(None, DAY + HOUR + 1).is_overdue(false));
        let mut record = BackupRecord::default();
        attempt(&mut record, Next { at: 9 * DAY, is_retry: false }, false);
        assert!(!timing(Some(&record), 9 * DAY + HOUR).is_overdue(true), "the policy is an hour old");
        attempt(&mut record, Next { at: 10 * DAY, is_retry: false }, true);
        assert!(!timing(Some(&record), 11 * DAY + HOUR).is_overdue(true));
        assert!(timing(Some(&record), 11 * DAY + 2 * HOUR).is_overdue(true));
        record.note(BackupEvent::Started { to: "/b".into(), is_retry: false }, "m1".into(), 11 * DAY);
        let late = timing(Some(&record), 11 * DAY + 5 * HOUR);
        assert!(!late.is_overdue(true) && late.is_overdue(false));
        assert!(Timing { now: 12 * DAY, ..late }.is_overdue(true), "an attempt that hangs hides nothing");
    }
}
