//! Decides when a volume gets its next scheduled snapshot, and which ones its retention deletes.
//!
//! Both follow from the snapshots that exist, so a restarted peer or a new primary continues the schedule. Times are in
//! ms since the Unix epoch.

use super::cron::{LATE_MS, next_run};
use crate::model::protection::SnapshotPolicy;
use crate::model::snapshots::{Origin, REPLACED_HOURS, Snapshot};

/// A failed snapshot is repeated after this long, unless its schedule comes first. Each attempt can pause tasks.
const RETRY_MS: u64 = 3_600_000;

/// A time from a clock that was ahead must neither delay a snapshot nor displace a newer one.
fn is_past(at: u64, now: u64) -> bool {
    at <= now.saturating_add(LATE_MS)
}

fn scheduled(snapshots: &[Snapshot], now: u64) -> impl Iterator<Item = &Snapshot> {
    snapshots.iter().filter(move |snapshot| snapshot.origin == Origin::Schedule && is_past(snapshot.taken_at, now))
}

/// When the next snapshot is due for a volume that was created at `made_at`, and whose last attempt failed at `failed_at`.
pub fn next_snapshot(
    policy: &SnapshotPolicy,
    snapshots: &[Snapshot],
    (made_at, failed_at): (u64, Option<u64>),
    now: u64,
) -> Option<u64> {
    let times = scheduled(snapshots, now).map(|snapshot| snapshot.taken_at);
    let last = times.chain(Some(made_at).filter(|at| is_past(*at, now))).max().unwrap_or(0);
    match failed_at.filter(|at| *at > last && is_past(*at, now)) {
        Some(at) => next_run(&policy.schedule, at, now).map(|next| next.min(at + RETRY_MS)),
        None => next_run(&policy.schedule, last, now),
    }
}

/// The scheduled snapshots that a policy no longer keeps.
pub fn expired<'a>(policy: &SnapshotPolicy, snapshots: &'a [Snapshot], now: u64) -> Vec<&'a Snapshot> {
    let times: Vec<u64> = scheduled(snapshots, now).map(|snapshot| snapshot.taken_at).collect();
    let judged = scheduled(snapshots, now).zip(policy.keep.keeps(&times));
    judged.filter_map(|(snapshot, stays)| (!stays).then_some(snapshot)).collect()
}

/// When a snapshot is deleted whatever the volume's policy.
pub fn lapses_at(snapshot: &Snapshot) -> Option<u64> {
    (snapshot.origin == Origin::Restore).then(|| snapshot.taken_at.saturating_add(REPLACED_HOURS * 3_600_000))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::protection::Retention;

    const HOUR: u64 = 3_600_000;
    const NOW: u64 = 60 * HOUR;

    fn daily() -> SnapshotPolicy {
        build!(SnapshotPolicy { schedule: "@daily".into(), keep: Retention::of_last(1) })
    }

    fn at(hour: u64, origin: Origin) -> Snapshot {
        Snapshot::new(hour as u32, hour * HOUR, origin)
    }

    #[test]
    fn the_schedule_continues_from_its_own_last_snapshot() {
        let next = |snapshots: &[Snapshot], made: u64, failed: Option<u64>| {
            next_snapshot(&daily(), snapshots, (made * HOUR, failed.map(|hour| hour * HOUR)), NOW).unwrap() / HOUR
        };
        assert_eq!(next(&[], 50, None), 72, "a new volume waits");
        assert_eq!(next(&[at(59, Origin::Request), at(900, Origin::Schedule)], 1, None), 24);
        assert_eq!(next(&[at(49, Origin::Schedule)], 900, Some(48)), 72);
        assert_eq!(next(&[at(24, Origin::Schedule)], 1, Some(60)), 61, "a failure is repeated, but not at once");
    }

    #[test]
    fn only_replaced_data_lapses_and_no_policy_deletes_it_earlier() {
        let all = [at(1, Origin::Restore), at(2, Origin::Request), at(3, Origin::Schedule)];
        assert_eq!(all.each_ref().map(lapses_at), [Some(25 * HOUR), None, None]);
        assert!(expired(&daily(), &all, NOW).is_empty());
    }

    #[test]
    fn only_old_scheduled_snapshots_expire() {
        let schedule = Origin::Schedule;
        let all =
            [at(1, Origin::Request), at(24, schedule), at(48, schedule), at(50, Origin::Backup), at(900, schedule)];
        assert_eq!(expired(&daily(), &all, NOW), [&all[1]]);
    }
}
