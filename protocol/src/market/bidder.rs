//! The machine's side of an auction: the single-threaded accounting of its resources.
//!
//! Three rules prevent overcommitment. Capacity is reserved in memory before a bid is sent. A claim is durable before
//! its award is acknowledged. A claim's resources are released only when its container is gone.
//!
//! The submodule `capacity` checks and reserves resources, `claims` tracks this machine's claims, `earmarks` sets
//! capacity aside for replacements, `reclaim` reserves what other namespaces hold, and `ports` allocates addresses
//! and ports. `measured` keeps bids out of the capacity that is in use without a reservation.
//! `hold` keeps capacity for a starving service. `namespaces` finds claims by app and by priority.
//! `invariants` checks the accounting in debug builds.

mod capacity;
mod claims;
mod earmarks;
mod gpus;
mod hold;
#[cfg(debug_assertions)]
mod invariants;
mod measured;
mod namespaces;
mod ports;
mod reclaim;
mod resize;
mod resting;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::sync::Arc;

pub use self::claims::LocalClaim;
pub(crate) use self::hold::LocalHold;
pub use self::ports::{NetworkAllocation, PORTS};
use crate::base::ids::{AppId, BidId, ClaimId, PeerId, TaskId};
use crate::base::order::OrderBy;
use crate::base::time::Now;
use crate::model::resources::{DISK_BYTES, PORT_PREFIX};
use crate::model::{Machine, Resources, Subnet};
use crate::placement::mix::Mix;
use crate::placement::preemption::Cost;
use crate::wire::market::{Bid, Decline, DeclineReason, Solicit, full};

/// The lifetime of a reservation, in ms.
pub const RESERVATION_MS: u64 = 3_000;
/// The lifetime of a reservation for a gang, in ms. It is longer because all members must be placed first.
pub const GANG_RESERVATION_MS: u64 = 10_000;
/// The lifetime of the reservation for an unsolicited offer, in ms.
pub const OFFER_MS: u64 = 500;
/// The start estimate in the bid of a machine that lacks the image, in ms.
const PULL_ESTIMATE_MS: u64 = 2_000;
/// The maximum number of copies in one bid.
const COUNT_MAX: u32 = 4_096;
/// The maximum number of concurrent reservations. Further solicitations get no bid.
pub const RESERVATIONS_MAX: usize = 1_024;
/// The maximum number of solicitations that wait for reserved capacity.
pub const WAITING_MAX: usize = 256;

/// The resources reserved for one bid.
#[derive(Clone, Debug)]
pub struct Reservation {
    pub steward: PeerId,
    pub auction: u64,
    pub app: AppId,
    pub service: String,
    /// The resources of each copy, excluding GPUs.
    pub need: Resources,
    /// The GPUs chosen for each copy. Empty if none are requested.
    pub gpus: Vec<Resources>,
    /// The claims to preempt for each copy. Empty if there is free capacity.
    pub victims: Vec<Vec<ClaimId>>,
    pub cost: Option<Cost>,
    /// The part of the reservation that comes from free capacity.
    pub held: Resources,
    pub count: u32,
    pub score: i64,
    pub expires_ms: u64,
}

impl Reservation {
    /// The resources of the copy with this zero-based index.
    pub fn need_of(&self, copy: usize) -> Resources {
        let mut need = self.need.clone();
        if let Some(gpus) = self.gpus.get(copy) {
            need.add(gpus);
        }
        need
    }

    /// The total resources of the first `copies` copies.
    fn need_of_all(&self, copies: usize) -> Resources {
        let mut all = Resources::default();
        for copy in 0..copies {
            all.add(&self.need_of(copy));
        }
        all
    }
}

/// A solicitation that waits for capacity that is reserved but not claimed.
#[derive(Clone, Debug)]
pub struct Waiting {
    pub steward: PeerId,
    pub solicit: Arc<Solicit>,
    /// When the solicitation is declined, in monotonic ms.
    pub until_ms: u64,
}

/// The response to a solicitation.
#[derive(Clone, Debug)]
pub enum BidResponse {
    Bid(Bid),
    Decline(Decline),
    /// No response yet, because the capacity is reserved and may become free.
    Later,
}

