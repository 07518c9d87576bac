//! Bad releases and an operator's second step: a few seeds, the injected bugs, and the sweep.

use std::collections::BTreeSet;

use rialto_protocol::api::ChangeState;
use rialto_protocol::base::injected_bug::{OutageBug, ResultBug};
use rialto_sim::incidents::{IncidentBug, Release, Step, Tally, has_faults, pair_of, run};
use rialto_sim::invariants::{RESULTS_END, RESULTS_TRUE, STOPS_ANNOUNCED, WORKING_STOPS_LAST};
use rialto_test_support::{quick_or_full, seeds};

/// The number of pairs of release and step.
const PAIRS: u64 = (Release::ALL.len() * Step::ALL.len()) as u64;
/// Each injected bug must be detected within this many suitable seeds.
const BUG_SEEDS_MAX: usize = 80;

/// Runs the seeds, and fails after the last one if any has a violation. Returns the states in which changes ended.
fn check(seeds: impl Iterator<Item = u64>, trace: bool) -> Vec<ChangeState> {
    let mut tally = Tally::default();
    let mut states = Vec::new();
    let mut failures = Vec::new();
    for seed in seeds {
        let report = run(seed, None, trace);
        if let Some(violation) = report.violations.first() {
            failures.push(format!("SEED={seed}: {:?}, then {:?}: {violation:?}", report.release, report.step));
        }
        tally.add(&report);
        states.extend(report.results);
    }

    println!("{tally}");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    states
}

/// Asserts that an invariant detects a bug in a seed that passes without it. `suits` skips the pairs that cannot show it.
fn assert_detected(bug: IncidentBug, invariant: &str, suits: fn(Release, Step) -> bool) {
    let is_suitable = |seed: &u64| {
        let (release, step) = pair_of(*seed);
        suits(release, step) && !has_faults(*seed)
    };
    let detects = |seed: &u64| run(*seed, Some(bug), false).violations.iter().any(|found| found.promise == invariant);

    let seed = (1..100_000).filter(is_suitable).take(BUG_SEEDS_MAX).find(detects);
    let seed = seed.unwrap_or_else(|| panic!("{invariant} does not detect {bug:?}"));
    assert_eq!(run(seed, None, false).violations, [], "SEED={seed} fails without {bug:?}");
}

#[test]
fn consecutive_seeds_have_every_pair_of_release_and_step() {
    let pairs: BTreeSet<(Release, Step)> = (1..=PAIRS).map(pair_of).collect();
    assert_eq!(pairs.len() as u64, PAIRS);
}

#[test]
fn the_invariants_hold_in_incidents() {
    // Twelve seeds have every release and every step.
    let states = check(1..=quick_or_full(12, PAIRS), false);
    assert!(states.contains(&ChangeState::Succeeded) && states.contains(&ChangeState::Failed), "{states:?}");
}

#[test]
fn a_false_success_is_detected() {
    assert_detected(IncidentBug::Judge(ResultBug::SkipStability), RESULTS_TRUE, |_, _| true);

    let stays_open = |release: Release, _: Step| release == Release::MigrationHangs;
    assert_detected(IncidentBug::Judge(ResultBug::IgnoreReplacement), RESULTS_TRUE, stays_open);
}

#[test]
fn a_change_that_waits_in_silence_is_detected() {
    assert_detected(IncidentBug::Judge(ResultBug::NeverJudge), RESULTS_END, |_, _| true);
}

#[test]
fn a_restart_that_the_plan_hides_is_detected() {
    assert_detected(IncidentBug::RestartUnplanned, STOPS_ANNOUNCED, |_, _| true);
}

#[test]
fn stopping_the_last_working_task_is_detected() {
    assert_detected(IncidentBug::RollAllAtOnce, WORKING_STOPS_LAST, |release, _| release == Release::Good);

    let breaks_first_slot = |release: Release, step: Step| release == Release::NeverHealthy && step == Step::Scale;
    assert_detected(IncidentBug::Outage(OutageBug::ScaleDownBySlot), WORKING_STOPS_LAST, breaks_first_slot);
}

/// `SEED=n` replays one seed with a trace, and `SEEDS=a..b` runs a range.
#[test]
#[ignore = "slow"]
fn the_invariants_hold_in_incidents_of_many_seeds() {
    check(seeds(500), std::env::var_os("SEED").is_some());
}
