//! Moves a service to its current revision: sums up the claims for a step of the rollout, and adds that step to the
//! plan. While the revision may not spread, lost tasks are restored at their old one.

use std::collections::BTreeMap;

use super::{ClusterState, Count, Pass, Plan, Work};
use crate::ledger::index::ClaimEntry;
use crate::membership::Loss;
use crate::model::rollout::Progress;
use crate::model::{Claim, ClaimState};
use crate::steward::array;
use crate::steward::rollout::{self, RolloutInput};
use crate::steward::slot::{Outdated, did_well, has_worked, loss_of, restore, serves, was_up_as};
use crate::wire::StopReason;
use crate::wire::market::Slot;

/// The number of consecutive attempts after which a new revision counts as bad when no old task is left. With back-off,
/// this takes about 25 s.
const TRIES: u32 = 9;

/// A count for each revision.
type ByRevision = BTreeMap<u64, u32>;

/// How far the current revision has come in the service's own slots.
#[derive(Default)]
struct Tally {
    /// The slots with a live claim of the current revision.
    updated: u32,
    /// The slots in which a task of the current revision has failed. Always 0 for a batch service.
    failed: u32,
    /// The live claims of other revisions.
    older: ByRevision,
    /// Those of them that serve in one of the service's own slots.
    older_serving: ByRevision,
}

