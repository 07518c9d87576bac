//! Runs the seeds of a random test, several at a time.

use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The number in an environment variable.
pub fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Runs `jobs` seeds at a time, and starts none after `duration`. `run` returns a summary, or the report of a failure.
/// Panics at the end if a seed has failed.
pub fn run_all(seeds: Range<u64>, jobs: u64, duration: Duration, run: impl Fn(u64) -> Result<String, String> + Sync) {
    let (began, seeds, outcomes) = (Instant::now(), Mutex::new(seeds), Mutex::new(Vec::new()));
    let next = || seeds.lock().unwrap().next().filter(|_| began.elapsed() < duration);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let outcome = run(seed);
                    outcomes.lock().unwrap().push((seed, outcome.is_ok()));
                    println!("{}", outcome.unwrap_or_else(|report| report));
                }
            });
        }
    });

    let outcomes = outcomes.into_inner().unwrap();
    let failed: Vec<u64> = outcomes.iter().filter(|(_, has_passed)| !has_passed).map(|(seed, _)| *seed).collect();
    println!("{} of {} seeds passed", outcomes.len() - failed.len(), outcomes.len());
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}