/// The resource accounting of one machine.
#[derive(Debug, Default)]
pub struct Bidder {
    pub capacity: Resources,
    /// The machine's name and labels, for constraints.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    /// The extra permissions that the machine grants.
    pub allows: Vec<String>,
    /// The cluster's workload mix. Only a machine with GPUs uses it.
    pub mix: Arc<Mix>,
    /// The reason, if this machine accepts no tasks.
    pub closed: Option<DeclineReason>,
    /// The recent CPU load from all processes, in thousandths of a core.
    pub load_millis: u64,
    /// The time since the last contact with any other machine, in ms. 0 if it has contact or is the only machine.
    pub isolated_ms: u64,
    pub claims: BTreeMap<ClaimId, LocalClaim>,
    /// The claims that have not ended. The ended ones may be far more numerous.
    live: BTreeSet<ClaimId>,
    /// Those among them that have joined the network of another claim.
    guests: BTreeSet<ClaimId>,
    namespaces: namespaces::Namespaces,
    by_bid: BTreeMap<BidId, Vec<(String, ClaimId)>>,
    /// The total resources of active claims and of volumes, without accounting for preemption.
    used: Resources,
    /// The part of `used` that is counted twice, for a victim and its successor.
    shared: Resources,
    reserved: Resources,
    /// The claims that wait for their victims to end. `holds` lists those that wait for their gang.
    successors: BTreeSet<ClaimId>,
    holds: BTreeSet<ClaimId>,
    /// The claims that the current solicitation must not preempt, because of a disruption budget or a minimum run time.
    pub(crate) protected: BTreeSet<ClaimId>,
    /// The active claims that have a maximum run time.
    timed: BTreeSet<ClaimId>,
    /// The active claims that mount a file system.
    mounting: BTreeSet<ClaimId>,
    /// The active claims that are new, or have a new spec, since the agent last compared claims with their services.
    pub(crate) unreviewed: BTreeSet<ClaimId>,
    reservations: BTreeMap<BidId, Reservation>,
    earmarks: BTreeMap<TaskId, earmarks::Earmark>,
    /// The capacity that this machine keeps for a starving service.
    pub(crate) hold: Option<LocalHold>,
    /// The resources of that hold, while the current solicitation must not use them.
    pub(crate) held_back: Resources,
    /// The reservations for unsolicited offers.
    offered: BTreeSet<BidId>,
    /// The subnet for task addresses. `None` if tasks use the host network.
    pub subnet: Option<Subnet>,
    /// The addresses of active claims.
    addresses: BTreeSet<Ipv4Addr>,
    last_address: Option<Ipv4Addr>,
    pub(crate) resting: resting::Resting,
    waiting: VecDeque<Waiting>,
    pub(crate) measured: measured::Measured,
}

impl Bidder {
    /// Updates the settings from the machine's own record.
    pub fn describe(&mut self, machine: &Machine) {
        self.capacity = machine.capacity.clone();
        self.name = machine.name.clone();
        self.labels = machine.labels.clone();
        self.subnet = machine.network.and_then(|network| network.subnet);
        self.allows = machine.allows.clone();
    }

