//! Keeps an auction open for the machines whose bids take longer than those of a LAN.

use crate::base::ids::PeerId;
use crate::base::time::wait_ms;
use crate::brain::env::Env;
use crate::market::auction::{Auction, BIDS_MS};
use crate::membership::State;

/// The round trips that a machine gets for its bid: five to dial, one to respond, and the rest for retransmissions.
const BID_ROUND_TRIPS: u64 = 12;
/// The least time that a far machine gets, in ms. TCP takes a second to repeat the first packet of a connection.
const FAR_BID_MS: u64 = 1_500;
/// The round trips after the start of an auction within which another round may begin.
const LAST_ROUND_TRIPS: u64 = 6;

/// When the current round ends if the machines that have not responded are `round_trip_ms` away, in monotonic ms.
fn round_end_by(env: &Env, auction: &Auction, round_trip_ms: impl Fn(&PeerId) -> u64) -> Option<u64> {
    let silent = auction.asked.iter().filter(|peer| !auction.has_answered(peer));
    let longest_ms = silent.filter(|peer| env.peers.members().state(peer) == State::Alive).map(round_trip_ms).max()?;
    let end_ms = auction.round_ms + wait_ms(FAR_BID_MS, BID_ROUND_TRIPS, longest_ms);
    (longest_ms > 0 && env.cx.now().ms < end_ms).then_some(end_ms)
}

/// The end of the current round for an auction that needs the response of a particular machine, in monotonic ms.
pub(super) fn round_end_ms(env: &Env, auction: &Auction) -> u64 {
    round_end_by(env, auction, |peer| env.round_trip_ms(peer)).unwrap_or(auction.round_ms + BIDS_MS)
}

/// The time until which an auction waits for far machines, however good the bids of near ones are.
pub(super) fn awaits_far_bid(env: &Env, auction: &Auction) -> Option<u64> {
    round_end_by(env, auction, |peer| if auction.late.contains(peer) { 0 } else { env.distance_ms(peer) })
}

/// The time until which an auction with too few bids waits for any machine, as if it were the slowest one.
pub(super) fn awaits_needed_bid(env: &Env, auction: &Auction) -> Option<u64> {
    let usable = auction.bids.values().filter(|bid| auction.over_others || bid.cost.is_none());
    if usable.map(|bid| bid.count as usize).sum::<usize>() >= auction.slots.len() {
        return None;
    }
    round_end_by(env, auction, |peer| env.round_trip_ms(peer).max(env.worst_round_trip_ms()))
}

/// The time after the start of an auction at which no further round begins on slow links, in ms.
pub(super) fn last_round_ms(env: &Env) -> u64 {
    env.wait_for_all_ms(0, LAST_ROUND_TRIPS)
}
