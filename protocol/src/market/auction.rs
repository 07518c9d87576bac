//! The steward's side of an auction: choosing the machines to ask, and awarding slots to bids.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::base::ids::{AppId, BidId, ClaimId, PeerId};
use crate::base::order::OrderBy;
use crate::ledger::index::LedgerIndex;
use crate::model::{Resources, ServiceSpec};
use crate::placement::mix::Mix;
use crate::placement::score::{Demand, FreeResources, place};
use crate::placement::spread::SpreadCounts;
use crate::wire::market::{Award, Bid, DeclineReason, Slot, Solicit};

/// How long a steward waits for bids on a LAN, in ms.
pub const BIDS_MS: u64 = 150;
/// The time after the start of an auction at which no further round begins, in ms. Unsolicited offers do not stay
/// reserved for longer.
const LAST_ROUND_MS: u64 = 2 * BIDS_MS;
/// The minimum extra wait for slow bidders once there are enough bids, in ms. The wait is otherwise as long as those
/// bids took.
const LATE_MS: u64 = 10;
/// The time after which an unacknowledged award is sent again, in ms.
pub const AWARD_RETRY_MS: u64 = 400;
/// The minimum number of bids to seek.
pub const WANTED: usize = 8;
/// The minimum number of bids to seek for GPU tasks. More choice means less fragmentation.
pub const WANTED_GPUS: usize = 16;
/// The maximum number of bids to seek.
pub const WANTED_MAX: usize = 32;
/// The maximum number of machines asked over all rounds of one auction.
pub const ASKED_MAX: usize = 64;
/// The maximum number of machines asked for a gang.
pub const GANG_ASKED_MAX: usize = 2_048;
/// The number of eligible machines for which the fragmentation cost is computed.
pub const SCORED_MAX: usize = 128;

/// An auction that is not decided yet.
#[derive(Clone, Debug)]
pub struct Auction {
    pub app: AppId,
    pub service: String,
    pub revision: u64,
    /// The specification to run, if it is not the current one. While a rollout is paused, a lost task is restored at
    /// its old revision.
    pub former: Option<Arc<ServiceSpec>>,
    pub slots: Vec<Slot>,
    pub solicit: Arc<Solicit>,
    /// The number of bids to seek.
    pub wanted: usize,
    pub asked: BTreeSet<PeerId>,
    /// The machines to ask next if the bids are insufficient.
    pub next: VecDeque<PeerId>,
    pub bids: BTreeMap<PeerId, Bid>,
    pub declines: BTreeMap<PeerId, DeclineReason>,
    /// The machines that did not respond in time in an earlier round.
    pub late: BTreeSet<PeerId>,
    pub begun_ms: u64,
    /// When the latest round began.
    pub round_ms: u64,
    pub deadline_ms: u64,
    /// Whether this is a single run without GPUs, which gains nothing from waiting for every response.
    pub alone: bool,
    /// Whether no machine seems to have free capacity, so that the auction asks machines that could preempt tasks.
    pub over_others: bool,
    /// Whether the auction moves running tasks. Tasks that do not fit are then not queued.
    pub moves: bool,
}

impl Auction {
    /// Whether deciding now is as good as deciding at the deadline. That is so if all machines have responded. For a
    /// single run it is enough that half have, and one can start immediately.
    pub fn is_ripe(&self) -> bool {
        let answers = self.bids.len() + self.declines.len();
        let half_have_answered = 2 * answers >= self.asked.len();
        let starts_all_now = |bid: &Bid| bid.count as usize >= self.slots.len() && bid.start_estimate_ms == 0;
        let can_start = self.bids.values().any(starts_all_now) && self.bids.values().any(|bid| bid.cost.is_none());
        if self.alone && can_start && half_have_answered {
            return true;
        }

        self.asked.iter().all(|peer| self.has_answered(peer) || self.late.contains(peer))
    }

