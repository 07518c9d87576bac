//! The interface that both failure detectors implement.

use crate::network::Network;

/// One machine marked another as down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Down {
    pub at_us: u64,
    pub by: usize,
    pub of: usize,
}

/// A whole cluster in virtual time. All machines know each other from the start.
pub trait Detector {
    fn now_us(&self) -> u64;

    /// Runs all events up to this time.
    fn run_until(&mut self, until_us: u64);

    fn network(&mut self) -> &mut Network;

    /// Stops a machine without any notification, as a power failure does.
    fn kill(&mut self, machine: usize);

    /// Pauses a process, as SIGSTOP does. Its kernel keeps buffering input.
    fn pause(&mut self, machine: usize, ms: u64);

    /// Whether one machine currently marks another as down.
    fn holds_down(&self, by: usize, of: usize) -> bool;

    /// Returns the down markings since the previous call.
    fn downs(&mut self) -> Vec<Down>;

    /// The minimum, mean and maximum number of persistent connections per machine. `None` if the detector uses none.
    fn links(&self) -> Option<(usize, f64, usize)>;

    /// Named counters of the detector's cost.
    fn costs(&self) -> Vec<(&'static str, u64)>;
}
