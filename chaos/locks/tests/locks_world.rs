//! Tests the lock group simulator: its invariants hold, it detects each injected bug, and it is deterministic. The
//! linearizability checker is compared with brute force and with stateright.

use rialto_locks::injected_bug::InjectedBug;
use rialto_locks_sim::history::{Action, Op};
use rialto_locks_sim::linearizability::{Verdict, check};
use rialto_locks_sim::{FaultKind, Settings, run, run_without_faults};
use rialto_sim::SimRng;
use rialto_sim::network::Distance;
use rialto_test_support::quick_or_full;
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};

fn settings(seed: u64) -> Settings {
    Settings { seed, nodes: 6, clients: 8, seconds: 30, plant: None, only: None }
}

#[test]
fn the_program_passes_its_first_seeds() {
    let status = std::process::Command::new(env!("CARGO_BIN_EXE_locks-sim")).args(["--seeds", "1..24"]).status();
    assert!(status.unwrap().success());
}

#[test]
fn the_first_seeds_violate_no_invariant() {
    let (mut repairs, mut rested) = (0, 0);
    for seed in 1..=quick_or_full(12, 60) {
        let outcome = run(settings(seed));
        repairs += outcome.repairs;
        rested += u32::from(outcome.has_rested);
        assert!(outcome.broken.is_empty(), "SEED={seed}: {:?}", outcome.broken);
        assert!(outcome.grants > 0 && outcome.acts > 100 && outcome.undecided == 0, "SEED={seed}: {outcome:?}");
        assert!(outcome.voters >= 3 && outcome.terms > 1, "SEED={seed}: {outcome:?}");
    }
    assert!(repairs >= quick_or_full(2, 5), "only {repairs} corrupt stores were repaired");
    assert!(rested >= quick_or_full(1, 5), "only {rested} groups rested");
}

#[test]
fn ten_minutes_on_slow_links_fail_no_request_and_cause_no_election() {
    let direct = Distance::new(300, 0.02);
    for (seed, distance) in [(1, direct), (2, direct.relayed())] {
        let outcome = run_without_faults(Settings { nodes: 3, seconds: 600, ..settings(seed) }, distance);
        assert!(outcome.broken.is_empty(), "{distance:?}: {:?}", outcome.broken);
        assert!(outcome.voters == 3 && outcome.acts > 500, "{distance:?}: {outcome:?}");
    }
}

#[test]
fn bugs_that_common_faults_expose_are_detected() {
    for (plant, word) in [
        (InjectedBug::StaleRead, "not linearizable"),
        (InjectedBug::DoubleGrant, "the lock was granted"),
        (InjectedBug::EarlyAck, "acknowledged revision"),
        (InjectedBug::IgnoreHashes, "was not repaired"),
        (InjectedBug::SharedKeys, "not linearizable"),
    ] {
        let seen = (1..=20).flat_map(|seed| run(Settings { plant: Some(plant), ..settings(seed) }).broken);
        assert!(seen.into_iter().any(|broken| broken.contains(word)), "{plant:?} was not detected");
    }
}

/// Two bugs need rare faults: a paused leader that missed its successor, and machines that lose acknowledged writes.
#[test]
fn bugs_that_need_rare_faults_are_detected() {
    // Each search starts at a seed that is known to expose the bug.
    for (plant, only, first) in
        [(InjectedBug::BlindRenewal, FaultKind::Stray, 28), (InjectedBug::HastyPromise, FaultKind::Blackout, 1)]
    {
        let only = Some(only);
        let broken = |plant, seeds| {
            (first..first + seeds).any(|seed| !run(Settings { plant, only, ..settings(seed) }).broken.is_empty())
        };
        assert!(!broken(None, quick_or_full(3, 30)), "{only:?} causes a violation without an injected bug");
        // An unconfirmed renewal causes a violation in about one seed in sixty.
        let panics = std::panic::catch_unwind(|| broken(Some(plant), 300));
        assert!(panics.unwrap_or(true), "{plant:?} was not detected");
    }
}

#[test]
fn a_seed_is_deterministic() {
    let told = |seed| format!("{:?}", run(settings(seed)));
    assert_eq!(told(7), told(7));
    assert_ne!(told(7), told(8));
}

