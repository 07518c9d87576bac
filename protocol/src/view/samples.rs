//! Tells the driver when to measure this machine.

use crate::view::View;

/// The interval between measurements of a machine with only ordinary tasks, in ms.
const ORDINARY_MS: u64 = 10_000;
/// The same with spare tasks, whose eviction depends on them.
const SPARE_MS: u64 = 2_000;

impl View<'_> {
    /// The interval at which the brain needs [`crate::Trigger::Sample`], in ms. `None` while this machine has no tasks.
    pub fn sample_interval_ms(&self) -> Option<u64> {
        let bidder = self.brain.agent.bidder();
        bidder.live().next()?;
        Some(if bidder.used().is_spare() { SPARE_MS } else { ORDINARY_MS })
    }
}
