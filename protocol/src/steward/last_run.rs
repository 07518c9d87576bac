//! Finds the result of a schedule's latest run.
//!
//! Scheduled runs have no outcomes in the document, so only their claims show results. Machines therefore keep the
//! claims of the task that decides the latest result, however long the schedule's interval is.

use super::{array, cron};
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::{ClaimState, ServiceSpec};

/// A task that is retried without a limit counts as failed after this many attempts.
const FAILURES: usize = 3;

/// The claim that decides the latest run with a result: a failure if any of its tasks has failed, and else a success.
/// `wall` is the current time in ms since the Unix epoch.
pub(crate) fn last_result<'a>(spec: &ServiceSpec, slots: &'a Slots, wall: u64) -> Option<&'a ClaimEntry> {
    let mut success: Option<(u64, &ClaimEntry)> = None;
    // The names of slots sort by their scheduled time.
    for (slot, entries) in slots.iter().rev() {
        // A run that started while the clocks were ahead would hide all others.
        let Some(instant) = array::instant(slot).filter(|at| *at <= wall.saturating_add(cron::LATE_MS)) else {
            continue;
        };
        if success.is_some_and(|(latest, _)| latest != instant) {
            break;
        }
        match result(spec, entries) {
            Some(entry) if entry.claim.exit_code != Some(0) => return Some(entry),
            Some(entry) => success = Some((instant, entry)),
            None => {}
        }
    }
    success.map(|(_, entry)| entry)
}

fn result<'a>(spec: &ServiceSpec, entries: &'a [ClaimEntry]) -> Option<&'a ClaimEntry> {
    let failures =
        || entries.iter().filter(|entry| matches!(entry.claim.state, ClaimState::Exited | ClaimState::Failed));

    // A retry can succeed after a failure that was final.
    let success =
        entries.iter().find(|entry| entry.claim.state == ClaimState::Exited && entry.claim.exit_code == Some(0));
    success.or_else(|| array::last(spec, entries.iter())).or_else(|| {
        let is_looping = spec.batch.retries.is_none() && failures().count() >= FAILURES;
        failures().max_by_key(|entry| entry.claim.attempt).filter(|_| is_looping)
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::base::ids::PeerId;
    use crate::model::schedule::slot_of;
    use crate::model::{Claim, Restart};

    const NOW: u64 = 1_750_000_000_000;

    /// Each task is the age of its run in hours, its index, and the exit codes of its attempts.
    fn last_code(restart: Restart, tasks: &[(i64, u32, &[i32])]) -> Option<i32> {
        let mut slots = Slots::new();
        for (hours, index, codes) in tasks {
            let entries = (1..).zip(*codes).map(|(attempt, code)| {
                let claim = Claim { attempt, state: ClaimState::Exited, exit_code: Some(*code), ..Claim::default() };
                ClaimEntry { owner: PeerId([1; 32]), claim: Arc::new(claim), ended_ms: 1 }
            });
            slots.insert(
                format!("{}-{index}", slot_of(NOW.saturating_add_signed(-hours * 3_600_000))),
                entries.collect(),
            );
        }
        last_result(&ServiceSpec { restart, ..ServiceSpec::default() }, &slots, NOW)?.claim.exit_code
    }

    #[test]
    fn the_latest_run_with_a_result_decides() {
        assert_eq!(last_code(Restart::No, &[]), None);
        assert_eq!(last_code(Restart::No, &[(2, 1, &[3]), (1, 1, &[0])]), Some(0));
        assert_eq!(last_code(Restart::No, &[(2, 1, &[0]), (1, 1, &[3]), (1, 2, &[0])]), Some(3));
        assert_eq!(last_code(Restart::No, &[(1, 1, &[3]), (-9, 1, &[0])]), Some(3));
        assert_eq!(last_code(Restart::OnFailure, &[(2, 1, &[0]), (1, 1, &[3, 3])]), Some(0));
        assert_eq!(last_code(Restart::OnFailure, &[(2, 1, &[0]), (1, 1, &[3, 3, 4])]), Some(4));
        assert_eq!(last_code(Restart::OnFailure, &[(1, 1, &[3, 3, 3, 0])]), Some(0));
    }
}
