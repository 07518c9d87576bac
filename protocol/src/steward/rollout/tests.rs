//! Tests for the steps of a rolling update.

use super::*;
use crate::ledger::index::ClaimEntry;
use crate::model::{Claim, ClaimState, Health, RolloutPolicy, Singleton};

fn spec(pace: Pace, canary: u32) -> ServiceSpec {
    let rollout = RolloutPolicy { update: Some(pace), canary, ..RolloutPolicy::default() };
    ServiceSpec { image: "web".into(), replicas: 6, rollout, ..ServiceSpec::default() }
}

fn old(n: u8) -> Outdated {
    let slot = Slot { slot: n.to_string(), attempt: 2, of: 0 };
    let (owner, claim) = (PeerId([n; 32]), ClaimId([n; 16]));
    Outdated { owner, claim, why: StopReason::Outdated, slot, serves: true, not_before_ms: 0 }
}

fn input(spec: &ServiceSpec, updated: u32, moving: u32, ms: u64) -> RolloutInput<'_> {
    RolloutInput {
        now: Now { ms, wall: ms },
        spec,
        revision: 2,
        wanted: 6,
        serving: 6 - moving,
        moving,
        updated,
        failed: 0,
        older: Some(1),
        gone: None,
        whole: None,
        outdated: (updated as u8 + 1..=6).map(old).collect(),
        order: None,
        progress: None,
        watch: RolloutTimers { to: 2, ..RolloutTimers::default() },
    }
}

fn phase(step: &Step) -> Phase {
    step.progress.as_ref().unwrap().phase
}

#[test]
fn a_batch_is_as_large_as_allowed_and_limits_unavailable_tasks() {
    for (parallelism, moving, serving, stops) in
        [(1, 0, 6, 1), (2, 0, 6, 2), (2, 1, 5, 1), (2, 2, 4, 0), (0, 0, 6, 6), (2, 0, 5, 1), (2, 0, 3, 0)]
    {
        let spec = spec(Pace { parallelism, ..Pace::default() }, 0);
        let step = step(RolloutInput { serving, ..input(&spec, 0, moving, 0) });
        assert_eq!(step.stop.len(), stops, "{parallelism} {moving} {serving}");
    }
}

#[test]
fn start_first_starts_the_new_task_before_stopping_the_old() {
    let spec = spec(Pace { parallelism: 2, order: Sequence::StartFirst, ..Pace::default() }, 0);
    let step = step(input(&spec, 0, 0, 0));
    assert_eq!((step.start.len(), step.stop.len()), (2, 0));
}

#[test]
fn the_delay_between_batches_does_not_count_against_the_progress_deadline() {
    let spec = spec(Pace { delay_ms: 900_000, ..Pace::default() }, 0);
    let first = step(input(&spec, 0, 0, 0));
    let mut watch = first.watch;
    for (ms, stops) in [(1_000, 0), (800_000, 0), (901_000, 1)] {
        let step = step(RolloutInput { watch, progress: first.progress.as_ref(), ..input(&spec, 1, 0, ms) });
        assert_eq!((phase(&step), step.stop.len()), (Phase::Going, stops), "{ms}");
        assert!(step.look_ms.is_none_or(|look| look > ms), "{ms}: {:?}", step.look_ms);
        watch = step.watch;
    }
}

fn leaving(n: u8) -> Outdated {
    Outdated { why: StopReason::Draining, ..old(n) }
}

#[test]
fn a_drained_task_is_replaced_first_if_a_machine_is_found_in_time() {
    let spec = spec(Pace::default(), 0);
    let at = |ms: u64| {
        let mut watch = RolloutTimers::default();
        watch.follow(Some(1_000));
        step(RolloutInput { outdated: vec![leaving(1), leaving(2)], watch, ..input(&spec, 0, 0, ms) })
    };
    for (ms, starts, stops) in [(1_000, 2, 0), (999 + LEAVE_MS, 2, 0), (1_000 + LEAVE_MS, 0, 1)] {
        let step = at(ms);
        assert_eq!((step.follow.len(), step.stop.len()), (starts, stops), "{ms}");
    }
}

