//! The round trips to other members, from which the daemon derives its timeouts.

use super::View;
use crate::base::ids::PeerId;

impl View<'_> {
    /// A safe estimate of the round trip to a member, in ms: the measurement for a neighbour, and otherwise an estimate
    /// from its site. It is 0 for this machine and on a LAN. [`wait_ms`](crate::base::time::wait_ms) turns it into a
    /// timeout.
    pub fn round_trip_ms(&self, peer: &PeerId) -> u64 {
        self.brain.env.round_trip_ms(peer)
    }

    /// The longest known round trip to a live member, in ms. It is 0 on a LAN.
    pub fn slowest_round_trip_ms(&self) -> u64 {
        self.brain.env.slowest_round_trip_ms()
    }
}
