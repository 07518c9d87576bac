//! A model-based test of the CLI: random sequences of commands and reboots on three real peers.
//!
//! Each sequence has a seed and a cluster of its own. The seed selects the steps, but not their timing or the placement
//! of tasks.
//!
//! | Module | Purpose |
//! |---|---|
//! | `steps` | Draws the steps of a seed |
//! | `perform` | Runs a step, checks what its command claims, and updates the model |
//! | `restores` | The steps with tar archives, and what all restores have in common |
//! | `snapshots` | The steps with snapshots |
//! | `repositories` | The steps with restic's backups, and the damage to their repositories |
//! | `mirrors` | The steps that convert, switch and fail over mirrors |
//! | `troubles` | The situations in which Rialto prints hints |
//! | `hints` | Finds the commands that Rialto suggests, and reads what they say about data |
//! | `obey` | Runs those commands, and checks that they lose no other data |
//! | `model` | The expected state, and the rules for each start and each write of a task |
//! | `checks` | Compares the tasks, the peers and the disks with the model after each step |
//! | `cluster` | The machines, their disks and the app files |
//! | `image` | The builds of the tasks' image, whose program is `task.sh` |
//! | `journal` | The tasks' own reports, which do not pass through Rialto |

mod checks;
mod cluster;
mod hints;
mod image;
mod journal;
mod mirrors;
mod model;
mod obey;
mod perform;
mod repositories;
mod restores;
mod snapshots;
mod steps;
mod troubles;

use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rialto_chaos::netns::can_mirror;

use crate::require_lab;
use crate::seeds::{run_all, setting};
use perform::Sequence;
use steps::Turn;

#[test]
fn a_fixed_sequence_loses_nothing_and_misreports_nothing() {
    if !require_lab() {
        return;
    }
    println!("{}", run("the fixed sequence", steps::fixed()).unwrap_or_else(|report| panic!("{report}")));
}

#[test]
#[ignore = "takes an hour"]
fn random_sequences_lose_nothing_and_misreport_nothing() {
    if Command::new("restic").arg("version").output().is_err() {
        return rialto_test_support::skip("restic is missing; scripts/setup installs it");
    }
    if can_mirror().map_err(rialto_test_support::skip).is_err() || !require_lab() {
        return;
    }
    let first = setting("RIALTO_MODEL_SEED").unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs());
    let sequences = setting("RIALTO_MODEL_SEQUENCES");
    let minutes = setting("RIALTO_MODEL_MINUTES").or(sequences.is_none().then_some(60));
    let steps = setting("RIALTO_MODEL_STEPS").map_or(steps::ROUND, |steps| steps as usize);
    let seeds = first..first.saturating_add(sequences.unwrap_or(u64::MAX));
    let jobs = setting("RIALTO_MODEL_JOBS").unwrap_or(3);
    let duration = minutes.map_or(Duration::MAX, |minutes| Duration::from_secs(60 * minutes));
    run_all(seeds, jobs, duration, |seed| {
        run(&format!("seed {seed}"), steps::draw(seed).take(steps)).map_err(|report| {
            format!(
                "{report}repeat it with: make model RIALTO_MODEL_SEED={seed} RIALTO_MODEL_SEQUENCES=1 \
                 RIALTO_MODEL_STEPS={steps}\n"
            )
        })
    });
}

/// Runs one sequence. Returns a summary, or the report of its failure.
fn run(name: &str, turns: impl Iterator<Item = Turn>) -> Result<String, String> {
    let began = Instant::now();
    let mut sequence = Sequence::new().map_err(|error| format!("{name} FAILED without a cluster: {error:#}\n"))?;
    let mut listing = String::new();
    let outcome = sequence.set_up().and_then(|()| {
        (1..).zip(turns).try_for_each(|(number, turn)| {
            let seconds = began.elapsed().as_secs_f64();
            let twice = if turn.repeats { ", twice" } else { "" };
            listing += &format!("{number:>4} {seconds:>6.1} s  at m{}  {:?}{twice}\n", turn.at + 1, turn.step);
            sequence.perform(turn)
        })
    });
    let remarks: String = sequence.remarks.iter().map(|remark| format!("\n    {remark}")).collect();
    match outcome {
        Ok(()) => Ok(format!("{name} passed in {} s{remarks}", began.elapsed().as_secs())),
        Err(error) => Err(format!(
            "{}--- remarks:{remarks}\n\n{name} FAILED in the last of these steps:\n{listing}{error:#}\n",
            sequence.describe()
        )),
    }
}
