//! The machine's side of a bid: one account, kept by one thread. Room is reserved in memory before
//! a bid leaves, a claim is durable before an award is acknowledged, and the room of a claim is
//! free only when its container is gone.

mod capacity;
mod claims;
mod ports;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use self::claims::Mine;
pub use self::ports::{Doors, PORTS};
use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::base::time::Now;
use crate::model::{Machine, Resources, Subnet};
use crate::placement::mix::Mix;
use crate::placement::preemption::Cost;
use crate::wire::market::{Bid, Decline, DeclineReason, Solicit};

/// How long a reservation lives, ms.
pub const RESERVATION_MS: u64 = 3_000;
/// How long one for a gang does, ms: all of them have to be found first.
pub const GANG_RESERVATION_MS: u64 = 10_000;
/// How long room is kept for work that was not asked for, ms.
pub const OFFER_MS: u64 = 500;
/// The most copies in one bid.
const COUNT_MAX: u32 = 4_096;
/// The most reservations at once; a solicitation beyond them is declined.
pub const RESERVATIONS_MAX: usize = 1_024;
/// The most solicitations that wait for reserved room.
pub const WAITING_MAX: usize = 256;

/// Room set aside for one bid.
#[derive(Clone, Debug)]
pub struct Reservation {
    pub steward: PeerId,
    pub auction: u64,
    pub app: AppId,
    pub service: String,
    /// What each copy takes, GPUs aside.
    pub need: Resources,
    /// The GPUs that were chosen for each copy; empty where none are asked for.
    pub gpus: Vec<Resources>,
    /// The claims that have to end for each copy; empty where there is room.
    pub victims: Vec<Vec<ClaimId>>,
    pub cost: Option<Cost>,
    /// What it takes of the room that is free.
    pub held: Resources,
    pub count: u32,
    pub score: i64,
    pub expires_ms: u64,
}

impl Reservation {
    /// What one copy takes, counted from 0.
    pub fn need_of(&self, copy: usize) -> Resources {
        let mut need = self.need.clone();
        self.gpus.get(copy).into_iter().for_each(|gpus| need.add(gpus));
        need
    }

    /// What the first so many copies take.
    fn need_of_all(&self, copies: usize) -> Resources {
        let mut all = Resources::default();
        (0..copies).for_each(|copy| all.add(&self.need_of(copy)));
        all
    }
}

/// A solicitation that waits for room that is only reserved.
#[derive(Clone, Debug)]
pub struct Waiting {
    pub steward: PeerId,
    pub solicit: Arc<Solicit>,
    /// Declined when this has passed: monotonic, ms.
    pub until_ms: u64,
}

/// What to answer a solicitation.
#[derive(Clone, Debug)]
pub enum Answer {
    Bid(Bid),
    Decline(Decline),
    /// Nothing yet: the room is reserved, not given away.
    Later,
}

/// The account of one machine.
#[derive(Debug, Default)]
pub struct Bidder {
    pub capacity: Resources,
    /// The machine's name and labels, for constraints.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// What it allows beyond the usual.
    pub allows: Vec<String>,
    /// What the cluster's tasks typically need; only a machine with GPUs has use for it.
    pub mix: Arc<Mix>,
    /// Why this machine takes nothing, if it does not.
    pub closed: Option<DeclineReason>,
    /// Thousandths of a core that were in use of late, whoever uses them.
    pub load_millis: u64,
    /// How long it has heard no other machine, ms; 0: it hears some, or there are none.
    pub isolated_ms: u64,
    pub claims: BTreeMap<ClaimId, Mine>,
    by_bid: BTreeMap<BidId, Vec<(String, ClaimId)>>,
    /// What live claims take, as if none took over the room of others;
    used: Resources,
    /// and what of that is counted twice.
    shared: Resources,
    reserved: Resources,
    /// Claims that wait for others to end, and claims that wait for their gang.
    heirs: BTreeSet<ClaimId>,
    holds: BTreeSet<ClaimId>,
    /// Claims that have not ended and may run for so long only.
    timed: BTreeSet<ClaimId>,
    reservations: BTreeMap<BidId, Reservation>,
    /// Those of them that nobody asked for.
    offered: BTreeSet<BidId>,
    /// Of whose addresses its tasks get theirs; `None`: they use the machine's network.
    pub subnet: Option<Subnet>,
    /// Addresses of live claims, and the one that was given last.
    addresses: BTreeSet<Ipv4Addr>,
    last_address: Option<Ipv4Addr>,
    waiting: VecDeque<Waiting>,
}

impl Bidder {
    /// Takes over what the machine's own record says.
    pub fn describe(&mut self, machine: &Machine) {
        self.capacity = machine.capacity.clone();
        self.name = machine.name.clone();
        self.labels = machine.labels.clone();
        self.subnet = machine.network.and_then(|network| network.subnet);
        self.allows = machine.allows.clone();
    }

