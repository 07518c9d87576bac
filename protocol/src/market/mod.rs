//! The market, which places tasks by auction.
//!
//! A steward solicits bids, machines reserve capacity and bid, the steward awards slots, and each winner writes claims.
//! Gossiped state only selects the machines to ask; live bids decide the placement.
//!
//! - [`auction`]: the steward's side.
//! - [`bidder`]: the machine's side.
//! - [`reasons`]: why machines did not take a task.
//!
//! The messages are in [`crate::wire::market`], and the algorithms in [`crate::placement`].

pub mod auction;
pub mod bidder;
pub(crate) mod penalties;
pub mod reasons;

// Names of release 0a461c7.
#[doc(hidden)]
pub use crate::model::{constraint, rank};
#[doc(hidden)]
pub use crate::placement::{mix, preemption as victims, rebalance, score, spread as crowd};
#[doc(hidden)]
pub use crate::wire::market as wire;