    /// Shortens the deadline after a response, if further responses cannot change the decision or only stragglers
    /// remain.
    pub fn close_early(&mut self, now_ms: u64) {
        // The deadline may have been extended for the machine that has just responded.
        self.deadline_ms = self.deadline_ms.min(now_ms.max(self.round_ms + BIDS_MS));

        if self.is_ripe() {
            self.deadline_ms = now_ms;
        } else if self.has_enough() {
            let late_ms = now_ms.saturating_sub(self.round_ms).max(LATE_MS);
            self.deadline_ms = self.deadline_ms.min(now_ms + late_ms);
        }
    }

    /// Whether most machines have responded, and each task could start immediately on a separate machine.
    fn has_enough(&self) -> bool {
        let answers = self.bids.len() + self.declines.len();
        let good = self.bids.values().filter(|bid| bid.count > 0 && bid.cost.is_none() && bid.start_estimate_ms == 0);
        2 * answers > self.asked.len() && good.count() >= self.slots.len()
    }

    /// Starts another round if the bids are insufficient, and returns the additional machines to ask.
    ///
    /// This comes before preempting or queueing. Bids are insufficient if the tasks cannot each get a separate machine,
    /// if a gang or single run does not fit completely, or if a GPU task has too few options. Machines from earlier
    /// rounds may still respond, but the auction no longer waits for them.
    pub fn next_round(&mut self, now_ms: u64) -> Vec<PeerId> {
        self.next_round_within(now_ms, 0)
    }

    /// Like [`Auction::next_round`], and a round may begin for at least `within_ms` after the start of the auction.
    pub(crate) fn next_round_within(&mut self, now_ms: u64, within_ms: u64) -> Vec<PeerId> {
        let fits = |bid: &&Bid| bid.count > 0 && (self.over_others || bid.cost.is_none());
        let room = || self.bids.values().filter(fits).map(|bid| bid.count as usize);
        let is_enough = if self.alone || self.solicit.gang {
            room().sum::<usize>() >= self.slots.len()
        } else {
            room().count() >= self.slots.len().max(self.choices()).min(self.wanted)
        };
        if is_enough || now_ms >= self.begun_ms + LAST_ROUND_MS.max(within_ms) {
            return Vec::new();
        }

        let others: Vec<PeerId> = self.next.drain(..self.wanted.min(self.next.len())).collect();
        if !others.is_empty() {
            self.late = self.asked.iter().filter(|peer| !self.has_answered(peer)).copied().collect();
            self.asked.extend(&others);
            self.round_ms = now_ms;
            self.deadline_ms = now_ms + BIDS_MS;
        }
        others
    }

    /// Whether to avoid preemption for now, because some capacity is free or some machines were not asked. Unplaced
    /// tasks are auctioned again soon. A gang is exempt, because it needs all its capacity at once.
    pub fn spares_others(&self) -> bool {
        let is_free = |bid: &Bid| bid.count > 0 && bid.cost.is_none();
        let may_find_room = !self.next.is_empty() || self.bids.values().any(is_free);
        may_find_room && !self.over_others && !self.solicit.gang
    }

    /// The minimum number of machines that must have capacity. Packing GPUs requires a choice.
    fn choices(&self) -> usize {
        if Demand::of(&self.solicit.need).wants_gpus() { self.wanted.div_ceil(2) } else { 1 }
    }

    pub(crate) fn has_answered(&self, peer: &PeerId) -> bool {
        self.bids.contains_key(peer) || self.declines.contains_key(peer)
    }
}

/// An award whose claims are not in the ledger yet. Its slots are not auctioned again.
#[derive(Clone, Debug)]
pub struct Outstanding {
    pub app: AppId,
    pub service: String,
    pub machine: PeerId,
    pub award: Arc<Award>,
    pub again_ms: u64,
    /// The claims, once the machine has acknowledged the award.
    pub claims: Option<Vec<(String, ClaimId)>>,
}

/// A machine that could be asked for a bid.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub peer: PeerId,
    /// The number of copies that fit, according to the ledger.
    pub fits: u32,
    /// The service's task counts in its failure domains and on the machine: see [`SpreadCounts::at`].
    pub crowd: Vec<u32>,
    /// The free share of its scarcest resource, in thousandths.
    pub free: u64,
    /// Whether it has GPUs, so that fragmentation matters.
    pub gpus: bool,
    /// Whether it has the image.
    pub image: bool,
    /// Whether it is a last choice, because its clock report is old or the tasks keep failing on it.
    pub stale: bool,
}

