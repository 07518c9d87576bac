//! Commands for examples whose servers take minutes to start.

use std::time::Duration;

use rialto_chaos::netns::{Lab, run_within, until};

/// The timeout of a step that unpacks a large image or starts several Java processes.
pub const SLOW: Duration = Duration::from_secs(300);

/// Runs `rialto` on a machine, and returns its standard output.
pub fn rialto(lab: &Lab, at: usize, arguments: &[&str]) -> Result<String, String> {
    let output = run_within(&mut lab.machine(at).cli_command(arguments), SLOW).and_then(|output| output.ok());
    output.map(|output| output.stdout).map_err(|error| error.to_string())
}

/// Waits until `probe` succeeds. At the timeout, it panics with the app's tasks and logs as machine `at` reports them.
pub fn wait_for<T>(lab: &Lab, at: usize, app: &str, what: &str, mut probe: impl FnMut() -> Result<T, String>) -> T {
    // A probe starts a client, which would take the CPU from the servers if it ran without a pause.
    let paced = || probe().inspect_err(|_| std::thread::sleep(Duration::from_secs(1)));
    until(what, SLOW, paced).map(|(found, _)| found).unwrap_or_else(|error| {
        let report = |arguments: &[&str]| rialto(lab, at, arguments).unwrap_or_else(|error| error);
        panic!("{error}\n{}\n{}", report(&["ps", app]), report(&["logs", "--tail", "40", app]))
    })
}
