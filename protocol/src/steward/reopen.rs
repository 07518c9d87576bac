//! Withdraws the outcomes that a service's present restart policy would not have produced.
//!
//! The restart policy is not part of the revision, so an outcome outlives a change of it. Outcomes cannot be deleted.
//! The steward therefore records the same attempt again under a revision that no service has. Every reader, also in
//! an older peer, then sees the outcome of an earlier revision, and the slot runs again.

use super::array;
use crate::ledger::index::ClaimEntry;
use crate::model::{Outcome, ServiceSpec};

/// Among the outcomes of one attempt, that with the greatest revision wins.
pub(crate) const WITHDRAWN: u64 = u64::MAX;
/// The time after which the slot of a withdrawn outcome is looked at again, in ms.
pub(super) const LOOK_MS: u64 = 200;

/// The outcome that withdraws `outcome`, if the policy of `spec` restarts such a task. `entries` are the slot's claims.
pub(super) fn withdrawal(spec: &ServiceSpec, outcome: &Outcome, entries: &[ClaimEntry]) -> Option<Outcome> {
    (!is_final(spec, outcome, entries)).then(|| Outcome { revision: WITHDRAWN, ..outcome.clone() })
}

/// The outcome that withdraws that of an earlier revision of a server. A return to that revision must start a task,
/// and must not stop the running one as the duplicate of a finished task.
pub(super) fn of_earlier_revision(spec: &ServiceSpec, outcome: &Outcome) -> Option<Outcome> {
    let is_due = spec.is_ending_server() && outcome.revision != WITHDRAWN;
    is_due.then(|| Outcome { revision: WITHDRAWN, ..outcome.clone() })
}

fn is_final(spec: &ServiceSpec, outcome: &Outcome, entries: &[ClaimEntry]) -> bool {
    // The policy for losses has decided, and not the restart policy.
    if outcome.lost {
        return true;
    }
    if !spec.may_end() {
        return false;
    }
    // A user has decided, and not the restart policy.
    if outcome.is_cancelled() {
        return true;
    }
    // A gang that restarts together has its outcomes as a whole.
    if outcome.exit_code == Some(0) || spec.restarts_together() {
        return true;
    }
    match spec.retries_max() {
        None => false,
        Some(0) => true,
        Some(retries) => has_spent(spec, retries, outcome, entries),
    }
}

/// Whether a failed task may have used all its retries. An outcome does not count the failures, and claims are dropped
/// after a while, so the attempt numbers give an upper bound.
fn has_spent(spec: &ServiceSpec, retries: u32, outcome: &Outcome, entries: &[ClaimEntry]) -> bool {
    let of_others = entries.iter().filter(|entry| entry.claim.revision != outcome.revision);
    let earlier = of_others.map(|entry| entry.claim.attempt).filter(|attempt| *attempt < outcome.attempt).max();
    let attempts = outcome.attempt - earlier.unwrap_or(0);

    // In a partition, one attempt can fail on both sides.
    let ended =
        entries.iter().filter(|entry| entry.claim.revision == outcome.revision && entry.claim.state.has_ended());
    attempts > retries || array::last(spec, ended).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Batch, Restart};

    #[test]
    fn an_outcome_counts_only_if_the_policy_would_produce_it() {
        for (restart, retries, code, attempt, counts) in [
            (Restart::Always, None, 0, 1, false),
            (Restart::OnFailure, None, 0, 1, true),
            (Restart::OnFailure, None, 3, 1, false),
            (Restart::No, None, 3, 1, true),
            (Restart::No, Some(1), 3, 2, true),
            (Restart::No, Some(2), 3, 2, false),
            (Restart::No, Some(2), 0, 1, true),
        ] {
            let spec = ServiceSpec { restart, batch: Batch { retries, ..Batch::default() }, ..ServiceSpec::default() };
            let outcome = Outcome {
                slot: "1".into(),
                revision: 7,
                attempt,
                exit_code: Some(code),
                lost: false,
                reason: None,
                ended_at: None,
                machine: None,
            };

            let withdrawn = withdrawal(&spec, &outcome, &[]);
            assert_eq!(withdrawn.is_none(), counts, "{restart:?} {retries:?}, code {code} at attempt {attempt}");
        }
    }
}
