//! Gives a task back if this machine could not start it through its own fault.
//!
//! Such a claim ends as stopped, not as failed. Stewards of every version then place the task again, and use none of a
//! job's retries for it.

use crate::brain::env::Env;
use crate::ledger::index::ClaimEntry;
use crate::model::{Claim, ClaimState};
use crate::wire::{MACHINE_FAULT, PROTOCOL_V6, is_given_back};

/// How often in a row one machine gives the same task back. A machine with a lasting fault stops bidding much sooner,
/// so the cause then lies with the task.
const GIVEN_BACK_MAX: usize = 10;

/// The final state of a claim whose task has failed for `reason`.
pub(super) fn state_after(env: &Env, claim: &Claim, reason: &str) -> ClaimState {
    if !reason.starts_with(MACHINE_FAULT) || claim.started_at.is_some() {
        return ClaimState::Failed;
    }

    // An older peer would tell the framework that its task was killed on request.
    if claim.task.app.is_framework() && !env.state.older_than(PROTOCOL_V6).is_empty() {
        return ClaimState::Failed;
    }

    let slots = env.state.index().slots(&claim.task.app, &claim.task.service);
    let entries = || slots.and_then(|slots| slots.get(&claim.task.slot)).into_iter().flatten();
    let last_run = entries().filter(|entry| entry.claim.started_at.is_some()).map(|entry| entry.claim.attempt).max();
    let counts = |entry: &&ClaimEntry| {
        entry.owner == env.cx.me()
            && entry.claim.revision == claim.revision
            && Some(entry.claim.attempt) > last_run
            && is_given_back(&entry.claim)
    };
    if entries().filter(counts).count() < GIVEN_BACK_MAX { ClaimState::Stopped } else { ClaimState::Failed }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{ClaimId, TaskId};
    use crate::brain::Brain;
    use crate::brain::test_support::{app, founder};
    use crate::event::TaskReport;

    /// Lets one attempt fail, and returns the final state of its claim.
    fn fail(brain: &mut Brain, attempt: u8, started_at: Option<u64>, reason: &str) -> ClaimState {
        let id = ClaimId([attempt; 16]);
        let task = TaskId { app: app("job"), service: "main".into(), slot: "1".into() };
        let state = ClaimState::Starting;
        let claim = Claim { id, task, state, attempt: attempt.into(), started_at, ..Claim::default() };
        brain.agent.bidder.restore(claim, None);
        brain.agent.reported(&mut brain.env, id, TaskReport::Failed { reason: reason.into() });
        brain.agent.claim(&id).unwrap().state
    }

    #[test]
    fn only_a_machines_fault_before_the_start_gives_a_task_back_and_not_for_ever() {
        let mut brain = founder();
        let fault = format!("{MACHINE_FAULT}no bridge");
        assert_eq!(fail(&mut brain, 1, None, "no such user"), ClaimState::Failed);
        assert_eq!(fail(&mut brain, 2, Some(1), &fault), ClaimState::Failed);

        for attempt in (3..).take(GIVEN_BACK_MAX) {
            assert_eq!(fail(&mut brain, attempt, None, &fault), ClaimState::Stopped);
        }
        assert_eq!(fail(&mut brain, 100, None, &fault), ClaimState::Failed);
    }
}
