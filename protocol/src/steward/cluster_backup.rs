//! Decides when the cluster's next backup is due, and which machine takes it.
//!
//! Every peer computes the same answer from the ledger. If two peers disagree about which machines are alive, both may
//! take a backup, which is harmless.

use std::cmp::Reverse;

use rialto_primitives::Backoff;

use super::cron::next_run;
use crate::base::ids::{PeerId, rendezvous};
use crate::base::order::OrderBy;
use crate::ledger::index::cluster_backups::ClusterBackups;
use crate::model::cluster_backup::{ClusterBackupPolicy, Failure, Runs, Success};

/// The delay after a failure.
const RETRY: Backoff = Backoff::from_ms(15_000, 3_600_000);
/// How long after its scheduled time a backup is overdue, in ms.
const OVERDUE_MS: u64 = 3_600_000;
/// A result that is further ahead of the clock does not count, or one wrong clock could suspend the backups.
const AHEAD_MS_MAX: u64 = 600_000;

/// The backups to the current target, at one moment.
pub(crate) struct History<'a> {
    pub policy: &'a ClusterBackupPolicy,
    pub since: u64,
    all: &'a ClusterBackups,
    now: u64,
}

impl<'a> History<'a> {
    /// `None` unless backups are scheduled.
    pub fn of(all: &'a ClusterBackups, now: u64) -> Option<Self> {
        let setting = all.setting()?;
        Some(Self { policy: setting.policy.as_ref()?, since: setting.since, all, now })
    }

