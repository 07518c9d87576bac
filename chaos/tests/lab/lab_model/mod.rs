//! A model-based test of the CLI: random sequences of commands and reboots on three real peers.
//!
//! Each sequence has a seed and a cluster of its own. The seed selects the steps, but not their timing or the placement
//! of tasks.
//!
//! | Module | Purpose |
//! |---|---|
//! | `steps` | Draws the steps of a seed |
//! | `perform` | Runs a step, checks what its command claims, and updates the model |
//! | `model` | The expected state, and the rules for each start and each write of a task |
//! | `checks` | Compares the tasks, the peers and the disks with the model after each step |
//! | `cluster` | The machines, their disks and the app files |
//! | `image` | The builds of the tasks' image, whose program is `task.sh` |
//! | `journal` | The tasks' own reports, which do not pass through Rialto |

mod checks;
mod cluster;
mod image;
mod journal;
mod model;
mod perform;
mod steps;

use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::require_lab;
use perform::Sequence;

/// The default length of a sequence. It has every kind of step.
const STEPS: usize = 30;

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

#[test]
fn a_fixed_sequence_loses_nothing_and_misreports_nothing() {
    if !require_lab() {
        return;
    }
    run_all(1..2, STEPS, 1, Duration::MAX);
}

#[test]
#[ignore = "takes an hour"]
fn random_sequences_lose_nothing_and_misreport_nothing() {
    if !require_lab() {
        return;
    }
    let first = setting("RIALTO_MODEL_SEED").unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs());
    let sequences = setting("RIALTO_MODEL_SEQUENCES");
    let minutes = setting("RIALTO_MODEL_MINUTES").or(sequences.is_none().then_some(60));
    let steps = setting("RIALTO_MODEL_STEPS").map_or(STEPS, |steps| steps as usize);
    run_all(
        first..first.saturating_add(sequences.unwrap_or(u64::MAX)),
        steps,
        setting("RIALTO_MODEL_JOBS").unwrap_or(3).max(1),
        minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(60 * minutes)),
    );
}

/// Runs the sequences of `seeds`, `jobs` at a time. It starts none after `duration`.
fn run_all(seeds: Range<u64>, steps: usize, jobs: u64, duration: Duration) {
    let (began, seeds, outcomes) = (Instant::now(), Mutex::new(seeds), Mutex::new(Vec::new()));
    let next = || seeds.lock().unwrap().next().filter(|_| began.elapsed() < duration);
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(|| {
                while let Some(seed) = next() {
                    let outcome = run(seed, steps);
                    println!("{}", outcome.as_ref().unwrap_or_else(|report| report));
                    outcomes.lock().unwrap().push((seed, outcome.is_ok()));
                }
            });
        }
    });
    let outcomes = outcomes.into_inner().unwrap();
    let failed: Vec<u64> = outcomes.iter().filter(|(_, has_passed)| !has_passed).map(|(seed, _)| *seed).collect();
    println!("{} of {} sequences of {steps} steps passed", outcomes.len() - failed.len(), outcomes.len());
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
}

/// Runs one sequence. Returns a summary, or the report of its failure.
fn run(seed: u64, length: usize) -> Result<String, String> {
    let began = Instant::now();
    let mut sequence = Sequence::new().map_err(|error| format!("seed {seed} FAILED without a cluster: {error:#}"))?;
    let mut listing = String::new();
    let outcome = sequence.set_up().and_then(|()| {
        (1..).zip(steps::draw(seed).take(length)).try_for_each(|(number, (at, step))| {
            listing += &format!("{number:>4} {:>6.1} s  at m{}  {step:?}\n", began.elapsed().as_secs_f64(), at + 1);
            sequence.perform(at, step)
        })
    });
    match outcome {
        Ok(()) => Ok(format!("seed {seed} passed in {} s", began.elapsed().as_secs())),
        Err(error) => Err(format!(
            "{}\nseed {seed} FAILED in the last of these steps:\n{listing}{error:#}\nrepeat it with: make model \
             RIALTO_MODEL_SEED={seed} RIALTO_MODEL_SEQUENCES=1 RIALTO_MODEL_STEPS={length}\n",
            sequence.describe()
        )),
    }
}