impl Candidate {
    /// Creates a candidate from a machine's capacity and its usage in the ledger. The caller must set `crowd`, `image`
    /// and `stale`.
    pub fn of(peer: PeerId, capacity: &Resources, used: &Resources, need: &Resources, count: u32) -> Self {
        let fits = capacity.copies(used, need, count);
        let gpus = capacity.has_gpus();
        Self { peer, fits, crowd: Vec::new(), free: free_share(capacity, used), gpus, image: true, stale: false }
    }

    /// The sort key, with the best machines first.
    fn order(&self) -> (bool, bool, &[u32], bool, u64, PeerId) {
        (self.fits == 0, self.stale, &self.crowd, !self.image, u64::MAX - self.free, self.peer)
    }
}

/// Returns a function that estimates from the ledger the cost of one more such task on a GPU machine: the
/// fragmentation that it causes, and the scarcity of the GPUs that it takes.
pub fn cost_by(readings: &LedgerIndex, need: &Resources, mix: &Mix) -> impl Fn(&PeerId) -> i64 {
    let ask = Demand::of(need);
    move |peer| {
        let Some(machine) = readings.machines.get(peer) else { return i64::MAX };
        let placement = place(&FreeResources::of(&machine.capacity, readings.used(peer)), &ask, mix);
        placement.map_or(i64::MAX, |placement| placement.cost + mix.scarcity_cost(&ask, &machine.name, &machine.labels))
    }
}

/// The number of bids to seek for `count` copies of `need`.
pub fn wanted(count: u32, need: &Resources) -> usize {
    let least = if Demand::of(need).wants_gpus() { WANTED_GPUS } else { WANTED };
    (count as usize / 4).clamp(least, WANTED_MAX)
}

/// The number of bids to seek for an all-or-nothing placement: enough machines to fit the copies twice, according to
/// the ledger.
pub fn wanted_for_all(candidates: &[Candidate], count: u32, need: &Resources) -> usize {
    let mut room: Vec<u32> = candidates.iter().map(|candidate| candidate.fits).collect();
    room.sort_unstable();

    let mut left = 2 * u64::from(count);
    let mut machines: usize = 0;
    for fits in room.into_iter().rev() {
        if left == 0 {
            break;
        }
        left = left.saturating_sub(u64::from(fits));
        machines += 1;
    }
    machines.clamp(wanted(count, need), GANG_ASKED_MAX)
}

/// Chooses the machines to ask, in order. Each round asks the next `wanted` of them.
///
/// `cost` estimates the fragmentation cost on a GPU machine from the ledger, and `draw` returns random numbers.
///
/// The ledger lags behind other stewards' placements, so stewards that trusted it fully would all ask the same
/// machines. The choice is therefore randomized. Without GPUs, it samples the machines with the most free capacity.
/// With GPUs, where tasks are packed, it favours better machines but excludes none. Machines that appear full are asked
/// only to make up the number, since they may have capacity again.
pub fn choose(
    candidates: Vec<Candidate>,
    wanted: usize,
    cost: impl Fn(&PeerId) -> i64,
    draw: impl FnMut() -> u64,
) -> Vec<PeerId> {
    let packs = candidates.iter().any(|candidate| candidate.gpus);
    if packs { sample_packed(candidates, wanted, cost, draw) } else { sample_spread(candidates, wanted, draw) }
}

