//! Tests the simulator itself: it is deterministic, scenarios pass, and injected bugs are detected.

use std::collections::BTreeSet;
use std::io::Write;
use std::sync::Mutex;

use rialto_protocol::base::codec::decode;
use rialto_protocol::ledger::record::{Kind, RecordKey};
use rialto_protocol::model::Machine;
use rialto_protocol::wire::{PROTOCOL, PROTOCOL_MIN};
use rialto_sim::faults::Plan;
use rialto_sim::injected_bug::INJECTED_BUGS;
use rialto_sim::{Outcome, Scenario, Settings, World, run};
use rialto_test_support::quick_or_full;

/// Each injected bug must be detected within this many seeds, starting at the next constant.
const BUG_SEEDS_MAX: u64 = 40;
const BUG_SEED_FIRST: u64 = 127;
/// Other first seeds, for the bugs that need a fault which few seeds draw. They shorten the search.
const RARE_BUG_SEED_FIRST: &[(&str, u64)] = &[
    ("anyone-stops", 153),
    ("blind-executors", 128),
    ("copy-before-exit", 149),
    ("drop-unknown", 128),
    ("endless-leases", 129),
    ("forget-removals", 133),
    ("hold-changes", 130),
    ("ignore-failures", 128),
    ("ignore-lost-keys", 131),
    ("ignore-overflow", 144),
    ("ignore-permits", 131),
    ("jump-gaps", 129),
    ("jump-the-queue", 128),
    ("keep-forks", 274),
    ("keep-subnet", 132),
    ("keep-void-admissions", 133),
    ("lose-revocations", 133),
    ("need-a-majority", 129),
    ("never-fall-back", 137),
    ("numbers-alone", 153),
    ("overlap-writers", 85),
    ("revive-ended", 128),
    ("roll-all-at-once", 130),
    ("shrink-at-once", 132),
    ("spend-undrawn", 136),
    ("start-half-gangs", 130),
    ("stop-unprepared", 130),
    ("trust-through", 135),
    ("trust-unverified", 135),
];

fn settings(seed: u64) -> Settings {
    Settings { seed, machines: 10, scenario: None, trace: false, plant: None }
}

#[test]
fn a_seed_is_deterministic() {
    for machines in quick_or_full(vec![4], vec![3, 10]) {
        let once: Outcome = run(&Settings { machines, ..settings(7) });
        let again = run(&Settings { machines, ..settings(7) });
        assert_eq!(once.trace_hash, again.trace_hash);
        assert_eq!(once.violations, again.violations);
        assert_ne!(once.trace_hash, run(&Settings { machines, ..settings(8) }).trace_hash);
    }
}

#[test]
fn every_scenario_passes() {
    for name in rialto_sim::scenario::names() {
        for seed in 1..=quick_or_full(1, 3) {
            let scenario = Scenario::named(name).unwrap();
            let machines = scenario.peers.unwrap_or(10);
            let outcome = run(&Settings { machines, scenario: Some(scenario), ..settings(seed) });
            assert_eq!(outcome.violations, [], "{name}, SEED={seed}");
        }
    }
}

#[test]
fn clusters_of_one_two_three_and_five_hold_their_invariants() {
    for machines in [1, 2, 3, 5] {
        for seed in 1..=quick_or_full(1, 5) {
            let outcome = run(&Settings { machines, ..settings(seed) });
            assert_eq!(outcome.violations, [], "{machines} machines, SEED={seed}");
        }
    }
}

/// The runs of `sim --seeds 1..24`.
#[test]
fn the_first_seeds_violate_no_invariant() {
    for seed in 1..=24 {
        let machines = 3 + seed as usize % 8;
        assert_eq!(run(&Settings { machines, ..settings(seed) }).violations, [], "SEED={seed}");
    }
}

/// The seed loses the response that brings a clone's deploys to its original.
#[test]
fn an_original_asks_again_for_the_records_of_its_clone() {
    assert_eq!(run(&Settings { machines: 3, ..settings(960) }).violations, []);
}

/// In this seed, one side of a partition delivers an incident that the other side withdraws.
#[test]
fn an_incident_of_one_side_of_a_partition_is_resolved() {
    assert_eq!(run(&settings(218)).violations, []);
}

#[test]
fn some_seeds_have_members_of_an_earlier_version() {
    let mixed = (1..=1_000).filter(|seed| !Plan::draw(*seed, 10).earlier.is_empty()).count();
    assert!((50..150).contains(&mixed), "{mixed} of 1000");
}

#[test]
fn a_member_runs_an_earlier_version_until_it_restarts() {
    let mut world = World::new(1, 3);
    world.earlier.insert(2);
    world.gather();
    for protocol in [PROTOCOL_MIN, PROTOCOL] {
        world.run_until(world.now_ms() + 10_000);
        let key = (world.machines[2].id, RecordKey { kind: Kind::MACHINE, id: "".into() });
        let value = world.machines[0].disk.records[&key].record.value.as_deref().unwrap();
        assert_eq!(decode::<Machine>(value).unwrap().protocol, protocol);
        world.crash(2, false);
        world.start(2);
    }
}

#[test]
fn injected_bugs_are_detected_first_half() {
    every_other_is_found(0);
}

#[test]
fn injected_bugs_are_detected_second_half() {
    every_other_is_found(1);
}

/// Asserts for every second injected bug that its invariant detects it, on a seed that passes without the bug.
fn every_other_is_found(first: usize) {
    let is_selected = |name, invariant| quick_or_full(representative(invariant) == Some(name), true);
    let plants = INJECTED_BUGS.iter().filter(|(name, _, invariant, _)| is_selected(*name, *invariant));
    let plants = plants.skip(first).step_by(2);
    let wrong: Vec<String> = plants.filter_map(|plant| found(plant).err()).collect();
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The one bug of an invariant that a quick run injects. Bugs with equal seeds share the run without a bug.
fn representative(invariant: &str) -> Option<&'static str> {
    let bugs = INJECTED_BUGS.iter().filter(|bug| bug.2 == invariant);
    bugs.map(|bug| bug.0).min_by_key(|name| first_seed(name))
}

fn first_seed(name: &str) -> u64 {
    RARE_BUG_SEED_FIRST.iter().find(|(bug, _)| *bug == name).map_or(BUG_SEED_FIRST, |(_, seed)| *seed)
}

fn found((name, plant, invariant, _): &(&str, rialto_sim::InjectedBug, &str, &str)) -> Result<(), String> {
    let first_seed = first_seed(name);
    for seed in (first_seed..).take(BUG_SEEDS_MAX as usize) {
        let with_bug = run(&Settings { plant: Some(*plant), ..settings(seed) });
        if with_bug.violations.first().is_some_and(|violation| violation.promise == *invariant) {
            if seed != first_seed {
                // The test harness does not capture this line, so it shows in a passing run.
                writeln!(std::io::stderr(), "note: start the search for (\"{name}\", {seed}) there to save time").ok();
            }
            return passes(seed).map_err(|violation| format!("SEED={seed} fails without {name}: {violation}"));
        }
    }
    Err(format!("{name} is not caught by {invariant} in {BUG_SEEDS_MAX} seeds"))
}

/// Runs a seed without a bug, once for all the bugs that it catches.
fn passes(seed: u64) -> Result<(), String> {
    static CHECKED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
    let is_new = CHECKED.lock().unwrap().insert(seed);
    let violation = is_new.then(|| run(&settings(seed)).violations.into_iter().next()).flatten();
    violation.map_or(Ok(()), |violation| Err(format!("{violation:?}")))
}