    /// The total resources of active claims.
    pub fn used(&self) -> Cow<'_, Resources> {
        if self.shared.0.is_empty() {
            return Cow::Borrowed(&self.used);
        }
        let mut used = self.used.clone();
        used.sub(&self.shared);
        Cow::Owned(used)
    }

    /// One dimension of [`Self::used`].
    fn used_amount(&self, name: &str) -> u64 {
        self.used.get(name).saturating_sub(self.shared.get(name))
    }

    /// Like [`Self::used`], but with only the ports that `need` names. See [`Resources::relevant_to`].
    pub(crate) fn used_for(&self, need: &Resources) -> Resources {
        let mut used = self.used.relevant_to(need);
        used.sub(&self.shared);
        used
    }

    /// The total resources of claims and reservations, and those that are withheld. Of the ports of claims, it has only
    /// those that `need` names.
    pub(crate) fn taken(&self, need: &Resources) -> Resources {
        let mut taken = self.withheld();
        taken.add(&self.used_for(need));
        taken.add(&self.reserved);
        taken.add(&self.held_back);
        taken
    }

    /// The disk space that no claim, volume or open bid has reserved, in bytes.
    pub(crate) fn free_disk(&self) -> u64 {
        self.capacity.free(&self.taken(&Resources::default()), DISK_BYTES)
    }

    /// Accounts for a change in the size of one of this machine's volumes.
    pub(crate) fn resize_volume(&mut self, before: u64, after: u64) {
        self.used.resize_disk(before, after);
    }

    /// Whether one copy fits in addition to all claims and reservations.
    pub fn has_room(&self, need: &Resources) -> bool {
        self.capacity.copies(&self.taken(need), need, 1) > 0
    }

    /// The number of copies that fit beside `taken`, up to `most`. It looks up the ports of claims itself, so that one
    /// total serves for many needs.
    pub(crate) fn copies_beside(&self, taken: &Resources, need: &Resources, most: u32) -> u32 {
        let mut ports = need.0.iter().filter(|(name, amount)| name.starts_with(PORT_PREFIX) && **amount > 0);
        if ports.any(|(port, _)| self.used_amount(port) > 0) {
            return 0;
        }
        self.capacity.copies(taken, need, most)
    }

    /// Responds to a solicitation. A repeated solicitation gets the same bid. `bid` is the ID to use for a new bid.
    pub fn solicited(
        &mut self,
        now: Now,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
        images: Images<'_>,
        bid: BidId,
    ) -> BidResponse {
        if let Some(again) = self.repeated_bid(steward, solicit, images) {
            return again;
        }

        let decline = |reason| BidResponse::Decline(Decline { auction: solicit.auction, reason });
        let most = match self.max_copies(solicit, images) {
            Ok(most) => most,
            Err(reason) => return decline(reason),
        };

        // `taken` is all that a new bid cannot use. `used` leaves out what is only set aside: the reservations of
        // open bids, the hold, and the earmarks of other services.
        let earmarked = self.earmarked(|task| task.app != solicit.app || task.service != solicit.service);
        let mut used = self.withheld();
        let mut taken = self.taken(&solicit.need);
        if self.has_earmark(&solicit.app, &solicit.service) {
            // The old task may have been stopped for this replacement, so memory that is in use must not keep it out.
            let in_use = Resources::of(0, self.memory_in_use());
            used.sub(&in_use);
            taken.sub(&in_use);
        }
        used.add(&self.used_for(&solicit.need));
        taken.add(&earmarked);

        let count = self.capacity.copies(&taken, &solicit.need, most);
        let may_fit_later = || self.capacity.copies(&used, &solicit.need, 1) > 0;
        if self.reservations.len() < RESERVATIONS_MAX {
            let from_free = if count > 0 { self.reserve(now, steward, solicit, count, &taken, images) } else { None };
            let by_preemption = || self.reserve_by_preemption(now, steward, solicit, most, &taken, images);
            let reservation = match from_free {
                // No task is preempted while the capacity is only set aside, and may become free.
                None if may_fit_later() => None,
                None => by_preemption(),
                // A gang that did not fit into free capacity takes preemption if that places more copies.
                Some(free) if solicit.presses && free.count < most => match by_preemption() {
                    Some(larger) if larger.count > free.count => Some(larger),
                    _ => Some(free),
                },
                Some(free) => Some(free),
            };
            if let Some(reservation) = reservation {
                #[cfg(debug_assertions)]
                self.assert_fits(&reservation, most, &taken);
                return self.bid_with(reservation, images, bid);
            }
        }

        if may_fit_later() && self.waiting.len() < WAITING_MAX {
            self.waiting.push_back(Waiting { steward, solicit: solicit.clone(), until_ms });
            #[cfg(debug_assertions)]
            self.assert_open_bids();
            return BidResponse::Later;
        }
        decline(DeclineReason::Full(self.shortage(&taken, &solicit.need)))
    }

    /// Turns a reservation into that of an unsolicited offer, which expires sooner.
    pub fn keep_for_offer(&mut self, bid: &BidId, now_ms: u64) {
        if let Some(reservation) = self.reservations.get_mut(bid) {
            reservation.expires_ms = now_ms + OFFER_MS;
            self.offered.insert(*bid);
        }
    }

    /// Keeps a reservation at least until this time, because its steward is far away or waits for far machines.
    pub(crate) fn keep_until(&mut self, bid: &BidId, until_ms: u64) {
        if let Some(reservation) = self.reservations.get_mut(bid) {
            reservation.expires_ms = reservation.expires_ms.max(until_ms);
        }
    }

    /// Releases a reservation. Returns the waiting solicitations, which should be retried.
    pub fn released(&mut self, bid: &BidId) -> Vec<Waiting> {
        if self.withdraw(bid) { self.look_again() } else { Vec::new() }
    }

    /// Drops a reservation and leaves the waiting solicitations alone. Returns whether it existed.
    pub(crate) fn withdraw(&mut self, bid: &BidId) -> bool {
        let existed = self.reservations.remove(bid).is_some();
        if existed {
            self.offered.remove(bid);
            self.recount_reserved();
            #[cfg(debug_assertions)]
            self.assert_open_bids();
        }
        existed
    }

    /// Takes the waiting solicitations in queue order. The caller must pass each to [`Bidder::solicited`] again.
    pub fn look_again(&mut self) -> Vec<Waiting> {
        let mut waiting: Vec<Waiting> = self.waiting.drain(..).collect();
        waiting.order_by_key(|waiting| waiting.solicit.rank);
        waiting
    }

    /// Expires reservations and waiting solicitations. Returns the declines to send, and whether any capacity was
    /// released.
    pub fn expire(&mut self, now_ms: u64) -> (Vec<(PeerId, Decline)>, bool) {
        let before = self.reservations.len();
        self.reservations.retain(|_, reservation| reservation.expires_ms > now_ms);
        let freed = self.reservations.len() != before;
        if freed {
            self.recount_reserved();
        }

        let had_offers = !self.offered.is_empty();
        self.offered.retain(|bid| self.reservations.contains_key(bid));

        let mut declines = Vec::new();
        self.waiting.retain(|waiting| {
            if now_ms < waiting.until_ms {
                return true;
            }
            let reason = if had_offers { DeclineReason::Queued } else { DeclineReason::Full(full::RESERVED.into()) };
            declines.push((waiting.steward, Decline { auction: waiting.solicit.auction, reason }));
            false
        });
        (declines, freed)
    }

    /// The time of the next expiry.
    pub fn deadline(&self) -> Option<u64> {
        let reservations = self.reservations.values().map(|reservation| reservation.expires_ms).min();
        let waiting = self.waiting.iter().map(|waiting| waiting.until_ms).min();
        let held = self.holds.iter().filter_map(|id| self.claims.get(id)?.hold_until_ms).min();
        [reservations, waiting, held].into_iter().flatten().min()
    }

    /// The reservation of a bid, unless it has expired.
    pub fn reservation(&self, bid: &BidId) -> Option<&Reservation> {
        self.reservations.get(bid)
    }

    /// The reservations of all open bids.
    pub(crate) fn reservations(&self) -> impl Iterator<Item = &Reservation> {
        self.reservations.values()
    }

    /// The claims that were created from a bid.
    pub fn claims_of(&self, bid: &BidId) -> Option<&Vec<(String, ClaimId)>> {
        self.by_bid.get(bid)
    }

    fn recount_reserved(&mut self) {
        self.reserved = Resources::default();
        for reservation in self.reservations.values() {
            self.reserved.add(&reservation.held);
        }
    }
}

fn bid_of(reservation: &Reservation, bid: BidId, images: Images<'_>) -> Bid {
    let start_estimate_ms = if images.present { 0 } else { PULL_ESTIMATE_MS };
    let Reservation { auction, count, score, cost, .. } = *reservation;
    Bid { auction, bid, count, score, start_estimate_ms, cost }
}

/// The availability of the image that a solicitation names.
#[derive(Clone, Copy, Debug)]
pub struct Images<'a> {
    /// Whether this machine or a known peer has the image.
    pub known: bool,
    /// Whether this machine has the image.
    pub present: bool,
    pub name: &'a str,
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::{BidResponse as Answer, LocalClaim as Mine, NetworkAllocation as Doors};
