//! Incidents on three real peers: a release, which is usually bad, and then an operator's second step.
//!
//! An outside client judges each exit code. A command may exit with 0 only if its request holds. It must exit with 0
//! after a good release, and so must every way back from a bad one. Odd seeds run the CLI over a slow link.
//!
//! | Module | Purpose |
//! |---|---|
//! | `plan` | Draws the app and the incidents of a seed |
//! | `release` | The app file of a release, whose program is `task.sh` |
//! | `operator` | Runs the commands, and states what each one promises |
//! | `witness` | The outside client, which checks those promises without asking Rialto |
//! | `relay` | The slow link |

mod operator;
mod plan;
mod relay;
mod release;
mod witness;

use std::time::{Duration, Instant};

use rialto_test_support::require_program;

use crate::require_lab;
use crate::seeds::{run_all, setting};
use operator::Operator;
use plan::Plan;

/// The number of peers. The machine after them runs only the client.
const PEERS: usize = 3;

#[test]
#[ignore = "takes a minute for each seed"]
fn no_command_has_a_wrong_exit_code() {
    if !require_lab() || !require_program("busybox") {
        return;
    }
    let first = setting("RIALTO_INCIDENTS_SEED").unwrap_or(1);
    let count = setting("RIALTO_INCIDENTS_SEEDS").unwrap_or(20);
    let jobs = setting("RIALTO_INCIDENTS_JOBS").unwrap_or(5);
    run_all(first..first.saturating_add(count), jobs, Duration::MAX, run);
}

fn run(seed: u64) -> Result<String, String> {
    let began = Instant::now();
    let plan = Plan::draw(seed);
    println!("seed {seed}: {plan:?}");

    match Operator::new(seed, &plan).and_then(|mut operator| operator.perform(&plan.incidents)) {
        Ok(()) => Ok(format!("seed {seed} passed in {} s", began.elapsed().as_secs())),
        Err(error) => Err(format!(
            "seed {seed} FAILED: {error:#}\n{plan:?}\n\
             repeat it with: make incidents RIALTO_INCIDENTS_SEED={seed} RIALTO_INCIDENTS_SEEDS=1\n"
        )),
    }
}
