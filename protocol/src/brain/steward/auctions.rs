//! The steward's side of an auction: collects the responses, decides which bids win, and queues the tasks that remain.
//!
//! - `solicit`: chooses the machines to ask, and opens the auction.
//! - `offers`: handles the capacity that machines offer without being asked.

mod offers;
mod solicit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_primitives::Backoff;

use super::dormancy::Retry;
use super::far_bids::{awaits_far_bid, awaits_needed_bid, last_round_ms, round_end_ms};
use super::frameworks::awaits_preferred;
use super::penalties::awaits_data_holder;
use super::quota::{backoff_cap_ms, service_spec};
use super::replicas::{awaits_every_bid, with_homes};
use super::{Steward, Waiting};
use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::journals::Journals;
use crate::brain::rules;
use crate::market::auction::{Auction, BIDS_MS, summary};
use crate::market::penalties::decide_with;
use crate::membership::Loss;
use crate::model::rank::Rank;
use crate::model::{AppSpec, ClaimState, ServiceSpec};
use crate::placement::score::Demand;
use crate::placement::spread::SpreadCounts;
use crate::wire::Message;
use crate::wire::market::{Bid, Decline, Release, Slot, Solicit};

/// The backoff for tasks that do not fit.
const RETRY: Backoff = Backoff::from_ms(250, 10_000);

/// By machine, its winning bid and the slots that it gets.
type Winners = BTreeMap<PeerId, (BidId, Vec<Slot>)>;

/// How an auction treats its slots. By default, each slot is placed independently of the others.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AuctionOptions {
    /// Whether a gang gets all of these slots or none. It has no effect on a service that is not a gang.
    pub together: bool,
    /// Whether the app is a single run, whose auction need not wait for every response.
    pub single_run: bool,
}

/// An auction that has just asked these machines and will ask no others.
pub(super) fn new_auction(
    now_ms: u64,
    solicit: Arc<Solicit>,
    revision: u64,
    slots: Vec<Slot>,
    asked: BTreeSet<PeerId>,
) -> Auction {
    Auction {
        app: solicit.app.clone(),
        service: solicit.service.clone(),
        revision,
        former: None,
        slots,
        solicit,
        wanted: asked.len(),
        asked,
        next: Default::default(),
        bids: BTreeMap::new(),
        declines: BTreeMap::new(),
        late: BTreeSet::new(),
        begun_ms: now_ms,
        round_ms: now_ms,
        deadline_ms: now_ms + BIDS_MS,
        alone: false,
        over_others: false,
        moves: false,
    }
}

impl Steward {
    /// The ID for a new auction. The IDs count up from a random number.
    pub(super) fn next_auction(&mut self, cx: &mut Context) -> u64 {
        if self.next_auction == 0 {
            self.next_auction = cx.draw() >> 16;
        }

        self.next_auction += 1;
        self.next_auction
    }

    pub(in crate::brain) fn handle_bid(&mut self, cx: &mut Context, from: PeerId, bid: Bid) {
        if let Some(auction) = self.auctions.get_mut(&bid.auction)
            && auction.asked.contains(&from)
        {
            auction.bids.insert(from, bid);
            auction.close_early(cx.now().ms);
        } else if !self.outstanding.contains_key(&bid.bid) {
            // The bid is late, or belongs to an auction from before a restart.
            release_bid(cx, from, &bid);
        }
    }

    pub(in crate::brain) fn handle_decline(&mut self, cx: &Context, from: PeerId, decline: Decline) {
        if let Some(auction) = self.auctions.get_mut(&decline.auction)
            && auction.asked.contains(&from)
        {
            auction.declines.insert(from, decline.reason);
            auction.close_early(cx.now().ms);
        }
    }

