//! Dependencies between services: evaluates the conditions of `depends_on` against the ledger.
//!
//! These conditions delay only a revision's *first* start, until one of its tasks has been claimed. The start order
//! therefore survives steward changes, and restarting a service does not stop its dependents. The brain's module
//! `steward::dependencies` orders the later starts, and exempts rollbacks.

use std::collections::BTreeMap;

use crate::base::ids::PeerId;
use crate::ledger::index::{ClaimEntry, Slots};
use crate::model::job_state::JobState;
use crate::model::{ClaimState, Condition, Outcome, ServiceSpec};

use super::run::Job;
use super::{array, retry};

/// The state of a service that another service depends on.
pub struct Dependency<'a> {
    pub name: &'a str,
    pub spec: &'a ServiceSpec,
    pub revision: u64,
    pub claims: &'a Slots,
    pub outcomes: Option<&'a BTreeMap<String, Outcome>>,
    /// Its desired slots.
    pub slots: Vec<String>,
    /// Whether a machine is down, in which case its claims are out of date.
    pub is_away: &'a dyn Fn(&PeerId) -> bool,
}

/// Whether a service has already started at this revision: the last attempt of some task has it. An attempt that
/// another revision followed belongs to an earlier deploy of the same specification. A job begins anew while a task
/// of its own run is to be retried, because its input may be in the making again.
pub fn has_begun(revision: u64, claims: &Slots, outcomes: &BTreeMap<String, Outcome>) -> bool {
    if outcomes.values().any(|outcome| awaits_retry(outcome, claims)) {
        return false;
    }

    let is_of = |slot: &String| {
        let claimed = claims.get(slot).into_iter().flatten().map(|entry| (entry.claim.attempt, entry.claim.revision));
        let recorded = outcomes.get(slot).filter(|outcome| has_had_task(outcome));
        let attempts = || claimed.clone().chain(recorded.map(|outcome| (outcome.attempt, outcome.revision)));
        let last = attempts().map(|(attempt, _)| attempt).max();
        attempts().any(|(attempt, of)| Some(attempt) == last && of == revision)
    };
    claims.keys().chain(outcomes.keys()).any(is_of)
}

/// Whether an outcome is a retry in the job's own run, and no attempt has followed it yet.
fn awaits_retry(outcome: &Outcome, claims: &Slots) -> bool {
    retry::is_retry(outcome)
        && array::parts(&outcome.slot).0.is_none()
        && claims.get(&outcome.slot).into_iter().flatten().all(|entry| entry.claim.attempt <= outcome.attempt)
}

/// A task can be cancelled before any machine has accepted it.
fn has_had_task(outcome: &Outcome) -> bool {
    outcome.machine.is_some() || !outcome.is_cancelled()
}

/// Describes what the dependent service is waiting for. `None` if the condition is met.
pub fn unmet(condition: Condition, other: &Dependency<'_>) -> Option<String> {
    let missing = other.slots.iter().filter(|slot| !holds(condition, other, slot)).count();
    let (name, of) = (other.name, other.slots.len());
    if missing == 0 {
        return None;
    }
    let failed = other.slots.iter().find_map(|slot| failure(condition, other, slot));
    Some(match (condition, failed) {
        (_, Some((slot, end))) => format!("waiting for {name} to succeed, but {name}.{slot} {end}"),
        (Condition::ServiceCompletedSuccessfully, _) if other.spec.replicas == 0 => {
            format!("waiting for {name} to succeed, but it was stopped")
        }
        (Condition::ServiceStarted, _) => format!("waiting for {name} to start: {} of {of} started", of - missing),
        (Condition::ServiceHealthy, _) => format!("waiting for {name} to be healthy: {} of {of} healthy", of - missing),
        (Condition::ServiceCompletedSuccessfully, _) => {
            format!("waiting for {name} to succeed: {} of {of} tasks succeeded", of - missing)
        }
    })
}

fn holds(condition: Condition, other: &Dependency<'_>, slot: &str) -> bool {
    let entries = other.claims.get(slot).map_or(&[][..], Vec::as_slice);
    let (outcome, earlier) = match other.outcomes.and_then(|all| all.get(slot)) {
        Some(outcome) if outcome.revision == other.revision => (Some(outcome), 0),
        // Attempts from before another revision finished belong to an earlier deploy of the same specification.
        found => (None, found.map_or(0, |outcome| outcome.attempt)),
    };
    let is_current = |entry: &&ClaimEntry| entry.claim.revision == other.revision && entry.claim.attempt > earlier;
    let current = || entries.iter().filter(is_current);
    let runs = |entry: &ClaimEntry| entry.claim.state == ClaimState::Running;
    match condition {
        Condition::ServiceStarted => {
            outcome.is_some_and(has_had_task) || current().any(|entry| runs(entry) || entry.claim.started_at.is_some())
        }
        Condition::ServiceHealthy => {
            current().any(|entry| runs(entry) && entry.claim.health.serves() && !(other.is_away)(&entry.owner))
        }
        Condition::ServiceCompletedSuccessfully => {
            let Dependency { spec, revision, claims, outcomes, is_away, .. } = *other;
            Job { spec, revision, claims, outcomes, is_away }.task(slot, true).state == JobState::Succeeded
        }
    }
}