    fn runs(&self) -> impl Iterator<Item = (PeerId, &'a Runs)> + use<'a> {
        let since = self.since;
        self.all.runs.iter().filter(move |(_, runs)| runs.since == since).map(|(owner, runs)| (*owner, runs))
    }

    fn is_past(&self, at: u64) -> bool {
        at <= self.now.saturating_add(AHEAD_MS_MAX)
    }

    pub fn last_success(&self) -> Option<(PeerId, &'a Success)> {
        let all = self.runs().filter_map(|(owner, runs)| Some((owner, runs.success.as_ref()?)));
        all.filter(|(_, success)| self.is_past(success.began_at)).max_by_key(|(_, success)| success.began_at)
    }

    /// Each machine's failure since the last success, oldest first.
    pub fn failures(&self) -> Vec<(PeerId, &'a Failure)> {
        let succeeded = self.last_success().map(|(_, success)| success.began_at);
        let mut all: Vec<_> = self.runs().filter_map(|(owner, runs)| Some((owner, runs.failure.as_ref()?))).collect();
        all.retain(|(_, failure)| Some(failure.at) > succeeded && self.is_past(failure.at));
        all.order_by_key(|(_, failure)| failure.at);
        all
    }

    /// The number of the latest request for an immediate backup.
    pub fn requested(&self) -> u64 {
        self.runs().map(|(_, runs)| runs.requested.max(runs.served)).max().unwrap_or(0)
    }

    /// Whether no run has ended that began after that request.
    pub fn is_requested(&self) -> bool {
        self.requested() > self.runs().map(|(_, runs)| runs.served).max().unwrap_or(0)
    }

    /// The machine that is taking a backup.
    pub fn running_on(&self, is_alive: impl Fn(&PeerId) -> bool) -> Option<PeerId> {
        self.runs().find(|(owner, runs)| runs.running.is_some() && is_alive(owner)).map(|(owner, _)| owner)
    }

    /// The first scheduled time that no backup has covered.
    pub fn scheduled(&self) -> Option<u64> {
        let last = self.last_success().map_or(self.since, |(_, success)| success.began_at);
        self.next_after(last)
    }

    /// The first scheduled time after a result. One that counts may be ahead of the clock, and it hides the later ones.
    /// If the schedule ignored it, a backup would be due again after each.
    fn next_after(&self, at: u64) -> Option<u64> {
        let now = if self.is_past(at) { self.now.max(at) } else { self.now };
        next_run(&self.policy.schedule, at, now)
    }

    pub fn is_overdue(&self) -> bool {
        self.scheduled().is_some_and(|at| at.saturating_add(OVERDUE_MS) < self.now)
    }

    /// When the next run should begin.
    pub fn due(&self) -> Option<u64> {
        if self.is_requested() {
            return Some(self.now);
        }
        let failures = self.failures();
        let Some((_, last)) = failures.last() else { return self.scheduled() };
        let retry = retry_at(failures.iter().map(|(_, failure)| *failure));
        Some(self.next_after(last.at).map_or(retry, |scheduled| scheduled.min(retry)))
    }

    /// The machine for the next run. The last successful one stays. One that fails
    /// passes its turn on, because it may be the only one that lacks restic or a route to the target.
    pub fn runner(&self, candidates: impl Iterator<Item = PeerId>) -> Option<PeerId> {
        let (failures, last) = (self.failures(), self.last_success().map(|(owner, _)| owner));
        candidates.min_by_key(|peer| {
            let failed = failures.iter().find(|(owner, _)| owner == peer).map(|(_, failure)| failure.at);
            (failed, Some(*peer) != last, Reverse(rendezvous(self.since, peer.ring())), *peer)
        })
    }
}

/// The time of the next attempt after these failures of different machines, or 0 without any.
pub(crate) fn retry_at<'a>(failures: impl Iterator<Item = &'a Failure>) -> u64 {
    let (last, count) =
        failures.fold((0, 0_u32), |(last, count), one| (one.at.max(last), count.saturating_add(one.count)));
    count.checked_sub(1).map_or(0, |earlier| last.saturating_add(RETRY.delay_ms(earlier)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::cluster_backup::{Running, Setting};

    const HOUR: u64 = 3_600_000;
    const SINCE: u64 = 500_000 * HOUR + 1;
    const PEERS: [PeerId; 3] = [PeerId([1; 32]), PeerId([2; 32]), PeerId([3; 32])];

    fn hourly() -> ClusterBackups {
        let policy = build!(ClusterBackupPolicy { schedule: "@hourly".into(), ..ClusterBackupPolicy::default() });
        let settings =
            [(PEERS[0], Setting { policy: Some(policy), version: 1, since: SINCE, restored_from: None })].into();
        ClusterBackups { settings, ..ClusterBackups::default() }
    }

    fn runs(all: &mut ClusterBackups, peer: PeerId) -> &mut Runs {
        all.runs.entry(peer).or_insert(Runs { since: SINCE, ..Runs::default() })
    }

    fn success(began_at: u64) -> Option<Success> {
        Some(Success { began_at, ..Success::default() })
    }

    fn at(all: &ClusterBackups, now: u64) -> History<'_> {
        History::of(all, now).unwrap()
    }

    #[test]
    fn a_backup_is_due_once_for_all_missed_times() {
        let (mut all, first) = (hourly(), SINCE - 1 + HOUR);
        assert_eq!((at(&all, SINCE).due(), at(&all, first + HOUR).is_overdue()), (Some(first), false));
        let late = first + 5 * HOUR + 7;
        assert!(at(&all, late).due().unwrap() <= late && at(&all, late).is_overdue());
        runs(&mut all, PEERS[1]).success = success(late);
        assert_eq!((at(&all, late).due(), at(&all, late).is_overdue()), (Some(first + 6 * HOUR), false));
    }

    #[test]
    fn results_from_the_future_or_for_another_target_do_not_count() {
        let (mut all, now) = (hourly(), SINCE + 2 * HOUR);
        runs(&mut all, PEERS[0]).success = success(now + 1_000 * HOUR);
        *runs(&mut all, PEERS[1]) = Runs { since: 1, success: success(now), ..Runs::default() };
        assert!(at(&all, now).last_success().is_none() && at(&all, now).due().unwrap() <= now);
        all.settings.insert(PEERS[1], Setting { version: 2, ..Setting::default() });
        assert!(History::of(&all, now).is_none());
    }

    #[test]
    fn a_result_that_is_minutes_ahead_does_not_make_one_backup_follow_another() {
        let mut all = hourly();
        let now = SINCE + 2 * HOUR;
        runs(&mut all, PEERS[0]).success = success(now + AHEAD_MS_MAX / 2);
        runs(&mut all, PEERS[1]).success = success(now);
        assert_eq!(at(&all, now).due(), Some(now - 1 + HOUR));
    }

    #[test]
    fn failures_pass_the_turn_on_with_growing_delays() {
        let (mut all, mut now) = (hourly(), SINCE + HOUR);
        runs(&mut all, PEERS[2]).success = success(SINCE);
        let (mut runners, mut delays) = (Vec::new(), Vec::new());
        for _ in 0..12 {
            let runner = at(&all, now).runner(PEERS.into_iter()).unwrap();
            let own = runs(&mut all, runner);
            own.failure = Some(Failure::after(own.failure.as_ref(), now, "no route"));
            let due = at(&all, now).due().unwrap();
            runners.push(runner);
            delays.push(due - std::mem::replace(&mut now, due));
        }
        assert!(runners[0] == PEERS[2] && PEERS.iter().all(|peer| runners[..3].contains(peer)), "{runners:?}");
        assert!(delays[..3] == [15_000, 30_000, 60_000] && delays[11] == HOUR, "{delays:?}");
        runs(&mut all, PEERS[0]).success = success(now);
        assert_eq!((at(&all, now).failures().len(), at(&all, now).runner(PEERS.into_iter())), (0, Some(PEERS[0])));
    }

    #[test]
    fn a_request_outlasts_the_machine_that_began_to_serve_it() {
        let mut all = hourly();
        runs(&mut all, PEERS[0]).requested = 1;
        runs(&mut all, PEERS[1]).running = Some(Running { began_at: SINCE, serves: 1 });
        assert_eq!(at(&all, SINCE).running_on(|_| true), Some(PEERS[1]));
        assert_eq!((at(&all, SINCE).running_on(|peer| *peer != PEERS[1]), at(&all, SINCE).due()), (None, Some(SINCE)));
        runs(&mut all, PEERS[2]).served = 1;
        assert!(!at(&all, SINCE).is_requested());
    }
}