    /// The queue rank of these slots. A preempted task waits from the time of its preemption and keeps credit for the
    /// time that it ran.
    pub(super) fn rank_of(&self, env: &Env, app: &AppId, service: &str, priority: i32, slots: &[Slot]) -> Rank {
        let now = env.majority_now();
        let stewarded = self.stewarded.get(app);
        let current_rank = stewarded.and_then(|stewarded| stewarded.waiting.get(service)).map(|waiting| waiting.rank);
        let inherited_since = stewarded.and_then(|stewarded| stewarded.waited.get(service)).copied();

        let claims = env.state.index().slots(app, service);
        let latest_attempts =
            slots.iter().filter_map(|slot| claims?.get(&slot.slot)?.iter().max_by_key(|entry| entry.claim.attempt));
        let preempted = latest_attempts.filter(|entry| entry.claim.state == ClaimState::Preempted);

        // The wait began at the earliest time that any source knows, and never in the future.
        let current_since = current_rank.map(|rank| rank.since);
        let preempted_at = preempted.clone().filter_map(|entry| entry.ended_at(now));
        let since = preempted_at.chain(current_since).chain(inherited_since).fold(now.wall, u64::min);

        // The preempted claim may have been dropped by now, so the credit in the current rank counts too.
        let run_times =
            preempted.filter_map(|entry| Some(entry.claim.ended_at?.saturating_sub(entry.claim.accepted_at)));
        let ran_ms = run_times.chain(current_rank.map(|rank| rank.ran_ms)).max().unwrap_or(0);

        let is_spare = service_spec(env, app, service).is_some_and(ServiceSpec::is_spare);
        Rank { ran_ms, ..Rank::of(priority, since, now.wall).in_tier(is_spare) }
    }

    /// The number of a service's tasks that each machine holds or has been awarded. Lost machines are excluded.
    pub(super) fn tasks_by_machine(&self, env: &Env, app: &AppId, service: &str) -> BTreeMap<PeerId, u32> {
        let index = env.state.index();
        let mut counts = match index.tallies.of(app, service) {
            Some(tally) => tally.live.clone(),
            None => {
                let mut counts: BTreeMap<PeerId, u32> = BTreeMap::new();
                let entries = index.slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten();
                for entry in entries.filter(|entry| !entry.claim.state.has_ended()) {
                    *counts.entry(entry.owner).or_default() += 1;
                }
                counts
            }
        };

        for awarded in self.outstanding.values().filter(|awarded| awarded.app == *app && awarded.service == service) {
            *counts.entry(awarded.machine).or_default() += awarded.award.slots.len() as u32;
        }

        let loss = |machine: &PeerId, after_ms| env.peers.members().loss(env.cx.now(), machine, after_ms);
        counts.retain(|machine, _| {
            loss(machine, 0) == Loss::No || loss(machine, lost_after_ms(env, app, service, machine)) != Loss::Lost
        });
        counts
    }

    /// Handles each auction whose deadline has passed: waits longer, asks more machines, or decides it. The oldest
    /// come first, and those beyond the budget stay due.
    pub(super) fn decide_auctions(&mut self, env: &mut Env, journals: &mut Journals) {
        let now_ms = env.cx.now().ms;
        let due: Vec<u64> =
            self.auctions.iter().filter(|(_, auction)| auction.deadline_ms <= now_ms).map(|(id, _)| *id).collect();

        for id in due {
            if !self.round.admit_auction(now_ms) {
                break;
            }
            let Some(mut auction) = self.auctions.remove(&id) else { continue };

            if let Some(until_ms) = self.extended_deadline(env, &auction, now_ms) {
                auction.deadline_ms = until_ms;
                self.auctions.insert(id, auction);
                continue;
            }

            let next_round = auction.next_round_within(now_ms, last_round_ms(env));
            if !next_round.is_empty() {
                for peer in next_round {
                    env.cx.send(peer, Message::Solicit(auction.solicit.clone()));
                }
                self.auctions.insert(id, auction);
            } else if let Some(until_ms) = awaits_needed_bid(env, &auction) {
                auction.deadline_ms = until_ms;
                self.auctions.insert(id, auction);
            } else {
                self.decide(env, journals, id, auction);
            }
        }
    }

    /// The time until which the current round stays open for a machine whose response could change the result.
    fn extended_deadline(&self, env: &Env, auction: &Auction, now_ms: u64) -> Option<u64> {
        let end_ms = round_end_ms(env, auction);
        let awaits_response = now_ms < end_ms
            && (self.awaits_better_site(env, auction)
                || awaits_preferred(env, auction)
                || awaits_every_bid(auction)
                || awaits_data_holder(env, auction));

        if awaits_response { Some(end_ms) } else { awaits_far_bid(env, auction) }
    }