    /// What claims that have not ended take.
    pub fn used(&self) -> Cow<'_, Resources> {
        if self.shared.0.is_empty() {
            return Cow::Borrowed(&self.used);
        }
        let mut used = self.used.clone();
        used.sub(&self.shared);
        Cow::Owned(used)
    }

    /// What is taken: by claims, and by reservations.
    fn taken(&self) -> Resources {
        let mut taken = self.used().into_owned();
        taken.add(&self.reserved);
        taken
    }

    /// Whether one copy fits now, beside what is reserved.
    pub fn has_room(&self, need: &Resources) -> bool {
        self.capacity.copies(&self.taken(), need, 1) > 0
    }

    /// Answers a solicitation; the same asked again gets the same bid. `bid` names a new bid.
    pub fn solicited(
        &mut self,
        now: Now,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
        images: Images<'_>,
        bid: BidId,
    ) -> Answer {
        let again = self.reservations.iter().find(|(_, r)| r.steward == steward && r.auction == solicit.auction);
        if let Some((bid, reservation)) = again {
            return Answer::Bid(bid_of(reservation, *bid, images));
        }
        let decline = |reason| Answer::Decline(Decline { auction: solicit.auction, reason });
        let most = match self.suits(solicit, images) {
            Ok(most) => most,
            Err(reason) => return decline(reason),
        };
        let (used, taken) = (self.used(), self.taken());
        let count = self.capacity.copies(&taken, &solicit.need, most);
        if self.reservations.len() < RESERVATIONS_MAX {
            let reservation = match count {
                0 => None,
                _ => self.reserve(now, steward, solicit, count, &taken, images),
            };
            let is_kept = || self.capacity.copies(&used, &solicit.need, 1) > 0;
            let over_others = || self.reserve_over_others(now, steward, solicit, most, &taken, images);
            let reservation = match reservation {
                None if !is_kept() => over_others(),
                Some(free) if solicit.presses && free.count < most => {
                    over_others().filter(|more| more.count > free.count).or(Some(free))
                }
                reservation => reservation,
            };
            if let Some(reservation) = reservation {
                let answer = Answer::Bid(bid_of(&reservation, bid, images));
                self.reservations.insert(bid, reservation);
                self.recount_reserved();
                return answer;
            }
        }
        if self.capacity.copies(&used, &solicit.need, 1) > 0 && self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(Waiting { steward, solicit: solicit.clone(), until_ms });
            return Answer::Later;
        }
        decline(DeclineReason::Full(self.capacity.lacks(&taken, &solicit.need).unwrap_or_default()))
    }

    /// Keeps room for work that has not asked for it, shorter than for a bid.
    pub fn keep_for_offer(&mut self, bid: &BidId, now_ms: u64) {
        if let Some(reservation) = self.reservations.get_mut(bid) {
            reservation.expires_ms = now_ms + OFFER_MS;
            self.offered.insert(*bid);
        }
    }

    /// A steward needs its reservation no more; solicitations that can be looked at again.
    pub fn released(&mut self, bid: &BidId) -> Vec<Waiting> {
        if self.reservations.remove(bid).is_none() {
            return Vec::new();
        }
        self.offered.remove(bid);
        self.recount_reserved();
        self.look_again()
    }

    /// Solicitations that waited, what goes first in front: whoever calls this asks [`Bidder::solicited`] for each again.
    pub fn look_again(&mut self) -> Vec<Waiting> {
        let mut waiting: Vec<Waiting> = self.waiting.drain(..).collect();
        waiting.sort_by_key(|waiting| waiting.solicit.rank);
        waiting
    }

    /// Lets what is overdue go: waiting solicitations with their refusals, and reservations; whether any of these did.
    pub fn expire(&mut self, now_ms: u64) -> (Vec<(PeerId, Decline)>, bool) {
        let before = self.reservations.len();
        self.reservations.retain(|_, reservation| reservation.expires_ms > now_ms);
        let freed = self.reservations.len() != before;
        if freed {
            self.recount_reserved();
        }
        let is_offered = !self.offered.is_empty();
        self.offered.retain(|bid| self.reservations.contains_key(bid));
        let mut late = Vec::new();
        self.waiting.retain(|waiting| {
            let over = waiting.until_ms <= now_ms;
            if over {
                let reason = match is_offered {
                    true => DeclineReason::Queued,
                    false => DeclineReason::Full("reserved for others".into()),
                };
                late.push((waiting.steward, Decline { auction: waiting.solicit.auction, reason }));
            }
            !over
        });
        (late, freed)
    }

    /// When something is overdue next.
    pub fn deadline(&self) -> Option<u64> {
        let reservations = self.reservations.values().map(|reservation| reservation.expires_ms).min();
        let waiting = self.waiting.iter().map(|waiting| waiting.until_ms).min();
        let held = self.holds.iter().filter_map(|id| self.claims.get(id)?.hold_until_ms).min();
        [reservations, waiting, held].into_iter().flatten().min()
    }

    /// The reservation of a bid, while it lives.
    pub fn reservation(&self, bid: &BidId) -> Option<&Reservation> {
        self.reservations.get(bid)
    }

    /// The claims that a bid became.
    pub fn claims_of(&self, bid: &BidId) -> Option<&Vec<(String, ClaimId)>> {
        self.by_bid.get(bid)
    }

    fn recount_reserved(&mut self) {
        self.reserved = Resources::default();
        self.reservations.values().for_each(|reservation| self.reserved.add(&reservation.held));
    }
}

fn bid_of(reservation: &Reservation, bid: BidId, images: Images<'_>) -> Bid {
    let start_estimate_ms = if images.present { 0 } else { 2_000 };
    let Reservation { auction, count, score, cost, .. } = *reservation;
    Bid { auction, bid, count, score, start_estimate_ms, cost }
}

/// What a machine knows of the image that a solicitation names.
#[derive(Clone, Copy, Debug)]
pub struct Images<'a> {
    /// It, or a machine that it knows, has the image.
    pub known: bool,
    /// It has the image itself.
    pub present: bool,
    pub name: &'a str,
}
