//! The reasons why a machine did not take a task: the steward filtered it out, or it declined. The scheduler records
//! them and `rialto explain` shows them.

use std::collections::{BTreeMap, BTreeSet};

use super::auction::Auction;
use crate::base::ids::PeerId;
use crate::wire::market::DeclineReason;

/// The reason why a steward does not ask a machine for a bid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FilterReason {
    /// The machine is down or has departed.
    Down,
    /// The machine is suspected of having failed.
    Suspect,
    /// The machine has announced a restart.
    Restarting,
    /// The machine's own record shows that it would decline for this reason.
    Unfit(DeclineReason),
}

/// The responses in an auction that left tasks unplaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuctionResponses {
    pub declines: BTreeMap<PeerId, DeclineReason>,
    /// The bidders and their number of copies. That capacity went to other tasks of the service, or was too little for
    /// a gang.
    pub bids: BTreeMap<PeerId, u32>,
    /// The machines that did not respond in time.
    pub silent: BTreeSet<PeerId>,
}

impl AuctionResponses {
    /// Collects the responses of a finished auction. Their number is bounded by the number of machines asked.
    pub fn of(auction: &Auction) -> Self {
        Self {
            declines: auction.declines.clone(),
            bids: auction.bids.iter().map(|(peer, bid)| (*peer, bid.count)).collect(),
            silent: auction.asked.iter().filter(|peer| !auction.has_answered(peer)).copied().collect(),
        }
    }
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{AuctionResponses as Answers, FilterReason as PassedOver};