impl<C: ClusterState> Pass<'_, C> {
    /// Advances the rollout of a newer revision over the service's own slots, `own`.
    pub(super) fn roll_out(&self, own: &[String], count: Count, outdated: Vec<Outdated>, plan: &mut Plan) {
        let Work { spec, revision, order, progress, watch, .. } = *self.work;
        plan.progress = progress.cloned();
        plan.watch = watch;

        if self.work.gate.is_some() {
            self.wait_for_dependency(own, count, outdated, plan);
            return;
        }

        // With nothing to replace and no rollout under way, one begins only for a revision that keeps failing after all
        // the old tasks were lost.
        let mut gone = None;
        if outdated.is_empty() && !progress.is_some_and(Progress::is_on) {
            if count.serving == 0 {
                gone = self.lost_revision(own);
            }
            if gone.is_none() {
                plan.watch.nothing_leaves();
                return;
            }
        }

        let wanted = if own.is_empty() {
            displaced(&outdated).count() as u32
        } else {
            own.len() as u32 - count.finished - count.turns
        };
        let Tally { updated, failed, older, older_serving } = self.tally(own, &outdated);
        let whole = older_serving.into_iter().find(|(_, serving)| *serving > 0 && *serving >= wanted);
        // Slots that a quota withholds may never run, so the rollout covers only the others.
        let withheld = self.withheld_by_quota(own);
        // These slots have the new revision or are about to get it.
        let changed = (wanted as usize).saturating_sub(outdated.len() + plan.missing.len());

        let input = RolloutInput {
            now: self.now,
            spec,
            revision,
            wanted: wanted.saturating_sub(withheld),
            serving: count.serving,
            moving: count.moving.saturating_sub(withheld),
            updated,
            failed,
            older: most_common(older),
            gone,
            whole: whole.map(|(revision, _)| revision),
            outdated,
            order,
            progress,
            watch,
        };
        let step = rollout::monitored_step(input, self.readiness, self.probation(own), &mut plan.prepare);

        plan.stop.extend(step.stop);
        if let Some(due_ms) = step.look_ms {
            plan.look(due_ms);
        }
        plan.progress = step.progress;
        plan.watch = step.watch;
        plan.revert = step.revert;

        // A task that leaves a draining machine gets the revision that a lost one would get, so it is added before the
        // restoring. A task that the rollout starts always gets the new revision, so it is added afterwards.
        plan.missing.extend(step.follow);
        if let Some((former, new_limit)) = step.restore {
            self.restore_former(former, (new_limit as usize).saturating_sub(changed), plan);
        }
        plan.missing.extend(step.start);
    }

    /// Plans for a revision that cannot start yet, and so replaces nothing. Running tasks continue, and lost ones are
    /// restored at their old revision.
    fn wait_for_dependency(&self, own: &[String], count: Count, mut outdated: Vec<Outdated>, plan: &mut Plan) {
        let Work { spec, revision, watch, .. } = *self.work;
        plan.gated = true;

        // Tasks leave draining machines as at other times. A step without other tasks or progress does nothing else.
        outdated.retain(|task| task.why == StopReason::Draining);
        let input = RolloutInput {
            now: self.now,
            spec,
            revision,
            wanted: (own.len() as u32).saturating_sub(count.finished + count.turns),
            serving: count.serving,
            moving: count.moving,
            updated: 0,
            failed: 0,
            older: None,
            gone: None,
            whole: None,
            outdated,
            order: None,
            progress: None,
            watch,
        };
        let step = rollout::step_with(input, self.readiness, &mut plan.prepare);

        plan.stop.extend(step.stop);
        if let Some(due_ms) = step.look_ms {
            plan.look(due_ms);
        }
        plan.watch = step.watch;

        // A successor gets the revision of the task that it follows, as the replacement of a lost task does.
        plan.missing.extend(step.follow);

        if !spec.is_batch() && !spec.gang {
            let mut revisions = ByRevision::new();
            for revision in plan.missing.iter().filter_map(|slot| self.last_revision(slot)) {
                *revisions.entry(revision).or_default() += 1;
            }

            // Restore the most common revision first. Any others follow in later passes.
            if let Some(former) = most_common(revisions) {
                let lost = plan.missing.extract_if(.., |slot| self.last_revision(slot) == Some(former)).collect();
                restore(self.now, former, lost, self.claims, plan);
            }
        }
    }

    /// Counts the claims of the service's own slots, and those of displaced tasks, by revision.
    fn tally(&self, own: &[String], outdated: &[Outdated]) -> Tally {
        let Work { spec, revision, order, progress, .. } = *self.work;
        let is_rollback = rollout::is_rollback(spec, revision, order, progress);
        let began = rollout::began(progress, revision, self.now);

        let mut tally = Tally::default();
        for entries in own.iter().filter_map(|slot| self.claims.get(slot)) {
            // A lost machine's claim stays `running` forever, so it counts only until a later attempt exists.
            let last_attempt = entries.iter().map(|entry| entry.claim.attempt).max();
            let is_live = |entry: &ClaimEntry| {
                !entry.claim.state.has_ended() && (Some(entry.claim.attempt) == last_attempt || !self.is_lost(entry))
            };

            if entries.iter().any(|entry| is_live(entry) && entry.claim.revision == revision) {
                tally.updated += 1;
            }
            let is_lost = |entry: &ClaimEntry| self.is_lost(entry);
            if !spec.is_batch()
                && rollout::any_failed_with(self.now, spec, is_rollback, revision, began, entries, is_lost)
            {
                tally.failed += 1;
            }
            for entry in entries.iter().filter(|entry| is_live(entry) && entry.claim.revision != revision) {
                *tally.older.entry(entry.claim.revision).or_default() += 1;
                if serves(entry) {
                    *tally.older_serving.entry(entry.claim.revision).or_default() += 1;
                }
            }
        }

        for task in displaced(outdated) {
            let mut entries = self.claims.get(&task.slot.slot).into_iter().flatten();
            if let Some(entry) = entries.find(|entry| entry.claim.id == task.claim) {
                *tally.older.entry(entry.claim.revision).or_default() += 1;
            }
        }
        tally
    }

    /// The number of the service's own slots that have no task because of a quota.
    fn withheld_by_quota(&self, own: &[String]) -> u32 {
        let spec = self.work.spec;
        if !self.readiness.at_quota || spec.is_batch() || spec.gang {
            return 0;
        }
        own.iter().filter(|slot| is_unplaced(self.entries(slot))).count() as u32
    }

    /// The previous revision of a service whose tasks were all lost just as it changed.
    ///
    /// No old task is left to replace, but the new revision may still need a rollback. This returns a revision only
    /// once the new one has failed repeatedly and never worked, because after a power failure many things are missing
    /// only briefly.
    fn lost_revision(&self, own: &[String]) -> Option<u64> {
        let Work { spec, revision, progress, .. } = *self.work;
        if progress.is_some_and(|progress| progress.to == revision) || spec.is_batch() || spec.gang {
            return None;
        }

        let last_attempt = |entries: &[ClaimEntry]| entries.iter().map(|entry| entry.claim.attempt).max().unwrap_or(0);
        let mut tries = 0;
        let mut revisions = ByRevision::new();
        for entries in own.iter().filter_map(|slot| self.claims.get(slot)) {
            let (new, old): (Vec<_>, Vec<_>) =
                entries.iter().cloned().partition(|entry| entry.claim.revision == revision);
            if new.iter().any(|entry| !self.is_lost(entry) && did_well(spec, entry)) {
                return None;
            }
            tries = tries.max(last_attempt(&new).saturating_sub(last_attempt(&old)));

            let worked: Vec<ClaimEntry> = old.into_iter().filter(has_worked).collect();
            if let Some(former) = was_up_as(spec, &worked, |entry| self.is_lost(entry)) {
                *revisions.entry(former).or_default() += 1;
            }
        }

        if tries >= TRIES { most_common(revisions) } else { None }
    }

    /// Restores missing slots at the old revision while the rollout is paused or on its canaries. Up to `new_limit` of
    /// them may get the new revision.
    fn restore_former(&self, former: u64, new_limit: usize, plan: &mut Plan) {
        let Work { spec, revision, .. } = *self.work;
        let has_finished = |slot: &Slot| {
            let entries = self.entries(&slot.slot).iter();
            array::last(spec, entries.filter(|entry| entry.claim.revision == former)).is_some()
        };
        let needs_former = |slot: &Slot| {
            if spec.is_batch() || spec.gang {
                // Batch tasks and gangs start at the current revision unless they replace a lost task.
                self.last_revision(slot) == Some(former) && !has_finished(slot)
            } else {
                // Only slots that last ran the new revision keep it, so scaling up cannot bypass the pause.
                self.last_revision(slot) != Some(revision)
            }
        };
        let mut candidates: Vec<Slot> = plan.missing.extract_if(.., |slot| needs_former(slot)).collect();

        // The slots that stay in `missing` get the new revision. The first candidates join them, up to the limit.
        let room = new_limit.saturating_sub(plan.missing.len());
        let restored = candidates.split_off(room.min(candidates.len()));
        plan.missing.append(&mut candidates);

        restore(self.now, former, restored, self.claims, plan);
    }

    /// The revision that an unclaimed slot last ran.
    fn last_revision(&self, slot: &Slot) -> Option<u64> {
        let entries = self.claims.get(&slot.slot)?;
        was_up_as(self.work.spec, entries, |entry| self.is_lost(entry))
    }

    fn is_lost(&self, entry: &ClaimEntry) -> bool {
        loss_of(self.cluster, self.work.spec, &entry.owner) == Loss::Lost
    }
}

/// The outdated tasks whose slot the new revision has taken away.
fn displaced(outdated: &[Outdated]) -> impl Iterator<Item = &Outdated> {
    outdated.iter().filter(|task| task.why == StopReason::Unwanted)
}

/// The revision with the highest count.
fn most_common(counts: ByRevision) -> Option<u64> {
    counts.into_iter().max_by_key(|(_, count)| *count).map(|(revision, _)| revision)
}

/// Whether a slot has no task, and did not lose its last one to a rollout or a failure.
fn is_unplaced(entries: &[ClaimEntry]) -> bool {
    let claims = || entries.iter().map(|entry| &*entry.claim);
    let was_dropped = |claim: &Claim| {
        claim.state >= ClaimState::Preempted || StopReason::of_claim(claim) == Some(StopReason::Unwanted)
    };

    claims().all(|claim| claim.state.has_ended()) && claims().max_by_key(|claim| claim.attempt).is_none_or(was_dropped)
}
