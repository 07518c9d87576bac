//! Commands for examples whose servers take minutes to start.

use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within};

/// The timeout of a step that unpacks a large image or starts several Java processes.
pub const SLOW: Duration = Duration::from_secs(300);

/// Runs `rialto` on a machine, and returns its standard output.
pub fn rialto(lab: &Lab, at: usize, arguments: &[&str]) -> Result<String, String> {
    let output = run_within(&mut lab.machine(at).cli_command(arguments), SLOW).and_then(|output| output.ok());
    output.map(|output| output.stdout).map_err(|error| error.to_string())
}