#[test]
fn tasks_that_cannot_overlap_drain_one_by_one_with_a_bounded_wait() {
    let spec = ServiceSpec { singleton: Singleton::Strict, ..spec(Pace::default(), 0) };
    let at = |moving: u32, ms: u64, watch: RolloutTimers| {
        let outdated = vec![leaving(1), leaving(2)];
        step(RolloutInput { outdated, watch, ..input(&spec, 0, moving, ms) })
    };
    let first = at(0, 1_000, RolloutTimers::default());
    assert_eq!(first.stop.len(), 1);
    let waits = at(1, 2_000, first.watch);
    assert_eq!((waits.stop.len(), waits.look_ms), (0, Some(1_000 + LEAVE_MS)));
    let stuck = at(1, 1_000 + LEAVE_MS, waits.watch);
    assert_eq!(stuck.stop.len(), 1);
    assert_eq!(at(1, 2_000 + LEAVE_MS, stuck.watch).stop.len(), 0);
}

#[test]
fn batches_are_separated_by_the_delay() {
    let spec = spec(Pace { parallelism: 2, delay_ms: 1_000, ..Pace::default() }, 0);
    let first = step(input(&spec, 0, 0, 0));
    assert_eq!(first.stop.len(), 2);
    let under_way = step(RolloutInput { watch: first.watch, ..input(&spec, 0, 2, 100) });
    assert_eq!(under_way.stop.len(), 0);
    let calm = step(RolloutInput { watch: under_way.watch, ..input(&spec, 2, 0, 300) });
    assert_eq!((calm.stop.len(), calm.look_ms), (0, Some(1_300)));
    assert_eq!(step(RolloutInput { watch: calm.watch, ..input(&spec, 2, 0, 1_300) }).stop.len(), 2);
}

#[test]
fn canaries_wait_for_promotion() {
    let spec = spec(Pace { parallelism: 4, ..Pace::default() }, 2);
    assert_eq!(step(input(&spec, 0, 0, 0)).stop.len(), 2);
    let waits = step(input(&spec, 2, 0, 0));
    assert_eq!((waits.stop.len(), phase(&waits)), (0, Phase::Canary));
    let order = |word| RolloutRequest { revision: 2, word };
    let promote = order(RolloutCommand::Promote);
    let goes_on = step(RolloutInput { order: Some(&promote), ..input(&spec, 2, 0, 0) });
    assert_eq!(goes_on.stop.len(), 4);
    let pause = order(RolloutCommand::Pause);
    let promoted = goes_on.progress.as_ref();
    let paused = step(RolloutInput { order: Some(&pause), progress: promoted, ..input(&spec, 3, 0, 0) });
    let later = step(RolloutInput { progress: paused.progress.as_ref(), ..input(&spec, 3, 0, 0) });
    assert_eq!((phase(&paused), phase(&later)), (Phase::Paused, Phase::Going));
    assert_eq!(phase(&step(RolloutInput { order: Some(&pause), ..input(&spec, 0, 0, 0) })), Phase::Paused);
    let other = RolloutRequest { revision: 7, word: RolloutCommand::Pause };
    assert_eq!(step(RolloutInput { order: Some(&other), ..input(&spec, 0, 0, 0) }).stop.len(), 2);
}

#[test]
fn a_proven_revision_needs_no_canaries() {
    let spec = spec(Pace::default(), 1);
    // One canary of another revision is running when the previous revision is deployed again.
    for (from, phase_now, stops) in [(2, Phase::Going, 1), (1, Phase::Canary, 0)] {
        let other = Progress { from, to: 7, phase: Phase::Canary, ..Progress::default() };
        let back = step(RolloutInput { progress: Some(&other), ..input(&spec, 5, 0, 0) });
        assert_eq!((phase(&back), back.stop.len()), (phase_now, stops), "{from}");
        let later = step(RolloutInput { progress: back.progress.as_ref(), ..input(&spec, 5, 0, 100) });
        assert_eq!(phase(&later), phase_now, "{from}");
    }
}

#[test]
fn failures_pause_continue_or_roll_back() {
    for (failure_action, ppm, expected, revert) in [
        (FailureAction::Pause, 0, Phase::Failed, None),
        (FailureAction::Continue, 0, Phase::Going, None),
        (FailureAction::Rollback, 0, Phase::Reverting, Some(1)),
        (FailureAction::Rollback, 200_000, Phase::Going, None),
    ] {
        let spec = spec(Pace { failure_action, max_failure_ppm: ppm, ..Pace::default() }, 0);
        let step = step(RolloutInput { failed: 1, ..input(&spec, 1, 0, 0) });
        assert_eq!((phase(&step), step.revert), (expected, revert), "{failure_action:?} {ppm}");
    }
    let spec = spec(Pace::default(), 0);
    let resume = RolloutRequest { revision: 2, word: RolloutCommand::Resume };
    assert_eq!(phase(&step(RolloutInput { failed: 1, order: Some(&resume), ..input(&spec, 1, 0, 0) })), Phase::Going);
}