/// Checks linearizability by brute force: every order of every subset of the operations with unknown outcomes.
fn every_order(ops: &[Op], done: u32, value: u64) -> bool {
    let left = |at: &usize| done & 1 << at == 0;
    let all: Vec<usize> = (0..ops.len()).filter(left).collect();
    if all.iter().all(|at| ops[*at].ended.is_none()) {
        return true;
    }
    all.iter().any(|at| {
        let may_be_next = all.iter().all(|other| ops[*other].ended.is_none_or(|ended| ended >= ops[*at].begun));
        let after = ops[*at].act.on(value, ops[*at].ended.is_some());
        may_be_next && after.is_some_and(|after| every_order(ops, done | 1 << at, after))
    })
}

/// Generates a random history, which may or may not be linearizable.
fn history(rng: &mut SimRng, most: u64) -> Vec<Op> {
    (0..rng.between(2, most))
        .map(|_| {
            let begun = rng.below(12);
            let ended = (!rng.chance(0.15)).then(|| begun + 1 + rng.below(6));
            let act = match rng.below(3) {
                0 => Action::Write(rng.between(1, 3)),
                1 => Action::Read(rng.below(4)),
                _ => Action::Swap(rng.below(3), rng.between(1, 3), rng.chance(0.5)),
            };
            Op { begun, ended, act }
        })
        .filter(|op| op.ended.is_some() || !matches!(op.act, Action::Read(_)))
        .collect()
}

#[test]
fn the_checker_agrees_with_brute_force() {
    let mut rng = SimRng::new(1, "histories");
    let mut verdicts = [0; 2];
    for _ in 0..20_000 {
        let ops = history(&mut rng, 6);
        let holds = every_order(&ops, 0, 0);
        assert_eq!(check(&ops) == Verdict::Linearizable, holds, "{ops:?}");
        verdicts[usize::from(holds)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 1_000), "both verdicts are frequent: {verdicts:?}");
}

/// The sequential specification of a register, for stateright.
#[derive(Clone, Default)]
struct Number(u64);

#[derive(Clone, Debug, PartialEq)]
enum Invoked {
    Write(u64),
    Read,
    Swap(u64, u64),
}

#[derive(Clone, Debug, PartialEq)]
enum Returned {
    Written,
    Value(u64),
    Swapped(bool),
}

impl SequentialSpec for Number {
    type Op = Invoked;
    type Ret = Returned;

    fn invoke(&mut self, wanted: &Invoked) -> Returned {
        match *wanted {
            Invoked::Write(new) => {
                self.0 = new;
                Returned::Written
            }
            Invoked::Read => Returned::Value(self.0),
            Invoked::Swap(old, new) => {
                let does = self.0 == old;
                self.0 = if does { new } else { self.0 };
                Returned::Swapped(does)
            }
        }
    }
}

/// Returns the verdict of stateright's tester. Each operation has its own thread. At equal times, starts come before
/// ends.
fn stateright_verdict(ops: &[Op]) -> bool {
    let told = |act: Action| match act {
        Action::Write(new) => (Invoked::Write(new), Returned::Written),
        Action::Read(seen) => (Invoked::Read, Returned::Value(seen)),
        Action::Swap(old, new, done) => (Invoked::Swap(old, new), Returned::Swapped(done)),
    };
    let begins = ops.iter().enumerate().map(|(at, op)| (op.begun, 0, at));
    let ends = ops.iter().enumerate().filter_map(|(at, op)| Some((op.ended?, 1, at)));
    let mut happened: Vec<(u64, u8, usize)> = begins.chain(ends).collect();
    happened.sort_unstable();
    let mut tester = LinearizabilityTester::new(Number::default());
    for (_, kind, at) in happened {
        let (wanted, answer) = told(ops[at].act);
        let taken = if kind == 0 { tester.on_invoke(at, wanted) } else { tester.on_return(at, answer) };
        taken.expect("each thread has one operation in flight");
    }
    tester.is_consistent()
}

#[test]
fn the_checker_agrees_with_stateright() {
    let mut rng = SimRng::new(2, "histories");
    let mut verdicts = [0; 2];
    for _ in 0..4_000 {
        let ops = history(&mut rng, 7);
        let holds = stateright_verdict(&ops);
        assert_eq!(check(&ops) == Verdict::Linearizable, holds, "{ops:?}");
        verdicts[usize::from(holds)] += 1;
    }
    assert!(verdicts.iter().all(|count| *count > 200), "both verdicts are frequent: {verdicts:?}");
}
