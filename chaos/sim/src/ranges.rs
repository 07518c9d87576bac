//! Gives some seeds a task range that is too small for their machines.

use rialto_protocol::model::network::OverflowSetting;

use crate::World;

/// One seed in this many has a small task range.
const SMALL_RANGE_SEEDS: u64 = 10;
/// It has two subnets.
const SMALL_RANGE: &str = "10.208.0.0/20";
/// It has 32 subnets, so machines often pick the same one.
const SMALL_OVERFLOW: &str = "172.28.0.0/17";
/// Larger worlds keep the default overflow range.
const SMALL_OVERFLOW_MACHINES_MAX: usize = 24;

impl World {
    /// Configures the machines before they start. Half of the seeds with a small range keep the default overflow range.
    pub(super) fn vary_ranges(&mut self, seed: u64) {
        if seed % SMALL_RANGE_SEEDS != 4 {
            return;
        }
        let is_small =
            (seed / SMALL_RANGE_SEEDS).is_multiple_of(2) && self.machines.len() <= SMALL_OVERFLOW_MACHINES_MAX;
        for machine in &mut self.machines {
            machine.range = SMALL_RANGE.parse().ok();
            machine.overflow = is_small.then(|| OverflowSetting::new(SMALL_OVERFLOW.parse().ok(), None));
        }
    }
}
