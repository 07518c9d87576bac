//! A secondary's decision to take over from the primary.
//!
//! A failover kills the primary's tasks, so it waits for the tolerance. It is dropped if the machine returns first.
//!
//! The secondaries rank themselves, and each waits for the turns of those before it. An order is always safe: the copy
//! promotes itself only if the register names it as in sync, and only once it no longer hears the primary.
//!
//! A copy that cannot be mounted takes over only as the last one in sync. It then fills another copy, and hands over.

use super::own::Subject;
use super::{Review, SOON_MS};
use crate::brain::env::Env;
use crate::brain::rules::CopyGroup;
use crate::ledger::index::copies::BlockVolume;
use crate::membership::State;
use crate::model::copies::{Intent, Role};
use crate::model::copy_records::CopyRecord;

/// How long a copy waits while it still hears the primary, in ms. Only the daemon is gone then, and it may return.
const PATIENCE_MS: u64 = 30_000;
/// The same after a shutdown, for which the primary may be handing over, in ms.
const SHUTDOWN_MS: u64 = 3_000;
/// How long beyond the tolerance a copy may follow no primary although the primary's record shows no problem, in ms.
/// That machine may hang or be unable to write records.
const ORPHANED_MS: u64 = 5_000;
/// How long each secondary has before the next one tries too, in ms.
const TURN_MS: u64 = 4_000;

/// A secondary's timers. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The epoch whose primary has failed, and since when.
    failed: Option<(u64, u64)>,
    orphaned_ms: Option<u64>,
}

impl Timers {
    /// What this machine's copy should do about the primary. `record` is its record.
    pub(super) fn decide(
        &mut self,
        env: &Env,
        review: &mut Review,
        subject: &Subject<'_>,
        record: &CopyRecord,
    ) -> Intent {
        let (me, now, block) = (env.cx.me(), env.cx.now().ms, subject.block);
        let (epoch, group) = (block.epoch(), CopyGroup::of(env, &subject.demand.ties));
        let patience_ms = self.failure(env, review, &group, block, record);
        if let Some(asked) = record.promotion {
            // A primary that works stops its tasks and hands over.
            let primary = block.copy(&block.primary()).filter(|_| patience_ms.is_none());
            if !primary.is_some_and(|primary| primary.report.is_mounted || primary.switches_to.is_some()) {
                return Intent::Promote { epoch, patience_ms: 0, accept_data_loss: asked.accept_data_loss };
            }
        }
        let Some(patience_ms) = patience_ms.filter(|_| group.pinned_by(block).is_none()) else {
            self.failed = None;
            return Intent::Keep;
        };
        let since_ms = self.failed.filter(|(failed, _)| *failed == epoch).map_or(now, |(_, since_ms)| since_ms);
        self.failed = Some((epoch, since_ms));
        if !env.state.can_mount(&me) && (group.has_able_successor(block) || !block.is_formatted()) {
            return Intent::Keep;
        }
        let turn = group.successors(block).iter().position(|peer| *peer == me);
        match turn.is_some_and(|turn| review.is_due(env, since_ms + turn as u64 * env.wait_for_all_ms(TURN_MS, 16))) {
            true if block.is_formatted() => Intent::Promote { epoch, patience_ms, accept_data_loss: false },
            // The register lets a copy finish a creation only if the volume has never been mounted.
            true => Intent::Create,
            false => Intent::Keep,
        }
    }

    /// If the primary has failed, returns how long this copy should wait while it still hears it, in ms.
    fn failure(
        &mut self,
        env: &Env,
        review: &mut Review,
        group: &CopyGroup<'_>,
        block: &BlockVolume,
        record: &CopyRecord,
    ) -> Option<u64> {
        let (me, now, primary, members) = (env.cx.me(), env.cx.now().ms, block.primary(), env.peers.members());
        let report = block.copy(&primary).map(|record| &record.report);
        let is_unaware = report.is_some_and(|one| one.is_mounted && one.blocked.is_none() && !one.silent.contains(&me));
        let is_orphaned = is_unaware && record.report.role == Role::Waiting && block.is_usable(&me);
        self.orphaned_ms = is_orphaned.then(|| self.orphaned_ms.unwrap_or(now));
        if env.state.index().departed.contains_key(&primary) || report.is_some_and(|report| report.fault.is_some()) {
            return Some(0);
        }
        if env.state.is_switched_off(&primary) && !env.state.is_draining(&me) {
            if !group.runs_on(&primary) {
                // Whole seconds keep the order from changing with each sample, which would restart the wait.
                return Some(env.wait_for_all_ms(SHUTDOWN_MS, 12) / 1_000 * 1_000);
            }
            review.by(now + SOON_MS);
        }
        let down_ms = members.since(&primary).filter(|_| members.state(&primary) == State::Down);
        let is_gone = down_ms.is_some_and(|down_ms| {
            review.is_due(env, down_ms.saturating_add(group.lost_after_ms(env.patience_ms(&primary))))
        });
        let is_abandoned = self.orphaned_ms.is_some_and(|since_ms| {
            let wait_ms = group.lost_after_ms(env.tolerance().machine_ms).saturating_add(ORPHANED_MS);
            review.is_due(env, since_ms.saturating_add(wait_ms.max(env.wait_for_all_ms(ORPHANED_MS, 48))))
        });

        // A primary that cannot mount the volume hands over within the patience, unless its peer is older.
        let is_stranded = !env.state.can_mount(&primary) && report.is_some_and(|report| !report.is_mounted);
        let could_serve = env.state.can_mount(&me) && (block.is_usable(&me) || !block.is_formatted());
        (is_gone || is_abandoned || (is_stranded && could_serve)).then_some(PATIENCE_MS)
    }
}
