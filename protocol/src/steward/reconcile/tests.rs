//! Tests for the plan of one service.

use super::*;
use crate::model::gang::EndsWith;
use crate::model::rollout::Phase;
use crate::model::{Batch, Restart};

/// A cluster in which every machine is up and none is draining.
struct Calm;

impl ClusterState for Calm {
    fn loss(&self, _: &PeerId, _: u64) -> Loss {
        Loss::No
    }

    fn awaited(&self, _: &PeerId) -> Option<u64> {
        None
    }

    fn gives_way(&self, _: &Claim) -> bool {
        false
    }

    fn astray(&self, _: &PeerId, _: &Claim) -> bool {
        false
    }

    fn draining(&self, _: &PeerId) -> bool {
        false
    }
}

/// A claim of revision 1 for each of the first slots.
fn claims(states: &[ClaimState]) -> Slots {
    let entry = |(at, state): (usize, &ClaimState)| {
        let (id, exit_code) = (ClaimId([at as u8; 16]), (*state == ClaimState::Exited).then_some(0));
        let claim = Claim { id, attempt: 1, revision: 1, state: *state, exit_code, ..Claim::default() };
        ((at + 1).to_string(), vec![ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }])
    };
    states.iter().enumerate().map(entry).collect()
}

/// The plan for a service whose desired revision is 2.
fn plan(spec: &ServiceSpec, gate: Option<&str>, progress: Option<&Progress>, claims: &Slots) -> Plan {
    let work = Work {
        spec,
        revision: 2,
        outcomes: &BTreeMap::new(),
        runs: None,
        cursor: 0,
        gate,
        machines: None,
        given: &BTreeSet::new(),
        order: None,
        progress,
        watch: RolloutTimers::default(),
    };
    reconcile(Now { ms: 1, wall: 1 }, Some(work), claims, &Calm)
}

#[test]
fn finished_array_tasks_are_not_restored_at_the_old_revision() {
    let batch = Batch { parallelism: 2, ..Batch::default() };
    let spec = ServiceSpec { replicas: 3, restart: Restart::No, batch, ..ServiceSpec::default() };
    let rests = Progress { from: 1, to: 2, phase: Phase::Failed, ..Progress::default() };
    let plan = plan(&spec, None, Some(&rests), &claims(&[ClaimState::Exited, ClaimState::Stopped]));
    let names = |slots: &[Slot]| slots.iter().map(|slot| slot.slot.clone()).collect::<Vec<_>>();
    assert_eq!(names(&plan.missing), ["1"]);
    assert_eq!(names(&plan.former.1), ["2"]);
    assert_eq!(plan.waits.get("3"), Some(&Wait::Turn));
}

#[test]
fn a_running_gang_is_not_stopped_for_a_revision_that_waits_for_a_dependency() {
    let spec = ServiceSpec { replicas: 2, gang: true, ..ServiceSpec::default() };
    for (gate, stops) in [(Some("waiting for db"), 0), (None, 2)] {
        let plan = plan(&spec, gate, None, &claims(&[ClaimState::Running; 2]));
        assert_eq!(plan.stop.len(), stops, "{gate:?}");
    }
}

/// The plan for a gang at revision 1 that ends with its first task. `results` has slots with their exit codes.
fn plan_with_first(replicas: u32, results: &[(&str, i32)], claims: &Slots) -> Plan {
    let mut spec = ServiceSpec { replicas, gang: true, restart: Restart::No, ..ServiceSpec::default() };
    let mut options = spec.container.options().clone();
    options.ends_with = EndsWith::First;
    spec.container.set_options(options);

    let mut outcomes = BTreeMap::new();
    for &(slot, code) in results {
        let outcome = Outcome {
            slot: slot.into(),
            revision: 1,
            attempt: 0,
            exit_code: Some(code),
            lost: false,
            reason: None,
            ended_at: None,
            machine: None,
        };
        outcomes.insert(slot.to_string(), outcome);
    }

    let work = Work {
        spec: &spec,
        revision: 1,
        outcomes: &outcomes,
        runs: None,
        cursor: 0,
        gate: None,
        machines: None,
        given: &BTreeSet::new(),
        order: None,
        progress: None,
        watch: RolloutTimers::default(),
    };
    reconcile(Now { ms: 1, wall: 1 }, Some(work), claims, &Calm)
}

