//! What the copy reports to its machine's brain.

use rialto_data::model::copies::{BlockSnapshot, CopyReport, Fault, Intent, Role};

use crate::mirror::Trouble;
use crate::roles::Plan;
use crate::store::Disk;
use crate::{Mirror, Output};

/// How often the snapshots' disk space is measured.
const MEASURE_MS: u64 = 10_000;
/// An in-sync copy is reported as silent after this long.
const SILENT_MS: u64 = 2_000;

#[derive(Default)]
pub(crate) struct Reported {
    last: Option<CopyReport>,
    snapshots: Vec<BlockSnapshot>,
    measure_at: u64,
}

impl<D: Disk> Mirror<D> {
    /// Emits the report if it has changed.
    pub(crate) fn report(&mut self) {
        self.measure_snapshots();
        let mut report = CopyReport::default();
        report.register.clone_from(&self.saved.register);
        report.role = match (self.ended, &self.primary, &self.following) {
            (Some(role), ..) => role,
            (None, Some(_), _) => Role::Primary,
            (None, None, Some(_)) => Role::Secondary,
            (None, None, None) => Role::Waiting,
        };
        report.is_formatted = self.saved.has_data();
        report.is_inconsistent = self.saved.is_inconsistent;
        report.is_mounted = self.is_serving();
        if let (Some(primary), Some(known)) = (&self.primary, &self.saved.register) {
            let behind = self.streams().filter(|(peer, stream)| stream.flushed == 0 || !known.in_sync.contains(peer));
            report.resyncing = behind.map(|(peer, stream)| (peer, stream.percent())).collect();
            let silent =
                primary.required.iter().filter(|(peer, at)| self.now - **at >= self.wait_ms(**peer, SILENT_MS, 12));
            let silent = silent.map(|(peer, _)| *peer).filter(|peer| known.in_sync.contains(peer));
            report.silent = silent.filter(|peer| !report.resyncing.contains_key(peer)).collect();
        }
        report.blocked = self.obstacle(!report.silent.is_empty());
        report.fault = self.trouble.as_ref().map(|trouble| match trouble {
            Trouble::Full { .. } => Fault::DiskFull,
            Trouble::Stalled => Fault::Failed("the disk has not answered for a minute".into()),
            Trouble::Failed(message) => Fault::Failed(message.clone()),
        });
        report.size = self.store.size();
        report.snapshots.clone_from(&self.reported.snapshots);
        report.scrub = self.saved.scrub;
        if self.reported.last.as_ref() != Some(&report) {
            self.reported.last = Some(report.clone());
            self.out.push(Output::Report(Box::new(report)));
        }
    }

    fn measure_snapshots(&mut self) {
        let ids = self.store.snapshots().into_iter().map(|snapshot| snapshot.id);
        let has_changed = !ids.eq(self.reported.snapshots.iter().map(|snapshot| snapshot.id));
        if (has_changed || self.now >= self.reported.measure_at) && !self.has_failed() {
            self.reported.measure_at = self.now + MEASURE_MS;
            if let Ok(snapshots) = self.store.snapshot_reports() {
                self.reported.snapshots = snapshots;
            }
        }
    }

    /// Why flushes wait, or why the copy has not done what it should.
    fn obstacle(&self, has_silent: bool) -> Option<String> {
        if self.is_leaving() {
            return None;
        }
        let plan = self.plan();
        let is_named = self.saved.register.as_ref().is_some_and(|known| known.primary == self.me);
        let needs_register = match (&plan, &self.primary) {
            (_, Some(_)) => has_silent || self.is_handing_over(),
            (Plan::Stay, None) => self.register.group().is_none() && (is_named || self.order.intent != Intent::Keep),
            (_, None) => true,
        };
        if needs_register && self.register.is_unavailable(self.now, self.order.round_trip_ms) {
            return Some("the lock group has no quorum; start its machines, or see `rialto locks`".into());
        }
        match (plan, &self.primary) {
            // A live primary only waits for a new lock group once it must remove a copy.
            (Plan::Wait(_), Some(_)) if self.may_be_rolled_back() && !has_silent => None,
            (Plan::Wait(reason), _) => Some(reason.into()),
            (_, None) => None,
            (_, Some(primary)) => {
                if self.lacks_copies() || has_silent && self.is_at_min_copies() {
                    Some(format!("fewer than min_copies ({}) copies are in sync and answer", self.order.min_copies))
                } else if let Some((_, error)) = &primary.failed_growth {
                    Some(format!("the volume cannot grow: {error}"))
                } else if self.links.has_met_stranger {
                    Some("another copy runs an incompatible version; restart the volume's tasks".into())
                } else {
                    self.front.error.clone()
                }
            }
        }
    }

    fn is_at_min_copies(&self) -> bool {
        self.saved.register.as_ref().is_some_and(|known| known.in_sync.len() <= self.order.min_copies.into())
    }
}
