//! Measures what a machine pool costs under a daily load, in the simulator.

use anyhow::{Error, Result};
use rialto_sim::pools::sine;

use crate::results::{Results, Target};

/// Simulates one day, `speed` times faster than the cluster's own delays.
pub fn measure(results: &mut Results, speed: u64) -> Result<()> {
    let day = sine::run(1, speed).map_err(Error::msg)?;
    let ratio = day.machine_hours / day.least_machine_hours;
    results.add("pool: machine hours over the least possible", "×", vec![ratio], Target::AtMost(1.25));
    results.add("pool: wanted CPU time in which tasks did not run", "%", vec![100.0 * day.unserved], Target::None);
    results.add("pool: most machines at once", "machines", vec![day.peak as f64], Target::None);
    results.add("pool: machines created", "machines", vec![f64::from(day.created)], Target::None);
    Ok(())
}
