//! The market: a steward asks, machines reserve and bid, the steward awards, the winner claims.
//! Gossip decides whom to ask; live bids decide who gets it.

pub mod auction;
pub mod bidder;
pub mod reasons;

// Names of release 0.1.0.
#[doc(hidden)]
pub use crate::model::{constraint, rank};
#[doc(hidden)]
pub use crate::placement::{mix, preemption as victims, rebalance, score, spread as crowd};
#[doc(hidden)]
pub use crate::wire::market as wire;