#[test]
fn the_progress_deadline_applies_even_when_failures_are_tolerated() {
    let rollout = RolloutPolicy { progress_deadline_ms: Some(30_000), ..RolloutPolicy::default() };
    let spec = ServiceSpec { rollout, ..spec(Pace::default(), 0) };
    let at = |ms: u64, moving: u32| step(RolloutInput { failed: 1, ..input(&spec, 0, moving, ms) });
    assert_eq!(phase(&at(29_999, 1)), Phase::Going);
    let failed = at(30_000, 1);
    assert_eq!(phase(&failed), Phase::Failed);
    // The same happens if a start-first replacement finds no capacity.
    assert_eq!(phase(&at(30_000, 0)), Phase::Failed);
    // A new steward restarts its timers, but the rollout stays failed until a user resumes it.
    let held = failed.progress.unwrap();
    let later = |order| step(RolloutInput { progress: Some(&held), order, ..input(&spec, 1, 0, 0) });
    assert_eq!((phase(&later(None)), later(None).progress.unwrap().reason), (Phase::Failed, held.reason.clone()));
    let resume = RolloutRequest { revision: 2, word: RolloutCommand::Resume };
    assert_eq!(phase(&later(Some(&resume))), Phase::Going);
}

#[test]
fn rollback_picks_a_proven_revision_and_lost_tasks_keep_theirs() {
    let done = |to| Progress { from: 5, to, phase: Phase::Done, ..Progress::default() };
    let failed = |to| Progress { from: 5, to, phase: Phase::Failed, ..Progress::default() };
    let pace = Pace { failure_action: FailureAction::Rollback, ..Pace::default() };
    for (progress, older, whole, from) in [
        (Some(done(7)), 9, None, 7),
        (Some(done(7)), 9, Some(9), 9),
        (Some(failed(7)), 7, None, 5),
        (Some(failed(7)), 7, Some(7), 5),
        (None, 9, None, 9),
        (Some(done(2)), 9, Some(9), 5),
    ] {
        let spec = spec(pace.clone(), 0);
        let (older, progress) = (Some(older), progress.as_ref());
        let input = RolloutInput { failed: 1, older, whole, progress, ..input(&spec, 1, 0, 0) };
        assert_eq!(step(input).revert, Some(from), "{progress:?} {whole:?}");
    }
    // The revision to roll back to is no longer known.
    let rolls_back = spec(pace.clone(), 0);
    let rests = step(RolloutInput { failed: 1, progress: Some(&failed(2)), ..input(&rolls_back, 1, 0, 0) });
    assert_eq!((phase(&rests), rests.revert), (Phase::Failed, None));
    let spec = spec(Pace { failure_action: FailureAction::Pause, ..pace }, 0);
    let before = done(7);
    let rests = step(RolloutInput { failed: 1, progress: Some(&before), ..input(&spec, 1, 0, 0) });
    assert_eq!((phase(&rests), rests.restore), (Phase::Failed, Some((7, 0))));
    let going = step(RolloutInput { progress: Some(&before), ..input(&spec, 1, 0, 0) });
    assert_eq!((phase(&going), going.restore), (Phase::Going, None));
    // The failed claims have been garbage-collected.
    let held = rests.progress.unwrap();
    assert_eq!(phase(&step(RolloutInput { progress: Some(&held), ..input(&spec, 1, 0, 0) })), Phase::Failed);
}