    /// Closes an auction: awards slots to the winners, releases the other bids, and queues the slots that remain.
    fn decide(&mut self, env: &mut Env, journals: &mut Journals, id: u64, auction: Auction) {
        let app = &auction.app;
        let name = auction.service.as_str();

        // A bid with a cost would preempt other tasks.
        let avoids_preemption = auction.spares_others() || env.tolerates_slots(app, name, &auction.slots);
        let is_usable = |bid: &Bid| bid.cost.is_none() || !avoids_preemption;
        let offered: u64 = auction.bids.values().filter(|bid| is_usable(bid)).map(|bid| u64::from(bid.count)).sum();

        if offered < auction.slots.len() as u64 && !auction.moves {
            self.keep_answers(&auction);
        }
        self.note_refusals(env, &auction);
        self.time_auction(env, &auction);

        // The app may have changed while the auction was open. If its tasks are no longer wanted, no bid wins.
        let document = env.state.documents().get(app).filter(|document| !document.deleted);
        let app_spec = document.map(|document| document.spec.clone());
        let spec = app_spec.as_deref().and_then(|app_spec| spec_to_award(env, &auction, app_spec));
        let winners = match spec {
            Some(spec) => self.choose_winners(env, &auction, spec, is_usable),
            None => Winners::new(),
        };

        for (peer, bid) in auction.bids.iter().filter(|(peer, _)| !winners.contains_key(peer)) {
            env.cx.send(*peer, Message::Release(Release { auction: id, bid: bid.bid }));
        }

        let awarded = slots_won(&winners);
        self.time_scheduling(env, auction.solicit.rank, awarded);
        if let Some(spec) = spec {
            for (machine, (bid, slots)) in winners {
                self.give(env, journals, machine, id, bid, app, name, spec, auction.solicit.gang, slots);
            }
        }

        // A task that could not be moved still runs, so a move leaves the queue alone.
        if !auction.moves {
            if let Some(spec) = spec
                && awarded < auction.slots.len()
            {
                self.queue_unplaced(env, &auction, spec, offered, awarded);
            } else if let Some(stewarded) = self.stewarded.get_mut(app) {
                stewarded.waiting.remove(name);
            }
        }

        env.dirty.touch(app.clone());
        env.dirty.notify_app(auction.app);
    }

    /// Distributes the slots that the quota allows among the bids.
    fn choose_winners(
        &self,
        env: &Env,
        auction: &Auction,
        spec: &ServiceSpec,
        is_usable: impl Fn(&Bid) -> bool,
    ) -> Winners {
        let Auction { app, slots, asked, bids, .. } = auction;
        let name = auction.service.as_str();

        let allowed = self.awardable(env, auction);
        let task_counts = self.tasks_by_machine(env, app, name);
        let spread = self.machine_order(env, (app, name, spec), &task_counts);
        let penalties = self.penalties(env, app, name, auction.revision, slots);
        let mut winners = decide_with(&slots[..allowed], bids, spread, |peer| labels(env, peer), &penalties);

        winners.retain(|peer, _| is_usable(&bids[peer]));
        self.defer_shared_homes(env, (app, name, spec), (asked, bids), &mut winners);

        // A gang gets all its slots or none. A partial placement would hold capacity that another gang may need.
        if auction.solicit.gang && slots_won(&winners) < slots.len() {
            winners.clear();
        }
        winners
    }

    /// Marks the slots that an auction did not award as pending, with the reasons that users see. The usable bids
    /// `offered` room for that many tasks.
    fn queue_unplaced(&mut self, env: &mut Env, auction: &Auction, spec: &ServiceSpec, offered: u64, awarded: usize) {
        let Auction { app, slots, solicit, .. } = auction;
        let name = auction.service.as_str();

        let mut reasons = summary(&auction.declines);
        if solicit.gang && offered > 0 {
            reasons.insert(0, format!("only {offered} of {} tasks fit, and a gang must start together", slots.len()));
        } else if reasons.is_empty() && auction.bids.is_empty() {
            reasons.push("no machine responded".into());
        }

        // If a quota holds the tasks back, it is the only reason that users see.
        let rank = self.rank_of(env, app, name, solicit.priority, slots);
        let least = if solicit.gang { slots.len() as u32 } else { 1 };
        let (hold, hold_reason) = self.quota_hold(env, (app, name, spec), Some(rank), least).unzip();
        if let Some(reason) = hold_reason {
            reasons = vec![reason];
        }

        let unplaced = (slots.len() - awarded) as u32;
        let progressed = awarded > 0;
        self.mark_pending(env, (app, name), unplaced, rank, reasons, progressed);
        if let Some(hold) = hold {
            self.set_hold(app, name, hold);
        }

        if let Some(waiting) = self.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(name)) {
            waiting.retry = Retry::Failed { asked_ms: Some(auction.begun_ms) };
        }
    }

    /// Marks tasks that fit nowhere as pending, and schedules a retry. If `progressed` is set, other tasks of the
    /// service were placed, and the retry is immediate.
    pub(super) fn mark_pending(
        &mut self,
        env: &mut Env,
        (app, service): (&AppId, &str),
        count: u32,
        rank: Rank,
        mut reasons: Vec<String>,
        progressed: bool,
    ) {
        if let Some(reason) = self.min_runtime_reason(env, app, service, count) {
            reasons.insert(0, reason);
        }

        let now_ms = env.cx.now().ms;
        let jitter = env.cx.draw();

        let before = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(service));
        let (tries, hold) = match before {
            None => (0, None),
            // A service that got part of the room under its limit keeps its claim to the rest.
            Some(before) if progressed => (0, before.hold),
            Some(before) => (before.tries + 1, None),
        };

        // Add jitter. Two stewards that retry in step could block each other's capacity forever.
        let backoff_ms = RETRY.delay_ms(tries).min(backoff_cap_ms(env, app, service, tries));
        let again_ms = if progressed { now_ms } else { now_ms + backoff_ms / 2 + jitter % (backoff_ms / 2 + 1) };

        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        let retry = Retry::Failed { asked_ms: None };
        let attempt = stewarded.waiting.remove(service).map(|before| before.attempt).unwrap_or_default();
        let waiting = Waiting { count, tries, again_ms, retry, attempt, rank, reasons, hold };
        stewarded.waiting.insert(service.to_string(), waiting);
        self.timers.schedule(app, again_ms);
        self.waits(app);
        self.note_failed_attempt(now_ms, tries);
    }
}

