//! The copies of a block volume under random faults and in scripted stories. Each injected bug must be caught.

mod stories;

use std::ops::RangeInclusive;

use rialto_node_mirror::InjectedBug::{self, *};
use rialto_node_mirror::store::Bug;
use rialto_volumes_sim::Fault::{self, *};
use rialto_volumes_sim::{Settings, run};

/// Runs seeds, and returns the sums of their flushes, mounts and snapshots.
fn run_seeds(seeds: RangeInclusive<u64>) -> (u64, u64, u64) {
    let (mut sums, mut failures) = ((0, 0, 0), Vec::new());
    for seed in seeds.clone() {
        let mut settings = Settings::of_seed(seed, None);
        settings.is_traced = seeds.start() == seeds.end();
        match run(settings, None) {
            Ok(counts) => sums = (sums.0 + counts.flushes, sums.1 + counts.mounts, sums.2 + counts.snapshots),
            Err(violation) => failures.push(format!("SEED={seed}: {violation}")),
        }
    }
    let replay = "RIALTO_VOLUME_SEEDS=SEED cargo test --workspace --test mirror_sim many_seeds -- --ignored";
    assert!(failures.is_empty(), "{}\nTo trace one: {replay}", failures.join("\n"));
    sums
}

#[test]
fn the_first_seeds_violate_no_invariant() {
    let (flushes, mounts, snapshots) = run_seeds(1..=42);
    assert!(
        flushes > 5_000 && mounts > 150 && snapshots > 100,
        "{flushes} flushes, {mounts} mounts, {snapshots} snapshots"
    );
}

#[test]
#[ignore = "takes minutes"]
fn many_seeds_violate_no_invariant() {
    let seeds = std::env::var("RIALTO_VOLUME_SEEDS").unwrap_or("1..2000".into());
    let (first, last) = seeds.split_once("..").unwrap_or((&seeds, &seeds));
    let (flushes, mounts, snapshots) = run_seeds(first.parse().unwrap()..=last.parse().unwrap());
    println!("seeds {seeds}: {flushes} flushes, {mounts} mounts, {snapshots} snapshots");
}

#[test]
fn a_seed_is_deterministic() {
    let counts = |seed| run(Settings::of_seed(seed, None), None).unwrap();
    assert_eq!(counts(7), counts(7));
    assert_ne!(counts(7), counts(14));
}

#[test]
fn full_copies_free_blocks_under_random_faults() {
    let faults = [FullDisk, FullDisk, Crash, ResetLinks, LostReplies];
    let frees = |seed| match run(Settings::of_seed(seed, None), Some(&faults)) {
        Ok(counts) => counts.frees,
        Err(violation) => panic!("seed {seed}: {violation}"),
    };
    assert!((1..=12).map(frees).sum::<u64>() > 0);
}

/// The stories catch the other bugs, which need a rare order of events.
#[test]
fn random_faults_expose_injected_bugs() {
    let bugs: [(InjectedBug, &[Fault], &str); 16] = [
        (ReorderWrites, &[PowerLoss], "lost"),
        (AnswerUnsynced, &[PowerLoss], "lost"),
        (SkipOwnSync, &[SlowDisk], "lost"),
        (FlushAlone, &[Isolation], "lost"),
        (IgnoreMinCopies, &[Partition], "below min_copies"),
        (PromoteOutOfSync, &[Partition, HostileIntent], "lost"),
        (PromoteEmpty, &[Wipe], "lost"),
        (FailBeforeKill, &[HostileIntent], "a running task"),
        (MountEarly, &[Blackout, SlowLinks], "copies differ"),
        (FormatAgain, &[Wipe], "formats a volume"),
        (IgnorePrimaryMarks, &[Partition], "lost"),
        (IgnoreSecondaryMarks, &[Isolation], "lost"),
        (SkipSnapshots, &[Partition], "no progress"),
        (SkipRepair, &[Scrub], "missed a flipped bit"),
        (Store(Bug::UnsyncedMark), &[Blackout], "unreadable"),
        (Store(Bug::UnverifiedRead), &[FlippedBit], "read with a flipped bit"),
    ];
    let is_caught = |(bug, faults, words): &(InjectedBug, &[Fault], &str)| {
        (1..=40).any(|seed| {
            run(Settings::of_seed(seed, Some(*bug)), Some(faults)).is_err_and(|violation| violation.contains(words))
        })
    };
    let missed: Vec<_> = bugs.iter().filter(|bug| !is_caught(bug)).collect();
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
