//! Decides when to replace an unhealthy task of a service with `on_unhealthy: replace`.
//!
//! A shared cause, such as a database that is down, makes every task unhealthy, and no restart helps. Tasks are
//! therefore replaced one at a time, and the pause doubles whenever a replacement turns unhealthy too. All of this
//! follows from the claims, so a new steward keeps the pace.

use rialto_primitives::Backoff;

use super::failures::STABLE_MS;
use super::slot::ran_ms;
use crate::base::time::Now;
use crate::ledger::index::ClaimEntry;
use crate::model::{ClaimState, Health, ServiceSpec};
use crate::wire::StopReason;

/// The minimum pause between two replacements in one service, in ms.
pub(crate) const PAUSE_MS: u64 = 5_000;
/// The maximum pause, in ms.
const PAUSE_MAX_MS: u64 = 300_000;
/// Replacements that are older than this do not lengthen the pause, in ms.
const MEMORY_MS: u64 = 3_600_000;

/// The next step for the unhealthy tasks of a service.
#[derive(Debug)]
pub(crate) enum Next<'a> {
    /// There is no task to replace, or an earlier replacement must make progress first.
    Nothing,
    /// The next replacement is due at this monotonic time, in ms.
    Wait(u64),
    Replace(&'a ClaimEntry),
}

/// Whether a task is running and fails its health check.
pub(crate) fn is_unhealthy(entry: &ClaimEntry) -> bool {
    entry.claim.state == ClaimState::Running && entry.claim.health == Health::Unhealthy
}

fn was_replaced(entry: &ClaimEntry) -> bool {
    StopReason::of_claim(&entry.claim) == Some(StopReason::Unhealthy)
}

/// Chooses the task to replace. `slots` holds the claims of each desired slot. `is_reachable` tells whether a claim's
/// machine is up, and `may_stop` whether the caller allows its replacement.
pub(crate) fn next<'a>(
    now: Now,
    spec: &ServiceSpec,
    slots: &[&'a [ClaimEntry]],
    is_reachable: impl Fn(&ClaimEntry) -> bool,
    may_stop: impl Fn(&ClaimEntry) -> bool,
) -> Next<'a> {
    let reachable = || slots.iter().copied().flatten().filter(|entry| is_reachable(entry));
    // The oldest task goes first, so a slot that keeps failing does not starve the others.
    let candidates = reachable().filter(|entry| is_unhealthy(entry) && may_stop(entry));
    let Some(first) = candidates.min_by_key(|entry| (entry.claim.accepted_at, entry.claim.id)) else {
        return Next::Nothing;
    };
    if reachable().any(|entry| entry.claim.state == ClaimState::Stopping && was_replaced(entry)) {
        return Next::Nothing;
    }
    let is_last = reachable().filter(|entry| entry.claim.state == ClaimState::Running).count() == 1;
    let (mut last_ms, mut due_ms, mut futile) = (None, 0, 0);
    for entries in slots {
        for old in entries.iter().filter(|entry| entry.claim.state.has_ended() && was_replaced(entry)) {
            last_ms = last_ms.max(Some(old.ended_ms));
            let later = || entries.iter().filter(|entry| entry.claim.attempt > old.claim.attempt);
            let is_checked =
                |entry: &ClaimEntry| entry.claim.state == ClaimState::Running && entry.claim.health != Health::Starting;
            if !later().any(|entry| is_checked(entry) || was_replaced(entry)) {
                // The replacement has no check result yet. One that never gets any blocks only the last running task.
                if is_last {
                    return Next::Nothing;
                }
                due_ms = due_ms.max(old.ended_ms.saturating_add(spec.start_deadline_ms()));
            }
            let age_ms = now.ms.saturating_sub(old.ended_ms);
            let relapsed = |entry: &ClaimEntry| match was_replaced(entry) {
                true => ran_ms(&entry.claim) < STABLE_MS,
                false => is_unhealthy(entry) && age_ms < STABLE_MS,
            };
            let successor = later().min_by_key(|entry| entry.claim.attempt);
            futile += u32::from(age_ms < MEMORY_MS && successor.is_some_and(relapsed));
        }
    }
    let pause_ms = Backoff::from_ms(PAUSE_MS, PAUSE_MAX_MS).delay_ms(futile);
    let due_ms = last_ms.map_or(0, |last_ms| last_ms.saturating_add(pause_ms)).max(due_ms);
    if now.ms < due_ms { Next::Wait(due_ms) } else { Next::Replace(first) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::PeerId;
    use crate::model::Claim;

    fn running(attempt: u32, health: Health) -> ClaimEntry {
        let (state, accepted_at) = (ClaimState::Running, u64::from(attempt));
        let claim = Claim { attempt, state, health, accepted_at, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }
    }

    fn replaced(attempt: u32, state: ClaimState) -> ClaimEntry {
        let reason = Some(StopReason::Unhealthy.words().into());
        let claim = Claim { attempt, state, reason, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 1_000 }
    }

    #[test]
    fn replacements_wait_for_each_other_and_back_off() {
        use Health::{Healthy, Starting, Unhealthy};
        let stopped = |attempt| replaced(attempt, ClaimState::Stopped);
        for (other, now_ms, expected) in [
            (vec![running(2, Unhealthy)], 0, "replace 1"),
            (vec![replaced(1, ClaimState::Stopping)], 900_000, "nothing"),
            (vec![stopped(1)], 900_000, "nothing"),
            (vec![stopped(1), running(2, Starting)], 2_000, "wait 121000"),
            (vec![stopped(1), running(2, Healthy)], 2_000, "wait 6000"),
            (vec![stopped(1), running(2, Healthy)], 6_000, "replace 1"),
            (vec![stopped(1), running(2, Unhealthy)], 6_000, "wait 11000"),
            (vec![stopped(1), stopped(2), running(3, Unhealthy)], 6_000, "wait 21000"),
            ((1..40).map(stopped).chain([running(40, Unhealthy)]).collect(), 6_000, "wait 301000"),
        ] {
            let own = [running(1, Unhealthy)];
            let now = Now { ms: now_ms, wall: 0 };
            let step = match next(now, &ServiceSpec::default(), &[&own, &other], |_| true, |_| true) {
                Next::Nothing => "nothing".to_string(),
                Next::Wait(ms) => format!("wait {ms}"),
                Next::Replace(entry) => format!("replace {}", entry.claim.attempt),
            };
            assert_eq!(step, expected, "{other:?}");
        }
    }
}