#[test]
fn a_task_that_is_added_to_a_finished_gang_does_not_start_alone() {
    for (replicas, code, expected) in [
        (2, 0, vec![]),
        (2, 7, vec![]),
        (3, 0, vec![("1", reopen::WITHDRAWN), ("2", reopen::WITHDRAWN)]),
        (3, 7, vec![("3", 1)]),
    ] {
        let plan = plan_with_first(replicas, &[("1", code), ("2", code)], &Slots::new());
        let recorded: Vec<(&str, u64)> = plan.outcomes.iter().map(|one| (one.slot.as_str(), one.revision)).collect();
        assert_eq!((recorded, plan.missing.len()), (expected, 0), "{replicas} tasks after exit code {code}");
    }
}

#[test]
fn a_gang_ends_with_its_first_task_despite_the_outcome_of_a_removed_slot() {
    let plan = plan_with_first(2, &[("3", 7)], &claims(&[ClaimState::Exited, ClaimState::Running]));
    assert_eq!(plan.stop, [(PeerId([1; 32]), ClaimId([1; 16]), StopReason::Ungathered)]);
}

#[test]
fn a_member_that_a_failed_gang_has_stopped_does_not_succeed() {
    let entries = |state: ClaimState, code: i32, reason: Option<&str>| {
        let ended = Claim { attempt: 1, revision: 1, state, started_at: Some(1), ..Claim::default() };
        let claim = Claim { exit_code: Some(code), reason: reason.map(String::from), ..ended };
        vec![ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }]
    };
    let claims = Slots::from([
        ("1".to_string(), entries(ClaimState::Stopped, 0, Some(crate::wire::GANG_ENDED))),
        ("2".to_string(), entries(ClaimState::Exited, 0, None)),
        ("3".to_string(), entries(ClaimState::Exited, 5, None)),
    ]);

    let codes: Vec<Option<i32>> = plan_with_first(3, &[], &claims).outcomes.iter().map(|one| one.exit_code).collect();
    assert_eq!(codes, [None, Some(0), Some(5)]);
}

/// All tasks were lost just as the service changed. The previous revision is known, so a new one that keeps failing can
/// be rolled back.
#[test]
fn a_rollout_begins_even_if_no_old_task_is_left() {
    let spec = ServiceSpec { replicas: 1, ..ServiceSpec::default() };
    let known = Progress { to: 2, phase: Phase::Done, ..Progress::default() };
    let interrupted = Claim { state: ClaimState::Failed, started_at: Some(1), ended_at: Some(2), ..Claim::default() };
    let crashed = Claim { exit_code: Some(1), ..interrupted.clone() };
    let ran_well = Claim { ended_at: Some(3_600_000), ..crashed.clone() };
    for (what, progress, old, new, tries, from) in [
        ("the new revision keeps failing", None, &interrupted, &crashed, 9, Some(1)),
        ("the new revision may still recover", None, &interrupted, &crashed, 8, None),
        ("the rollout has already finished", Some(&known), &interrupted, &crashed, 9, None),
        ("the new revision has worked", None, &interrupted, &ran_well, 9, None),
        ("the old revision never worked", None, &crashed, &crashed, 9, None),
    ] {
        let of = |claim: &Claim, revision, attempt| {
            let claim = Claim { revision, attempt, ..claim.clone() };
            ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }
        };
        let claims = Slots::from([("1".to_string(), vec![of(old, 1, 1), of(new, 2, 1 + tries)])]);
        let begun = plan(&spec, None, progress, &claims).progress.filter(Progress::is_on);
        assert_eq!(begun.map(|progress| progress.from), from, "{what}");
    }
}