/// Samples the best `4 × wanted` machines by spread, image and free capacity. A random selection of the rest follows,
/// because the best may all decline for reasons that only they know.
fn sample_spread(mut candidates: Vec<Candidate>, wanted: usize, mut draw: impl FnMut() -> u64) -> Vec<PeerId> {
    candidates.order_by(|a, b| a.order().cmp(&b.order()));
    let fit = candidates.iter().filter(|candidate| candidate.fits > 0 && !candidate.stale).count();
    let best = fit.max(wanted).min(4 * wanted).min(candidates.len());

    let mut rest = candidates.split_off(best);
    rest.retain(|candidate| candidate.fits > 0);
    keep_random(&mut rest, ASKED_MAX.saturating_sub(best), &mut draw);

    // The first round asks a random `wanted` of the best. The others are left for later rounds.
    let mut others = Vec::new();
    while candidates.len() > wanted {
        let at = (draw() % candidates.len() as u64) as usize;
        others.push(candidates.remove(at));
    }

    // The machines removed last survived the sampling longest, so they come first.
    let others = others.into_iter().rev().filter(|other| other.fits > 0);
    let chosen = candidates.into_iter().chain(others).chain(rest);
    chosen.take(ASKED_MAX.max(wanted)).map(|candidate| candidate.peer).collect()
}

/// Ranks [`SCORED_MAX`] random machines and samples them with a bias towards the best: each pick's position is the
/// square of a uniform draw.
fn sample_packed(
    mut candidates: Vec<Candidate>,
    wanted: usize,
    cost: impl Fn(&PeerId) -> i64,
    mut draw: impl FnMut() -> u64,
) -> Vec<PeerId> {
    let mut fit: Vec<Candidate> =
        candidates.extract_if(.., |candidate| candidate.fits > 0 && !candidate.stale).collect();
    keep_random(&mut fit, SCORED_MAX.max(wanted), &mut draw);
    fit.order_by_cached_key(|candidate| {
        let cost = if candidate.gpus { cost(&candidate.peer) } else { -(candidate.free as i64) };
        (candidate.crowd.clone(), !candidate.image, cost)
    });

    let mut order: Vec<PeerId> = Vec::with_capacity(ASKED_MAX);
    while !fit.is_empty() && order.len() < ASKED_MAX.max(wanted) {
        // Both values are fractions of 2^64.
        let uniform = u128::from(draw());
        let squared = (uniform * uniform) >> 64;
        let at = (squared * fit.len() as u128) >> 64;
        order.push(fit.remove(at as usize).peer);
    }

    // The machines that appear full or stale only make up the number.
    candidates.order_by(|a, b| a.order().cmp(&b.order()));
    let missing = wanted.saturating_sub(order.len());
    order.extend(candidates.into_iter().take(missing).map(|candidate| candidate.peer));
    order
}

/// Keeps at most `count` random candidates, in random order.
fn keep_random(candidates: &mut Vec<Candidate>, count: usize, mut draw: impl FnMut() -> u64) {
    for at in 0..count.min(candidates.len()) {
        let other = at + (draw() % (candidates.len() - at) as u64) as usize;
        candidates.swap(at, other);
    }
    candidates.truncate(count);
}

/// Assigns slots to bids.
///
/// Bids without preemption come first. Next come the labels and machines with the fewest tasks of the service, unless
/// the tasks are packed. The start estimate and the score break ties. Slots that exceed all bids stay unassigned.
pub fn decide<'a>(
    slots: &[Slot],
    bids: &BTreeMap<PeerId, Bid>,
    mut crowd: SpreadCounts,
    labels: impl Fn(&PeerId) -> Option<&'a BTreeMap<String, String>>,
) -> BTreeMap<PeerId, (BidId, Vec<Slot>)> {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    let labels = |peer: &PeerId| labels(peer).unwrap_or(&NONE);
    let key = |crowd: &SpreadCounts, peer: &PeerId, bid: &Bid| {
        (bid.cost, crowd.at(peer, labels(peer)), bid.start_estimate_ms, Reverse(bid.score), *peer)
    };

    // A priority queue with lazy updates. Assigning a slot changes the keys of all machines in its failure domain, so
    // an entry whose key is out of date when it is popped is reinserted.
    let open = bids.iter().filter(|(_, bid)| bid.count > 0);
    let mut queue: BTreeMap<_, &Bid> = open.map(|(peer, bid)| (key(&crowd, peer, bid), bid)).collect();

    let mut awards: BTreeMap<PeerId, (BidId, Vec<Slot>)> = BTreeMap::new();
    for slot in slots {
        let (peer, bid) = loop {
            let Some((queued_key, bid)) = queue.pop_first() else { return awards };
            let (.., peer) = queued_key;
            let current_key = key(&crowd, &peer, bid);
            if current_key == queued_key {
                break (peer, bid);
            }
            queue.insert(current_key, bid);
        };

        let (_, given) = awards.entry(peer).or_insert_with(|| (bid.bid, Vec::new()));
        given.push(slot.clone());
        crowd.add(&peer, labels(&peer));

        let has_room = (given.len() as u32) < bid.count;
        if has_room {
            queue.insert(key(&crowd, &peer, bid), bid);
        }
    }
    awards
}