/// Tells a machine to free the capacity that it has reserved for a bid.
fn release_bid(cx: &mut Context, machine: PeerId, bid: &Bid) {
    cx.send(machine, Message::Release(Release { auction: bid.auction, bid: bid.bid }));
}

/// The spec that the winners of an auction run. `None` if the service was removed, or if the auction was for its
/// current revision and that has changed.
fn spec_to_award<'a>(env: &Env, auction: &'a Auction, app_spec: &'a AppSpec) -> Option<&'a ServiceSpec> {
    let current = app_spec.services.get(&auction.service)?;
    if let Some(former) = auction.former.as_deref() {
        return Some(former);
    }

    let revision = rules::revision_of_any(env, &auction.app, &auction.service, current);
    if revision == auction.revision { Some(current) } else { None }
}

fn slots_won(winners: &Winners) -> usize {
    winners.values().map(|(_, slots)| slots.len()).sum()
}

pub(super) fn labels<'a>(env: &'a Env, peer: &PeerId) -> Option<&'a BTreeMap<String, String>> {
    env.state.index().machines.get(peer).map(|machine| &machine.labels)
}

/// The spread counts of a service. A machine that failed to start a task counts as having it, so another is tried
/// first.
pub(super) fn spread_counts(
    env: &Env,
    app: &AppId,
    name: &str,
    spec: &ServiceSpec,
    task_counts: &BTreeMap<PeerId, u32>,
) -> SpreadCounts {
    // Pack GPU batch work. Spreading it would leave no whole GPU for the tasks that need one.
    let packs = spec.is_batch() && spec.placement.spread.is_empty() && Demand::of(&spec.need()).wants_gpus();
    let mut spread = if packs {
        SpreadCounts::packed()
    } else if spec.container.mounts.has_per_replica() {
        let task_counts = with_homes(env, (app, name, spec), task_counts);
        SpreadCounts::of_replicas(&spec.placement, &task_counts, |peer| labels(env, peer))
    } else {
        SpreadCounts::of(&spec.placement, task_counts, |peer| labels(env, peer))
    };

    // The tally saves a scan of all the service's claims.
    if env.state.index().tallies.of(app, name).is_some_and(|tally| tally.failed == 0) {
        return spread;
    }

    for entry in env.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten() {
        if entry.claim.state == ClaimState::Failed {
            spread.shun(&entry.owner);
        }
    }
    spread
}

/// How long after its machine is marked down a service's task counts as lost, in ms.
pub(super) fn lost_after_ms(env: &Env, app: &AppId, service: &str, machine: &PeerId) -> u64 {
    let document = env.state.documents().get(app);
    let Some(spec) = document.and_then(|document| document.spec.services.get(service)) else { return 0 };

    let is_lost_at_once = spec.skips_lost_after() && env.peers.members().is_unreachable(machine);
    if is_lost_at_once { 0 } else { env.lost_after_ms(spec, machine) }
}

#[cfg(test)]
mod tests;
