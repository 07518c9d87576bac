//! Measures `map` of trivial calls in the Python SDK's executor and in Dask's client, on the same three peers.

use std::time::Duration;

use anyhow::Result;
use rialto_chaos::netns::{Lab, python_sdk, run_within};
use serde::Deserialize;

use crate::results::{Results, Target};

const LIMIT: Duration = Duration::from_secs(1800);

/// The output of `sdk/python/bench/compare_map.py`: the calls per second of each round.
#[derive(Deserialize)]
struct Rates {
    rialto: Vec<f64>,
    dask: Vec<f64>,
}

pub fn measure(results: &mut Results, calls: usize, rounds: usize) -> Result<()> {
    let mut lab = Lab::new(3)?;
    lab.found()?;
    let Some(python) = lab.install_python_on_machines()? else {
        println!("skipping python: the tools of the Python SDK are not installed (scripts/setup)");
        return Ok(());
    };
    let mut command = lab.machine(0).python_command(&python);
    command.arg(python_sdk("bench/compare_map.py")).args([calls.to_string(), rounds.to_string()]);
    let Rates { rialto, dask } = run_within(&mut command, LIMIT)?.ok()?.json()?;
    let ratios = rialto.iter().zip(&dask).map(|(ours, theirs)| ours / theirs).collect();
    results.add(format!("pool.map of {calls} trivial calls, three warm workers"), "/s", rialto, Target::None);
    results.add("Dask's client.map and gather of the same", "/s", dask, Target::None);
    results.add("pool.map compared with Dask", "×", ratios, Target::AtLeast(3.0));
    Ok(())
}
