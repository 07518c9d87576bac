//! The rules by which a driver shares a brain's time among its queues. The daemon and the simulator both follow them.
//!
//! A *drain* consists of rounds, in which each queue has one *turn*. The brain's deadline is checked after the drain.
//! Times are monotonic and in ms. `load` detects an overload and a hang.

mod load;

pub use load::{Overload, QueueDelay, REST_MAX_MS, hangs};

use crate::wire::Message;

/// Maximum number of inputs taken from one queue in a row. Similar inputs run the same code, which is then cached.
pub const TURN_MAX: usize = 32;
/// Maximum number of rounds before the deadline is checked.
pub const ROUNDS_MAX: usize = 16;
/// A turn of messages or calls takes no further input after this time.
pub const TURN_MAX_MS: u64 = 50;
/// A drain begins no further round after this time, because a refutation and the end of a task wait for the flush.
pub const DRAIN_MAX_MS: u64 = 500;
/// Heartbeats overtake other messages once the mesh's queue has not been empty for this long.
pub const OVERTAKE_AFTER_MS: u64 = 200;
/// Maximum number of inputs that heartbeats can overtake. Beyond it, the mesh waits.
pub const OVERTAKEN_MAX: usize = 4_096;
/// With this many overtaken inputs, further requests for bids are dropped. Their auctions would close before the bid, and
/// they would fill the queue until no heartbeat gets in. A steward asks again for a task that it could not place.
const SOLICITS_DROPPED_FROM: usize = OVERTAKEN_MAX / 2;

/// Whether a message is handled ahead of a backlog.
pub fn overtakes(message: &Message) -> bool {
    matches!(message, Message::Heartbeat { .. })
}

/// Whether a message is dropped, behind a backlog of `overtaken` inputs.
pub fn is_dropped(message: &Message, overtaken: usize) -> bool {
    matches!(message, Message::Solicit(_)) && overtaken >= SOLICITS_DROPPED_FROM
}