/// The slot of a task that has ended for good without success, and how it has ended.
fn failure(condition: Condition, other: &Dependency<'_>, slot: &str) -> Option<(String, String)> {
    if condition != Condition::ServiceCompletedSuccessfully {
        return None;
    }
    let outcome = other.outcomes?.get(slot).filter(|outcome| outcome.revision == other.revision)?;
    if outcome.is_cancelled() {
        return Some((slot.to_string(), "was cancelled".into()));
    }
    let code = outcome.exit_code?;
    (code != 0).then(|| (slot.to_string(), format!("exited with code {code}")))
}

/// The desired slots of a service that is neither global nor scheduled.
pub fn own_slots(spec: &ServiceSpec) -> Vec<String> {
    array::slots(None, spec.replicas).collect()
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::Dependency as Other;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Claim, Restart};

    /// The claims of one slot, with one attempt per revision. The last may still be running.
    fn claims(revisions: &[u64], runs: bool) -> Slots {
        let entry = |(at, revision): (usize, &u64)| {
            let is_last = at + 1 == revisions.len();
            let state = if runs && is_last { ClaimState::Running } else { ClaimState::Exited };
            let exit_code = state.has_ended().then_some(0);
            let claim = Claim { attempt: at as u32 + 1, revision: *revision, state, exit_code, ..Claim::default() };
            ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }
        };
        Slots::from([("1".into(), revisions.iter().enumerate().map(entry).collect())])
    }

    fn outcomes(noted: Option<(u32, u64)>) -> BTreeMap<String, Outcome> {
        let outcome = |(attempt, revision)| Outcome {
            slot: "1".into(),
            revision,
            attempt,
            exit_code: Some(0),
            lost: false,
            reason: None,
            ended_at: None,
            machine: None,
        };
        noted.map(|noted| ("1".to_string(), outcome(noted))).into_iter().collect()
    }

    #[test]
    fn a_job_redeployed_at_an_earlier_revision_must_succeed_again() {
        let spec = ServiceSpec { replicas: 1, restart: Restart::OnFailure, ..ServiceSpec::default() };
        type Case = (&'static [u64], bool, Option<(u32, u64)>, bool);
        let cases: [Case; 6] = [
            (&[1], false, None, true),
            (&[1], false, Some((1, 1)), true),
            (&[1, 2], false, Some((2, 2)), false),
            (&[1, 2, 1], true, Some((2, 2)), false),
            (&[1, 2, 1], false, Some((2, 2)), true),
            (&[1, 2, 1], false, Some((3, 1)), true),
        ];
        for (revisions, runs, noted, is_met) in cases {
            let (claims, outcomes) = (claims(revisions, runs), outcomes(noted));
            let (slots, outcomes) = (own_slots(&spec), Some(&outcomes));
            let is_away = &|_: &PeerId| false;
            let other =
                Dependency { name: "migrate", spec: &spec, revision: 1, claims: &claims, outcomes, slots, is_away };
            let missing = unmet(Condition::ServiceCompletedSuccessfully, &other);
            assert_eq!(missing.is_none(), is_met, "{revisions:?} {noted:?}: {missing:?}");
        }
    }

    #[test]
    fn a_task_on_a_down_machine_is_not_healthy() {
        let (spec, claims) = (ServiceSpec { replicas: 1, ..ServiceSpec::default() }, claims(&[1], true));
        for is_down in [false, true] {
            let (slots, outcomes) = (own_slots(&spec), None);
            let is_away = &|_: &PeerId| is_down;
            let other = Dependency { name: "db", spec: &spec, revision: 1, claims: &claims, outcomes, slots, is_away };
            assert_eq!(unmet(Condition::ServiceHealthy, &other).is_some(), is_down);
            assert_eq!(unmet(Condition::ServiceStarted, &other), None, "it has been started");
        }
    }

    #[test]
    fn a_retried_task_waits_for_its_dependencies_again() {
        let retried = BTreeMap::from([("1".to_string(), retry::outcome("1", 1, None))]);
        assert!(!has_begun(1, &claims(&[1], false), &retried));
        assert!(has_begun(1, &claims(&[1, 1], true), &retried));
    }

    #[test]
    fn only_the_latest_revision_counts_as_started() {
        type Case = (&'static [u64], Option<(u32, u64)>, bool);
        let cases: [Case; 7] = [
            (&[], None, false),
            (&[1], None, true),
            (&[2, 1], None, true),
            (&[1, 2], None, false),
            (&[], Some((3, 1)), true),
            (&[1], Some((2, 2)), false),
            (&[1, 2, 1], Some((2, 2)), true),
        ];
        for (revisions, noted, has) in cases {
            assert_eq!(has_begun(1, &claims(revisions, true), &outcomes(noted)), has, "{revisions:?} {noted:?}");
        }
    }
}
