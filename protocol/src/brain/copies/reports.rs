//! Publishes the reports of a copy in its record, and describes their changes for the event log.
//!
//! Every peer stores each version of a record. Amounts and percentages change all the time, so they are published only
//! when they have changed noticeably, and at a limited rate.

use super::{OwnCopy, Review};
use crate::base::ids::{PeerId, VolumeId};
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::model::copies::{CopyReport, Fault, Role, Room};
use crate::model::copy_records::CopyRecord;
use crate::model::register::Register;

/// The minimum interval between records that only update amounts, in ms.
const AMOUNTS_MS: u64 = 3_000;
/// An amount has changed noticeably if it differs by more than this part of itself, and by more than these bytes.
const NOTICEABLE_PART: u64 = 32;
const NOTICEABLE_BYTES: u64 = 1 << 20;

impl OwnCopy {
    /// Publishes the latest report if that is due. Returns what has happened to the volume since the last one.
    pub(super) fn publish(&mut self, env: &mut Env, review: &mut Review, id: &VolumeId) -> Vec<String> {
        let Some(before) = volumes::own_copy(env, id).cloned() else { return Vec::new() };
        let report = self.current_report(env, &before.report);
        let is_due = without_amounts(&report) != without_amounts(&before.report)
            || has_new_amounts(&before.report, &report) && review.is_due(env, self.published_ms + AMOUNTS_MS);
        if !is_due {
            return Vec::new();
        }
        let primary = env.state.index().volumes.copies.get(id).map(|block| block.primary());
        let former = primary.into_iter().chain(before.layout.author).find(|peer| *peer != env.cx.me());
        let happenings = describe(env, &before.report, &report, former, before.layout.grows);
        self.published_ms = env.cx.now().ms;
        let was_formatted = before.was_formatted || report.is_formatted;
        volumes::write_copy(env, id, &CopyRecord { report, was_formatted, ..before });
        happenings
    }

    /// The copy's state. A copy that has not reported since the peer started has no process.
    fn current_report(&self, env: &Env, published: &CopyReport) -> CopyReport {
        let mut report = self.report.clone().unwrap_or_else(|| {
            build!(CopyReport {
                role: if published.role == Role::Deleted { Role::Deleted } else { Role::Waiting },
                is_mounted: false,
                resyncing: Default::default(),
                silent: Default::default(),
                blocked: None,
                ..published.clone()
            })
        });
        // A process that has just started, or has lost its files, must not take back what it has published.
        let age = |register: &Option<Register>| register.as_ref().map(|one| (one.epoch, one.version));
        if age(&report.register) < age(&published.register) {
            report.register.clone_from(&published.register);
        }
        report.contact = report.contact.or(published.contact);
        if env.changed_hardware().is_some() {
            report.fault = Some(Fault::Failed("its machine's hardware changed and is not confirmed".into()));
        }
        report
    }
}

fn without_amounts(report: &CopyReport) -> CopyReport {
    let mut report = report.clone();
    report.used = 0;
    report.room = Room::default();
    report.resyncing.values_mut().for_each(|percent| *percent = 0);
    report.snapshots.iter_mut().for_each(|snapshot| snapshot.bytes = 0);
    if report.scrub.percent < 100 {
        report.scrub.percent = 0;
    }
    (report.scrub.repaired, report.scrub.damaged) = (report.scrub.repaired.min(1), report.scrub.damaged.min(1));
    report
}

fn has_new_amounts(before: &CopyReport, after: &CopyReport) -> bool {
    let differ = |old: u64, new: u64| old.abs_diff(new) > (old / NOTICEABLE_PART).max(NOTICEABLE_BYTES);
    differ(before.used, after.used)
        || before.snapshots.iter().zip(&after.snapshots).any(|(old, new)| differ(old.bytes, new.bytes))
        || (&before.resyncing, before.scrub, before.room) != (&after.resyncing, after.scrub, after.room)
}

/// The events between two reports of this machine's copy. `former` is the other machine that was the primary.
fn describe(env: &Env, before: &CopyReport, after: &CopyReport, former: Option<PeerId>, doubles: bool) -> Vec<String> {
    let (me, name) = (env.cx.me(), |peer: &PeerId| env.state.machine_name(peer));
    let (mut happenings, here) = (Vec::new(), name(&me));
    if let Some(new) = after.register.as_ref().filter(|register| register.primary == me) {
        let old = before.register.as_ref();
        if let Some(former) = former.filter(|_| old.is_none_or(|old| old.primary != me)) {
            happenings.push(format!("has a new primary: {here} took over from {}", name(&former)));
        }
        if let Some(old) = old {
            let left = old.in_sync.difference(&new.in_sync);
            happenings.extend(left.map(|peer| format!("continues without its copy on {}", name(peer))));
            let joined = new.in_sync.difference(&old.in_sync).filter(|peer| **peer != me);
            happenings.extend(joined.map(|peer| format!("has its copy on {} in sync", name(peer))));
        }
    }
    if after.fault != before.fault {
        happenings.push(match &after.fault {
            #[deny(clippy::wildcard_enum_match_arm)]
            Some(fault) => match fault {
                Fault::DiskFull => format!("cannot use its copy on {here}: the disk is full"),
                Fault::Missing => format!("cannot use its copy on {here}: the files are missing"),
                Fault::Failed(reason) => format!("cannot use its copy on {here}: {reason}"),
                _ => unreachable!(),
            },
            None => format!("can use its copy on {here} again"),
        });
    }
    if after.awaits_growth && !before.awaits_growth {
        let course = match doubles {
            true => "restarts its tasks once it is nearly full",
            false => "keeps its old size until all its tasks have stopped",
        };
        happenings.push(format!("{course}, as {here} cannot grow it in use"));
    }
    let (old, new) = (before.scrub, after.scrub);
    let has_ended = new.percent == 100 && (old.percent < 100 || old.began_at != new.began_at) && new.began_at > 0;
    if has_ended {
        happenings.push(format!("was scrubbed on {here}: {} blocks repaired, {} damaged", new.repaired, new.damaged));
    } else if old.damaged == 0 && new.damaged > 0 {
        happenings.push(format!("has damaged blocks on {here} that no copy can repair"));
    } else if old.repaired == 0 && new.repaired > 0 {
        happenings.push(format!("had damaged blocks on {here}, which another copy has repaired"));
    }
    happenings
}
