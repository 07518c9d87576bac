//! Measures `rialto run host true` end to end, compared with `crun run` if crun is installed.

use std::time::Duration;

use anyhow::Result;
use rialto_chaos::netns::{Lab, run_within};

use crate::crun::Crun;
use crate::results::{Results, Target};

const LIMIT: Duration = Duration::from_secs(60);
const PEERS: usize = 3;

/// Runs `true` round-robin at three peers, and equally often under crun on a machine without a peer.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS + 1)?;
    lab.found_with(PEERS)?;
    let crun = Crun::prepare(lab.machine(PEERS), &lab.folder().join("crun"));
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    // The first run at each peer warms caches and is not counted.
    for round in 0..samples + PEERS {
        let machine = lab.machine(round % PEERS);
        let took = run_within(&mut machine.cli_command(&["run", "host", "true"]), LIMIT)?.ok()?.took;
        let baseline_result = crun.as_ref().ok().map(|crun| crun.run(round)).transpose()?;
        if round >= PEERS {
            ours.push(milliseconds(took));
            theirs.extend(baseline_result.map(milliseconds));
        }
    }
    results.add("rialto run host true, three peers", "ms", ours, Target::AtMost(150.0));
    match crun {
        Ok(_) => results.add("crun run of the same, no cluster", "ms", theirs, Target::None),
        Err(reason) => println!("skipping crun: {reason:#}"),
    }
    Ok(())
}

fn milliseconds(took: Duration) -> f64 {
    took.as_secs_f64() * 1000.0
}
