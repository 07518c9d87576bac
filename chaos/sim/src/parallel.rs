//! Runs many seeds in parallel on all cores.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::run::{Outcome, Settings, run};

thread_local! {
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The result of one seed.
#[derive(Debug)]
pub struct SeedResult {
    pub seed: u64,
    /// The outcome, or the panic message if the run panicked.
    pub outcome: Result<Outcome, String>,
    /// The real time that the run took.
    pub took: Duration,
}

impl SeedResult {
    /// Whether the run ended without a violation or a panic.
    pub fn is_fine(&self) -> bool {
        self.outcome.as_ref().is_ok_and(|outcome| outcome.violations.is_empty())
    }
}

/// Runs each seed with its settings and reports it as it finishes. Returns the number of failed seeds.
pub fn run_many(
    seeds: RangeInclusive<u64>,
    settings: impl Fn(u64) -> Settings + Sync,
    report: impl Fn(&SeedResult) + Sync,
) -> u64 {
    let run_seed = |seed| run(&settings(seed));
    for_each_seed(seeds, run_seed, |seed, outcome, took| {
        let result = SeedResult { seed, outcome, took };
        report(&result);
        result.is_fine()
    })
}

/// Runs each seed on some core, and passes `report` the seed, its outcome or its panic's message, and the real time that
/// it took. `report` returns whether the seed has passed. Returns the number of those that have not.
#[doc(hidden)]
pub fn for_each_seed<T>(
    seeds: RangeInclusive<u64>,
    run_seed: impl Fn(u64) -> T + Sync,
    report: impl Fn(u64, Result<T, String>, Duration) -> bool + Sync,
) -> u64 {
    panic::set_hook(Box::new(|info| LAST_PANIC.set(info.to_string())));
    let next = AtomicU64::new(0);
    let failed = AtomicU64::new(0);
    let last = seeds.end() - seeds.start();
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u64);
    std::thread::scope(|scope| {
        for _ in 0..cores.min(last.saturating_add(1)) {
            scope.spawn(|| {
                loop {
                    let nth = next.fetch_add(1, Ordering::Relaxed);
                    if nth > last {
                        return;
                    }
                    let seed = seeds.start() + nth;
                    let began = Instant::now();
                    let outcome = panic::catch_unwind(AssertUnwindSafe(|| run_seed(seed)));
                    let outcome = outcome.map_err(|_| LAST_PANIC.take());
                    let has_passed = report(seed, outcome, began.elapsed());
                    failed.fetch_add(u64::from(!has_passed), Ordering::Relaxed);
                }
            });
        }
    });
    drop(panic::take_hook());
    failed.into_inner()
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use SeedResult as Ran;
