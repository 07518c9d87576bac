//! Decides when the daemon gets a report. Each becomes a ledger record, so small changes wait or are left out.

use std::time::{Duration, Instant};

use rialto_data::model::copies::{Contact, CopyReport, Room};

use super::identity::Fingerprint;

/// The minimum time before a report in which only amounts have changed.
const AMOUNTS_PAUSE: Duration = Duration::from_secs(3);
/// The smallest change of a number of bytes that is reported.
const BYTES_MIN: u64 = 1 << 20;
/// From this use of the space or the inodes on, each percent is reported. The growth and the warnings lie above it.
const WATCHED_PERCENT: u8 = 75;

#[derive(Default)]
pub(super) struct Reports {
    /// `None` until the state machine has reported.
    state: Option<CopyReport>,
    fingerprint: Fingerprint,
    pub used: u64,
    pub room: Room,
    pub has_sqlite_wal: bool,
    pub needs_repair: bool,
    pub awaits_growth: bool,
    pub has_failed_to_grow: bool,
    pub grows_only_unused: bool,
    sent: Option<(CopyReport, Instant)>,
}

impl Reports {
    pub fn set_fingerprint(&mut self, fingerprint: Fingerprint) {
        self.fingerprint = fingerprint;
    }

    pub fn set_state(&mut self, state: CopyReport) {
        self.state = Some(state);
    }

    pub fn state(&self) -> Option<&CopyReport> {
        self.state.as_ref()
    }

    /// A new daemon needs the report again.
    pub fn forget_sent(&mut self) {
        self.sent = None;
    }

    /// Returns the report if it is due.
    pub fn take(&mut self, now: Instant) -> Option<CopyReport> {
        let mut report = self.state.clone()?;
        report.contact.insert(Contact::default()).fingerprint = self.fingerprint;
        (report.used, report.has_sqlite_wal) = (self.used, self.has_sqlite_wal);
        report.room = self.room;
        report.needs_repair = self.needs_repair;
        report.awaits_growth = self.awaits_growth;
        report.has_failed_to_grow = self.has_failed_to_grow;
        report.grows_only_unused = self.grows_only_unused;
        if let Some((sent, at)) = &self.sent {
            let with_old_amounts = with_amounts_of(sent, report.clone());
            let is_due = now.duration_since(*at) >= AMOUNTS_PAUSE && have_amounts_moved(sent, &report);
            if with_old_amounts == *sent && !is_due {
                return None;
            }
        }
        self.sent = Some((report.clone(), now));
        Some(report)
    }
}

/// The end of a scrub is no mere amount.
fn with_amounts_of(old: &CopyReport, mut report: CopyReport) -> CopyReport {
    report.used = old.used;
    report.room = old.room;
    for (peer, percent) in &mut report.resyncing {
        *percent = old.resyncing.get(peer).copied().unwrap_or_default();
    }
    report.snapshots.iter_mut().zip(&old.snapshots).for_each(|(new, old)| new.bytes = old.bytes);
    report.scrub.repaired = old.scrub.repaired;
    if report.scrub.percent < 100 {
        report.scrub.percent = old.scrub.percent;
    }
    report
}

fn have_amounts_moved(old: &CopyReport, new: &CopyReport) -> bool {
    // A volume grows at 80% use, so the error stays below one percent of its size.
    let differ = |old: u64, now: u64| old.abs_diff(now) >= (old / 16).min(new.size / 100).max(BYTES_MIN);
    let matters = |old: u8, now: u8| old != now && old.max(now) >= WATCHED_PERCENT;
    differ(old.used, new.used)
        || differ(old.room.bytes, new.room.bytes)
        || matters(old.room.bytes_percent, new.room.bytes_percent)
        || matters(old.room.inodes_percent, new.room.inodes_percent)
        || old.snapshots.iter().zip(&new.snapshots).any(|(old, new)| differ(old.bytes, new.bytes))
        || (&old.resyncing, old.scrub) != (&new.resyncing, new.scrub)
}

#[cfg(test)]
mod tests {
    use rialto_data::base::ids::PeerId;

    use super::*;

    #[test]
    fn changes_of_state_are_reported_at_once_and_amounts_only_when_they_have_moved() {
        let (mut reports, mut state, start) = (Reports::default(), CopyReport::default(), Instant::now());
        let after = |pauses: u32| start + AMOUNTS_PAUSE * pauses;
        assert_eq!(reports.take(start), None, "nothing is known yet");
        (state.size, reports.used) = (10 << 30, 1 << 30);
        reports.set_state(state.clone());
        assert!(reports.take(start).is_some());

        reports.used += 2 << 20;
        assert_eq!(reports.take(after(10)), None, "a database's daily noise");
        reports.used += 100 << 20;
        assert_eq!(reports.take(start), None);
        assert_eq!(reports.take(after(1)).unwrap().used, reports.used);

        for (percent, at, is_due) in [(0, 1, true), (5, 1, false), (6, 2, true), (6, 9, false)] {
            state.resyncing.insert(PeerId([1; 32]), percent);
            reports.set_state(state.clone());
            assert_eq!(reports.take(after(at)).is_some(), is_due, "{percent}% after {at} pauses");
        }
        for (percent, at, is_due) in [(60, 3, false), (80, 3, true), (81, 3, false), (81, 4, true), (9, 5, true)] {
            reports.room.inodes_percent = percent;
            assert_eq!(reports.take(after(at)).is_some(), is_due, "{percent}% of the inodes after {at} pauses");
        }
        reports.room.bytes += 1 << 30;
        assert!(reports.take(after(6)).is_some(), "the file system has grown");
        reports.forget_sent();
        assert!(reports.take(after(9)).is_some());
    }
}