/// Summarizes the decline reasons, most frequent first, as in `2 × full: memory_bytes`.
pub fn summary(declines: &BTreeMap<PeerId, DeclineReason>) -> Vec<String> {
    let mut counts: BTreeMap<&DeclineReason, u32> = BTreeMap::new();
    for reason in declines.values() {
        *counts.entry(reason).or_default() += 1;
    }

    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.order_by_key(|(_, count)| Reverse(*count));
    counts.into_iter().take(8).map(|(reason, count)| format!("{count} × {reason}")).collect()
}

/// The free share of the scarcest dimension, in thousandths.
pub fn free_share(capacity: &Resources, used: &Resources) -> u64 {
    let share = |(name, all): (&String, &u64)| capacity.free(used, name).saturating_mul(1000) / (*all).max(1);
    capacity.0.iter().map(share).min().unwrap_or(0)
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::SCORED_MAX as WEIGHED;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Placement;
    use crate::placement::preemption::Cost;

    fn bid(n: u8, count: u32, score: i64) -> (PeerId, Bid) {
        (PeerId([n; 32]), Bid { auction: 1, bid: BidId([n; 16]), count, score, ..Bid::default() })
    }

    fn slots(n: u32) -> Vec<Slot> {
        (1..=n).map(|slot| Slot { slot: slot.to_string(), attempt: 1, of: 0 }).collect()
    }

    #[test]
    fn other_machines_are_asked_after_the_emptiest() {
        let room = |free| {
            Candidate::of(PeerId([free; 32]), &Resources::of(1_000, 0), &Resources::default(), &Resources::of(1, 0), 1)
        };
        let all: Vec<Candidate> = (1..=200).map(|n| Candidate { free: u64::from(n), ..room(n) }).collect();
        let mut number = 0;
        let asked = choose(
            all,
            WANTED,
            |_| 0,
            || {
                number += 7;
                number
            },
        );
        let best = |peer: &&PeerId| peer.0[0] > 200 - 4 * WANTED as u8;
        assert_eq!((asked.len(), asked.iter().filter(best).count()), (ASKED_MAX, 4 * WANTED));
        assert!(asked[..4 * WANTED].iter().all(|peer| best(&peer)), "the best first");
        assert_eq!(asked.iter().collect::<BTreeSet<_>>().len(), ASKED_MAX);
    }

    #[test]
    fn slots_are_spread_before_scores_count_unless_they_are_packed() {
        let bids = BTreeMap::from([bid(1, 9, 100), bid(2, 9, 50), bid(3, 1, 900)]);
        let has = BTreeMap::from([(PeerId([1; 32]), 1)]);
        let spread = SpreadCounts::of(&Placement::default(), &has, |_| None);
        for (crowd, expected) in [(spread, [2, 2, 1]), (SpreadCounts::packed(), [4, 0, 1])] {
            let awards = decide(&slots(5), &bids, crowd, |_| None);
            let given = [1, 2, 3].map(|n| awards.get(&PeerId([n; 32])).map_or(0, |(_, slots)| slots.len()));
            assert_eq!(given, expected);
        }
    }

    #[test]
    fn slots_that_exceed_all_bids_stay_unassigned() {
        let crowd = SpreadCounts::of(&Placement::default(), &BTreeMap::new(), |_| None);
        let awards = decide(&slots(5), &BTreeMap::from([bid(1, 2, 0)]), crowd, |_| None);
        assert_eq!(awards.values().map(|(_, slots)| slots.len()).sum::<usize>(), 2);
    }

    #[test]
    fn labels_spread_before_machines_and_free_capacity_beats_preemption() {
        let zone = |n: u8| BTreeMap::from([("zone".to_string(), if n < 4 { "a" } else { "b" }.to_string())]);
        let labels: BTreeMap<PeerId, _> = (1..=4).map(|n| (PeerId([n; 32]), zone(n))).collect();
        let placement = Placement { spread: vec!["zone".into()], ..Placement::default() };
        let bids = (1..=4).map(|n| bid(n, 9, i64::from(10 - n))).collect();
        let crowd = SpreadCounts::of(&placement, &BTreeMap::new(), |peer| labels.get(peer));
        let awards = decide(&slots(6), &bids, crowd, |peer| labels.get(peer));
        let given = |n: u8| awards.get(&PeerId([n; 32])).map_or(0, |(_, slots)| slots.len());
        assert_eq!([given(1), given(2), given(3), given(4)], [1, 1, 1, 3]);

        let mut bids = BTreeMap::from([bid(1, 1, 0), bid(2, 9, 100)]);
        bids.get_mut(&PeerId([2; 32])).unwrap().cost = Some(Cost { priority: 0, tasks: 1, ran_ms: 0 });
        let crowd = SpreadCounts::of(&Placement::default(), &BTreeMap::from([(PeerId([1; 32]), 5)]), |_| None);
        let awards = decide(&slots(1), &bids, crowd, |_| None);
        assert!(awards.contains_key(&PeerId([1; 32])));
    }

    fn candidate(n: u8, gpus: bool) -> Candidate {
        Candidate { peer: PeerId([n; 32]), fits: 1, crowd: Vec::new(), free: 0, gpus, image: true, stale: false }
    }

    fn chosen(machines: u8, gpus: bool, seed: u64) -> Vec<PeerId> {
        let mut state = seed;
        let draw = || {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            state ^ (state >> 29)
        };
        choose((1..=machines).map(|n| candidate(n, gpus)).collect(), WANTED, |peer| i64::from(peer.0[0]), draw)
    }

    #[test]
    fn each_machine_is_asked_at_most_once_and_a_small_cluster_completely() {
        for gpus in [false, true] {
            for seed in 1..50 {
                let all = chosen(5, gpus, seed);
                assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 5);
                let some = chosen(200, gpus, seed);
                assert_eq!(some.iter().collect::<BTreeSet<_>>().len(), some.len());
                assert!(some.len() >= 4 * WANTED && some.len() <= ASKED_MAX);
            }
        }
    }

    #[test]
    fn packing_favours_low_fragmentation_and_excludes_no_machine() {
        let mut times = [0u32; 101];
        for seed in 0..2_000 {
            chosen(100, true, seed).iter().take(WANTED).for_each(|peer| times[usize::from(peer.0[0])] += 1);
        }
        let (best, worst): (u32, u32) = (times[1..=25].iter().sum(), times[76..=100].iter().sum());
        assert!(best > 2 * worst, "{best} of the best quarter, {worst} of the worst");
        assert!(times[1..].iter().all(|times| *times > 0));
    }

    #[test]
    fn full_machines_are_asked_last() {
        let mut all: Vec<Candidate> = (1..=20).map(|n| candidate(n, true)).collect();
        all.iter_mut().take(10).for_each(|full| full.fits = 0);
        let order = choose(all, WANTED, |_| 0, || 0);
        assert_eq!(order.len(), 10);
        assert!(order.iter().all(|peer| peer.0[0] > 10));
    }

    #[test]
    fn stale_machines_are_asked_last_but_not_excluded() {
        for gpus in [false, true] {
            let mut all: Vec<Candidate> = (1..=20).map(|n| candidate(n, gpus)).collect();
            all.iter_mut().take(15).for_each(|silent| silent.stale = true);
            let order = choose(all, WANTED, |_| 0, || 0);
            assert!(order.len() >= WANTED && order[..5].iter().all(|peer| peer.0[0] > 15), "{order:?}");
        }
    }

    #[test]
    fn another_round_starts_when_bids_are_insufficient() {
        let solicit = Solicit {
            auction: 1,
            app: crate::base::ids::AppId { namespace: "default".into(), name: "shop".into(), generation: 1 },
            service: "web".into(),
            count: 1,
            deadline_ms: BIDS_MS,
            ..Solicit::default()
        };
        let auction = Auction {
            app: solicit.app.clone(),
            service: "web".into(),
            revision: 1,
            former: None,
            slots: slots(1),
            solicit: Arc::new(solicit),
            wanted: 2,
            asked: [1, 2].map(|n| PeerId([n; 32])).into(),
            next: [3, 4].map(|n| PeerId([n; 32])).into(),
            bids: BTreeMap::new(),
            declines: BTreeMap::new(),
            late: BTreeSet::new(),
            begun_ms: 0,
            round_ms: 0,
            deadline_ms: BIDS_MS,
            alone: false,
            over_others: false,
            moves: false,
        };
        let costly = |(peer, one): (PeerId, Bid)| (peer, Bid { cost: Some(Cost::default()), ..one });
        let base = || auction.clone();
        let gang =
            || Auction { solicit: Arc::new(Solicit { gang: true, ..Solicit::clone(&auction.solicit) }), ..base() };
        let alone = || Auction { alone: true, ..base() };
        let packed = || {
            let need = Resources([("gpu".to_string(), 1)].into());
            Auction { solicit: Arc::new(Solicit { need, ..Solicit::clone(&auction.solicit) }), wanted: 3, ..base() }
        };
        for (auction, tasks, bids, others) in [
            (base(), 1, vec![], vec![3, 4]),
            (base(), 1, vec![bid(1, 1, 0)], vec![]),
            (base(), 1, vec![costly(bid(1, 1, 0))], vec![3, 4]),
            (Auction { over_others: true, ..base() }, 1, vec![costly(bid(1, 1, 0))], vec![]),
            (base(), 2, vec![bid(1, 2, 0)], vec![3, 4]),
            (alone(), 2, vec![bid(1, 2, 0)], vec![]),
            (base(), 9, vec![bid(1, 2, 0), bid(2, 2, 0)], vec![]),
            (gang(), 9, vec![bid(1, 2, 0), bid(2, 2, 0)], vec![3, 4]),
            (gang(), 9, vec![bid(1, 2, 0), bid(2, 7, 0)], vec![]),
            (packed(), 1, vec![bid(1, 1, 0)], vec![3, 4]),
            (packed(), 1, vec![bid(1, 1, 0), bid(2, 1, 0)], vec![]),
        ] {
            let others: Vec<PeerId> = others.into_iter().map(|n| PeerId([n; 32])).collect();
            let mut auction = Auction { slots: slots(tasks), bids: bids.into_iter().collect(), ..auction };
            assert_eq!(auction.clone().next_round(LAST_ROUND_MS), [], "too late");
            assert_eq!(auction.next_round(100), others, "{tasks} tasks, {:?}", auction.bids);
            if others.is_empty() {
                continue;
            }
            assert_eq!((auction.deadline_ms, auction.is_ripe()), (100 + BIDS_MS, false));
            assert_eq!(auction.next_round(200), [], "no machines are left to ask");
            // The auction does not wait for machines that were silent in the first round.
            auction.bids.extend([bid(3, 1, 0), bid(4, 1, 0)]);
            assert!(auction.is_ripe());
        }
        assert!(!auction.is_ripe());

        // Two good bids of three are a majority. The third gets as long as they took, or the minimum wait.
        for (now_ms, deadline_ms) in [(2, 2 + LATE_MS), (40, 80), (100, BIDS_MS)] {
            let mut auction = Auction { asked: [1, 2, 3].map(|n| PeerId([n; 32])).into(), ..auction.clone() };
            auction.declines.clear();
            auction.bids.extend([bid(1, 1, 0)]);
            auction.close_early(now_ms);
            assert_eq!(auction.deadline_ms, BIDS_MS);
            auction.bids.extend([bid(2, 1, 0)]);
            auction.close_early(now_ms);
            assert_eq!(auction.deadline_ms, deadline_ms);
            auction.bids.extend([bid(3, 1, 0)]);
            auction.close_early(now_ms);
            assert_eq!(auction.deadline_ms, now_ms);
        }
    }
}