#[test]
fn failures_from_before_the_rollout_do_not_count() {
    let spec = spec(Pace::default(), 0);
    let failed = |revision: u64, attempt: u32, at: u64| {
        let (started_at, ended_at) = (Some(at - 1_000), Some(at));
        let state = ClaimState::Failed;
        let claim = Claim { revision, attempt, state, started_at, ended_at, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: at }
    };
    let ails = |attempt: u32, accepted_at: u64| {
        let (state, health) = (ClaimState::Running, Health::Unhealthy);
        let claim = Claim { revision: 2, attempt, state, health, accepted_at, ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: 0 }
    };
    let unpulled = |at: u64| {
        let reason = Some(crate::model::images::PULL_FAILED.to_string());
        let state = ClaimState::Failed;
        let claim = Claim { revision: 2, attempt: 2, state, reason, ended_at: Some(at), ..Claim::default() };
        ClaimEntry { owner: PeerId([1; 32]), claim: claim.into(), ended_ms: at }
    };
    let now = Now { ms: 60_000, wall: 60_000 };
    for (entries, expected) in [
        // A task that was already running is not part of the rollout, even if it is unhealthy now.
        (vec![ails(1, 49_000)], false),
        (vec![ails(1, 51_000)], true),
        (vec![failed(1, 1, 49_000), ails(2, 49_500)], true),
        (vec![failed(2, 1, 49_000)], false),
        (vec![failed(2, 1, 51_000)], true),
        (vec![failed(2, 1, 49_000), failed(1, 2, 50_000)], false),
        // The other revision's attempt decides, regardless of the machine's clock.
        (vec![failed(1, 1, 49_000), failed(2, 2, 49_500)], true),
        // A failed pull counts only against the rollout that it was part of.
        (vec![failed(1, 1, 49_000), unpulled(49_500)], false),
        (vec![failed(1, 1, 49_000), unpulled(51_000)], true),
        // A faulty member has exhausted the attempt numbers.
        (vec![failed(1, u32::MAX, 49_000), failed(2, u32::MAX, 51_000)], true),
    ] {
        assert_eq!(any_failed(now, &spec, false, 2, 50_000, &entries), expected, "{entries:?}");
    }
    let held = Progress { to: 2, began: 50_000, ..Progress::default() };
    assert_eq!((began(Some(&held), 2, now), began(Some(&held), 3, now)), (50_000, 60_000));
}

#[test]
fn a_reopened_rollout_gets_a_fresh_deadline() {
    let spec = spec(Pace::default(), 0);
    let done = Progress { from: 1, to: 2, phase: Phase::Done, began: 1, ..Progress::default() };
    // An old task reappears long after the rollout finished.
    let again = step(RolloutInput { progress: Some(&done), ..input(&spec, 5, 0, 700_000) });
    assert_eq!((phase(&again), again.progress.as_ref().unwrap().began), (Phase::Going, 700_000));
    // The service is scaled to zero for just as long.
    let progress = again.progress.as_ref();
    let stopped = step(RolloutInput { wanted: 0, progress, watch: again.watch, ..input(&spec, 6, 0, 800_000) });
    let later = step(RolloutInput { progress, watch: stopped.watch, ..input(&spec, 5, 0, 1_500_000) });
    assert_eq!(phase(&later), Phase::Going);
}

#[test]
fn a_rollout_finishes_after_monitoring_and_fails_without_progress() {
    let spec = spec(Pace::default(), 0);
    let held = Progress { from: 1, to: 2, turn: 3, ..Progress::default() };
    let watched = step(RolloutInput { progress: Some(&held), ..input(&spec, 6, 0, 0) });
    assert_eq!((phase(&watched), watched.look_ms), (Phase::Going, Some(5_000)));
    let done = step(RolloutInput { progress: Some(&held), watch: watched.watch, ..input(&spec, 6, 0, 5_000) });
    assert_eq!((phase(&done), done.progress.unwrap().turn), (Phase::Done, 3));
    let stuck = step(RolloutInput { progress: Some(&held), watch: watched.watch, ..input(&spec, 5, 1, 600_000) });
    assert_eq!(phase(&stuck), Phase::Failed);
}

#[test]
fn a_rollout_that_reverts_keeps_its_phase_and_its_reason() {
    let spec = spec(Pace { failure_action: FailureAction::Rollback, ..Pace::default() }, 0);
    let reverting = step(RolloutInput { failed: 1, ..input(&spec, 1, 0, 0) }).progress.unwrap();
    let back = RolloutRequest { revision: 1, word: RolloutCommand::Back };

    for (order, revert) in [(None, Some(1)), (Some(&back), None)] {
        let next = step(RolloutInput { progress: Some(&reverting), order, ..input(&spec, 1, 0, 0) });
        assert_eq!((phase(&next), next.revert), (Phase::Reverting, revert));
        assert_eq!(next.progress.unwrap().reason, reverting.reason);
    }
}

#[test]
fn a_restart_keeps_a_pause_and_a_rollback() {
    let before = spec(Pace::default(), 1);
    let restarted = ServiceSpec { restarts: 1, ..before.clone() };

    let pause = RolloutRequest { revision: before.revision(), word: RolloutCommand::Pause };
    let paused = step(RolloutInput { order: Some(&pause), ..input(&restarted, 0, 0, 0) });
    assert_eq!((phase(&paused), paused.stop.len()), (Phase::Paused, 0));

    let rollback = Progress { from: 1, to: before.revision(), back: true, ..Progress::default() };
    let next = step(RolloutInput { progress: Some(&rollback), ..input(&restarted, 1, 0, 0) }).progress.unwrap();
    assert_eq!((next.from, next.back, next.phase), (before.revision(), true, Phase::Going));
}
