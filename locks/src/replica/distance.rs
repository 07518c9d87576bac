//! The waits of a replica, which follow the round trip to the other members. Safety depends on none of them.

use super::{RESPONSE_TIMEOUT_MS, Replica};

/// The longest round trip that the waits follow, in ms.
const ROUND_TRIP_MS_MAX: u64 = 2_000;
/// The round trips that a request gets. It needs two, and each of its messages may wait for retransmissions.
const RESPONSE_ROUND_TRIPS: u64 = 16;
/// The longest response timeout, in ms. Clients give up after ten seconds.
const RESPONSE_TIMEOUT_MS_MAX: u64 = 9_000;

impl Replica {
    /// Sets the longest round trip between members, in ms. Elections, retries and timeouts follow it. Lease times do
    /// not. It is 0 at first, which suits a LAN.
    pub fn set_round_trip_ms(&mut self, round_trip_ms: u64) {
        self.round_trip_ms = round_trip_ms.min(ROUND_TRIP_MS_MAX);
    }

    /// How long to wait for another member: `round_trips` round trips, and at least `least_ms`.
    pub fn wait_ms(&self, least_ms: u64, round_trips: u64) -> u64 {
        least_ms.max(round_trips.saturating_mul(self.round_trip_ms))
    }

    /// The deadline of a request that arrives now.
    pub(super) fn response_deadline_ms(&self) -> u64 {
        self.now_ms + self.wait_ms(RESPONSE_TIMEOUT_MS, RESPONSE_ROUND_TRIPS).min(RESPONSE_TIMEOUT_MS_MAX)
    }
}
