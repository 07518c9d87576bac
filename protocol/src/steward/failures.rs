//! Finds the machines on which a task keeps failing, so that its next attempt runs elsewhere.

use std::collections::BTreeMap;

use super::slot::{ended_soon, last_first, ran_ms};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::ledger::index::ClaimEntry;
use crate::model::ClaimState;
use crate::wire::{StopReason, is_given_back};

/// The number of consecutive failures from which they affect placement.
const FAILURES_MIN: usize = 2;
/// A task that ran for this long has worked on its machine, however it ended, in ms.
pub(super) const STABLE_MS: u64 = 600_000;

/// Counts a slot's consecutive failures at `revision` by machine. The result is empty after a single failure, which
/// says little about the machine, unless the machine has given the task back.
pub(crate) fn by_machine(entries: &[ClaimEntry], revision: u64) -> BTreeMap<PeerId, i32> {
    let is_past = |entry: &&ClaimEntry| entry.claim.revision == revision && entry.claim.state.has_ended();
    let mut ended: Vec<&ClaimEntry> = entries.iter().filter(is_past).collect();
    ended.order_by_key(last_first);
    let streak = ended.iter().take_while(|entry| has_failed(entry)).count();
    let mut counts = BTreeMap::new();
    if streak >= FAILURES_MIN || ended.first().is_some_and(|last| is_given_back(&last.claim)) {
        ended[..streak].iter().for_each(|entry| *counts.entry(entry.owner).or_default() += 1);
    }
    counts
}

/// Whether an attempt could not start, or crashed or became unhealthy before it was stable.
pub(crate) fn has_failed(entry: &ClaimEntry) -> bool {
    let claim = &entry.claim;
    let crashed = claim.state == ClaimState::Exited && claim.exit_code != Some(0);
    let was_unhealthy = StopReason::of_claim(claim) == Some(StopReason::Unhealthy);
    ended_soon(entry) || (crashed || was_unhealthy) && ran_ms(claim) < STABLE_MS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Claim;

    #[test]
    fn a_machine_that_gave_a_task_back_is_avoided_at_once() {
        let reason = Some(format!("{}no bridge", crate::wire::MACHINE_FAULT));
        let claim = Claim { state: ClaimState::Stopped, reason, ..Claim::default() };
        let entry = ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 };
        assert_eq!(by_machine(&[entry], 0), [(PeerId([1; 32]), 1)].into());
    }

    #[test]
    fn only_consecutive_failures_of_the_revision_count() {
        type Attempt = (u8, u64, i32, u64);
        type Case<'a> = (&'a [Attempt], &'a [(u8, i32)]);
        let cases: [Case; 6] = [
            (&[(1, 7, 1, 50)], &[]),
            (&[(1, 7, 1, 50), (1, 7, 0, 50), (2, 7, 1, 50)], &[(1, 2), (2, 1)]),
            (&[(1, 7, 1, 60_000), (1, 7, 137, 60_000)], &[(1, 2)]),
            (&[(1, 7, 0, 60_000), (1, 7, 0, 60_000)], &[]),
            (&[(1, 7, 1, 50), (1, 7, 1, STABLE_MS), (1, 7, 1, 50)], &[]),
            (&[(1, 6, 1, 50), (1, 7, 1, 50)], &[]),
        ];
        for (attempts, expected) in cases {
            let entry = |(attempt, &(machine, revision, code, ran_ms)): (u32, &Attempt)| {
                let (state, exit_code) = (ClaimState::Exited, Some(code));
                let (started_at, ended_at) = (Some(0), Some(ran_ms));
                let claim = Claim { attempt, revision, state, exit_code, started_at, ended_at, ..Claim::default() };
                ClaimEntry { owner: PeerId([machine; 32]), claim: claim.into(), ended_ms: 0 }
            };
            let entries: Vec<ClaimEntry> = (1..).zip(attempts).map(entry).collect();
            let counts: Vec<(u8, i32)> = by_machine(&entries, 7).iter().map(|(peer, n)| (peer.0[0], *n)).collect();
            assert_eq!(counts, expected, "{attempts:?}");
        }
    }
}
