//! The steward's side of an auction: chooses the machines to solicit, and decides which bids win.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rialto_primitives::Backoff;

use super::far_bids::{awaits_far_bid, awaits_needed_bid, last_round_ms, round_end_ms};
use super::frameworks::{awaits_preferred, framework_slots};
use super::pacing::{UNPACED_SIZE_MAX, app_size};
use super::penalties::{awaits_data_holder, data_holders};
use super::plan::former_of;
use super::quota::{backoff_cap_ms, service_spec};
use super::replicas::{awaits_every_bid, with_homes};
use super::sidecars::fixed_machines;
use super::sites::machines_of_best_site;
use super::{Steward, Waiting};
use crate::base::ids::{AppId, PeerId};
use crate::brain::context::Context;
use crate::brain::env::Env;
use crate::brain::gossip::every_ms;
use crate::brain::journals::Journals;
use crate::brain::rules::holds::Holds;
use crate::brain::rules::{self, HOST_IMAGE};
use crate::brain::volumes;
use crate::market::auction::{
    ASKED_MAX, Auction, BIDS_MS, Candidate, choose, cost_by, summary, wanted, wanted_for_all,
};
use crate::market::penalties::decide_with;
use crate::market::reasons::FilterReason;
use crate::membership::Loss;
use crate::model::rank::Rank;
use crate::model::{ClaimState, Mode, Resources, ServiceSpec};
use crate::placement::preemption::outranks;
use crate::placement::score::Demand;
use crate::placement::spread::SpreadCounts;
use crate::wire::Message;
use crate::wire::market::{Bid, Decline, DeclineReason, Offer, Release, Slot, Solicit};

/// The backoff for tasks that do not fit.
const RETRY: Backoff = Backoff::from_ms(250, 10_000);
/// A machine is the last choice if its clock report is older than both this and three report intervals, in ms.
const STALE_MS: u64 = 60_000;
/// An auction of confined work chooses among this many machines with room for each bid that it wants.
const SAMPLED_PER_BID: usize = 4;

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
    pub(super) fn next_auction(&mut self, cx: &mut Context) -> u64 {
        if self.next_auction == 0 {
            self.next_auction = cx.draw() >> 16;
        }
        self.next_auction += 1;
        self.next_auction
    }

    pub(in crate::brain) fn handle_bid(&mut self, cx: &mut Context, from: PeerId, bid: Bid) {
        let id = bid.auction;
        match self.auctions.get_mut(&id).filter(|auction| auction.asked.contains(&from)) {
            Some(auction) => {
                auction.bids.insert(from, bid);
                auction.close_early(cx.now().ms);
            }
            // The bid is late, or belongs to an auction from before a restart. Release its reservation.
            None if !self.outstanding.contains_key(&bid.bid) => {
                cx.send(from, Message::Release(Release { auction: id, bid: bid.bid }));
            }
            None => {}
        }
    }

    /// The open auction for a service, if there is one.
    fn auction_of(&self, app: &AppId, service: &str, revision: u64) -> Option<u64> {
        let is_it = |auction: &Auction| {
            auction.app == *app && auction.service == service && auction.revision == revision && !auction.moves
        };
        self.auctions.iter().find(|(_, auction)| is_it(auction)).map(|(id, _)| *id)
    }

    /// Adds an unsolicited offer to an open auction as an ordinary bid.
    fn add_offer_as_bid(&mut self, cx: &mut Context, id: u64, from: PeerId, bid: Bid) {
        let Some(auction) = self.auctions.get_mut(&id) else { return };
        if auction.bids.contains_key(&from) {
            return cx.send(from, Message::Release(Release { auction: bid.auction, bid: bid.bid }));
        }
        auction.asked.insert(from);
        auction.next.retain(|peer| *peer != from);
        auction.declines.remove(&from);
        auction.bids.insert(from, bid);
        auction.close_early(cx.now().ms);
    }

    pub(in crate::brain) fn handle_decline(&mut self, cx: &Context, from: PeerId, decline: Decline) {
        if let Some(auction) = self.auctions.get_mut(&decline.auction)
            && auction.asked.contains(&from)
        {
            auction.declines.insert(from, decline.reason);
            auction.close_early(cx.now().ms);
        }
    }

    /// Opens an auction for slots of one service.
    pub(super) fn call_for_bids(
        &mut self,
        env: &mut Env,
        (app, name, service): (&AppId, &str, &ServiceSpec),
        mut slots: Vec<Slot>,
        together: bool,
        alone: bool,
    ) {
        if let Some(machines) = fixed_machines(env, app, name, service) {
            return self.ask_machines(env, app, name, service, slots, &machines);
        }
        if service.container.mounts.has_per_replica() {
            slots = self.ask_homes(env, app, name, service, slots);
            if slots.is_empty() {
                return;
            }
        }
        let need = volumes::need_with_volumes(env, app, service);
        let mix = env.state.refresh_mix();
        let holders = env.state.index().stored_image(&app.namespace, &service.image);
        let has_image =
            |peer: &PeerId| service.image == HOST_IMAGE || holders.is_some_and(|(_, at)| at.contains_key(peer));
        let has = self.tasks_by_machine(env, app, name);
        let crowd = self.machine_order(env, (app, name, service), &has);
        let rank = self.rank_of(env, app, name, service.priority, &slots);
        let stale_ms = STALE_MS.max(3 * every_ms(env.peers.members().live_count()));
        let revision = rules::revision_of_any(env, app, name, service);
        let penalties = self.penalties(env, app, name, revision, &slots);
        let fails_on = |peer: &PeerId| {
            penalties.len() == slots.len() && penalties.values().all(|of| of.get(peer).is_some_and(|count| *count > 0))
        };
        // The ledger shows no confined work, so all stewards would ask the same emptiest machines. Such work considers
        // only the machines that follow a random one, which also keeps its cost independent of the cluster's size.
        let (first, mut sought) = match env.state.is_confined(app) || self.confines_claims(env, (app, name, service)) {
            true => {
                let first = env.cx.draw() % env.peers.members().live_count().max(1) as u64;
                (first as usize, SAMPLED_PER_BID * wanted(slots.len() as u32, &need))
            }
            false => (0, usize::MAX),
        };
        let holds = Holds::of(env);
        let mut candidates: Vec<Candidate> = Vec::new();
        let mut unmet: Option<String> = None;
        for peer in env.peers.members().live().skip(first).chain(env.peers.members().live().take(first)) {
            let Some(machine) = env.state.index().machines.get(&peer) else { continue };
            match rules::passed_over(env, app, &peer, machine, service, has.get(&peer).copied().unwrap_or(0)) {
                None => {}
                Some(FilterReason::Unfit(DeclineReason::Constraint(constraint))) => {
                    unmet = Some(constraint);
                    continue;
                }
                Some(FilterReason::Unfit(crowded @ (DeclineReason::Crowded(_) | DeclineReason::Volume { .. }))) => {
                    unmet = Some(crowded.to_string());
                    continue;
                }
                Some(FilterReason::Unfit(reason @ DeclineReason::Unsupported(_)))
                    if volumes::declared_blocks(service).next().is_some() =>
                {
                    unmet = Some(reason.to_string());
                    continue;
                }
                Some(_) => continue,
            }
            let vitals = env.state.index().vitals.get(&peer);
            let has = has.get(&peer).copied().unwrap_or(0);
            // The per-machine limit caps a candidate regardless of its free capacity.
            let most = match service.placement.max_per_machine {
                0 => slots.len() as u32,
                most => most.saturating_sub(has).min(slots.len() as u32),
            };
            let used = env.state.index().used(&peer);
            let mut with_hold = holds.withheld(env, &peer, used, (app, name, service), Some(rank));
            with_hold.iter_mut().for_each(|held| held.add(used));
            candidates.push(Candidate {
                crowd: crowd.at(&peer, &machine.labels),
                image: has_image(&peer),
                stale: fails_on(&peer)
                    || vitals.is_none_or(|heard| env.cx.now().ms.saturating_sub(heard.read_ms) > stale_ms),
                ..Candidate::of(peer, &machine.capacity, with_hold.as_ref().unwrap_or(used), &need, most)
            });
            sought -= usize::from(candidates.last().is_some_and(|last| last.fits > 0 && !last.stale));
            if sought == 0 {
                break;
            }
        }
        let together = service.gang && together;
        if !candidates.is_empty()
            && self.place_by_quota(env, (app, name, service), (&slots, together), &candidates, rank)
        {
            return;
        }
        let mut wanted = match together {
            true => wanted_for_all(&candidates, slots.len() as u32, &need),
            false => wanted(slots.len() as u32, &need),
        };
        let tries =
            self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(name)).map(|waiting| waiting.tries);
        // If the machines that appear to have capacity declined, try preemption on every second attempt.
        let tries_preemption =
            candidates.iter().all(|candidate| candidate.fits == 0) || tries.is_some_and(|tries| tries % 2 == 1);
        let mut asked = match tries_preemption && !together {
            true => preemption_candidates(env, &candidates, &need, (&app.namespace, service.priority)),
            false => Vec::new(),
        };
        let over_others = !asked.is_empty();
        if asked.is_empty() {
            let mut with_data = data_holders(env, app, name, &slots);
            with_data.extend(slots.iter().filter_map(|slot| self.standby_of(env, app, name, &slot.slot)));
            let is_preferred = |peer: &PeerId| {
                with_data.contains(peer) || app.is_framework() && penalties.values().any(|of| of.contains_key(peer))
            };
            let mut preferred: Vec<PeerId> =
                candidates.iter().map(|one| one.peer).filter(is_preferred).take(ASKED_MAX).collect();
            if crowd.prefers_sites() && candidates.len() > wanted {
                let mut near = machines_of_best_site(&candidates, (slots.len(), wanted), || env.cx.draw());
                near.retain(|peer| !preferred.contains(peer));
                preferred.append(&mut near);
            }
            let cost = cost_by(env.state.index(), &need, &mix);
            asked = choose(candidates, wanted, cost, || env.cx.draw());
            asked.retain(|peer| !preferred.contains(peer));
            wanted += preferred.len();
            asked.splice(..0, preferred);
        }
        if asked.is_empty() {
            let reason = match unmet {
                Some(constraint) => format!("no eligible machine: {constraint}"),
                None => "no machine is accepting tasks".into(),
            };
            return self.mark_pending(env, (app, name), slots.len() as u32, rank, vec![reason], false);
        }
        let next = asked.split_off(wanted.min(asked.len()));
        let id = self.next_auction(&mut env.cx);
        let solicit = rules::solicit_for(env, id, app, name, service, slots.len() as u32);
        let fell_short = self.stewarded.get(app).is_some_and(|stewarded| stewarded.waiting.contains_key(name));
        let solicit = Arc::new(Solicit { rank, gang: together, presses: together && fell_short, ..solicit });
        for peer in &asked {
            env.cx.send(*peer, Message::Solicit(solicit.clone()));
        }
        let former = former_of(env, app, name, service, revision);
        let auction = Auction {
            former,
            wanted,
            next: next.into(),
            alone: alone && !Demand::of(&need).wants_gpus(),
            over_others,
            ..new_auction(env.cx.now().ms, solicit, revision, slots, asked.into_iter().collect())
        };
        self.auctions.insert(id, auction);
    }

    /// The queue rank of these slots. A preempted task waits from the time of its preemption and keeps credit for the
    /// time that it ran.
    pub(super) fn rank_of(&self, env: &Env, app: &AppId, service: &str, priority: i32, slots: &[Slot]) -> Rank {
        let now = env.majority_now();
        let stewarded = self.stewarded.get(app);
        let waiting = stewarded.and_then(|stewarded| stewarded.waiting.get(service)).map(|waiting| waiting.rank);
        let waited = stewarded.and_then(|stewarded| stewarded.waited.get(service)).copied();
        let held = env.state.index().slots(app, service);
        let preempted = slots.iter().filter_map(|slot| {
            let last = held?.get(&slot.slot)?.iter().max_by_key(|entry| entry.claim.attempt)?;
            (last.claim.state == ClaimState::Preempted).then_some(last)
        });
        let left = preempted.clone().filter_map(|last| last.ended_at(now));
        let since = waiting
            .map(|rank| rank.since)
            .into_iter()
            .chain(waited)
            .chain(left)
            .min()
            .unwrap_or(now.wall)
            .min(now.wall);
        let ran = preempted.filter_map(|last| Some(last.claim.ended_at?.saturating_sub(last.claim.accepted_at)));
        // The preempted claim may have been dropped by now.
        let ran = ran.chain(waiting.map(|rank| rank.ran_ms));
        let is_spare = service_spec(env, app, service).is_some_and(ServiceSpec::is_spare);
        Rank { ran_ms: ran.max().unwrap_or(0), ..Rank::of(priority, since, now.wall).in_tier(is_spare) }
    }

    /// The number of a service's tasks that each machine holds or has been awarded. Lost machines are excluded.
    pub(super) fn tasks_by_machine(&self, env: &Env, app: &AppId, service: &str) -> BTreeMap<PeerId, u32> {
        let tally = env.state.index().tallies.of(app, service);
        let mut has = tally.map(|tally| tally.live.clone()).unwrap_or_default();
        let uncounted = env.state.index().slots(app, service).filter(|_| tally.is_none());
        for entry in uncounted.into_iter().flat_map(|slots| slots.values()).flatten() {
            if !entry.claim.state.has_ended() {
                *has.entry(entry.owner).or_default() += 1;
            }
        }
        for out in self.outstanding.values().filter(|out| out.app == *app && out.service == service) {
            *has.entry(out.machine).or_default() += out.award.slots.len() as u32;
        }
        let loss = |machine: &PeerId, after_ms| env.peers.members().loss(env.cx.now(), machine, after_ms);
        has.retain(|machine, _| {
            loss(machine, 0) == Loss::No || loss(machine, lost_after_ms(env, app, service, machine)) != Loss::Lost
        });
        has
    }

    pub(super) fn decide_auctions(&mut self, env: &mut Env, journals: &mut Journals) {
        let now = env.cx.now().ms;
        let due: Vec<u64> =
            self.auctions.iter().filter(|(_, auction)| auction.deadline_ms <= now).map(|(id, _)| *id).collect();
        for id in due {
            let Some(mut auction) = self.auctions.remove(&id) else { continue };
            let end_ms = round_end_ms(env, &auction);
            let awaits_one = now < end_ms
                && (self.awaits_better_site(env, &auction)
                    || awaits_preferred(env, &auction)
                    || awaits_every_bid(&auction)
                    || awaits_data_holder(env, &auction));
            if let Some(until_ms) = awaits_one.then_some(end_ms).or_else(|| awaits_far_bid(env, &auction)) {
                auction.deadline_ms = until_ms;
                self.auctions.insert(id, auction);
                continue;
            }
            let others = auction.next_round_within(now, last_round_ms(env));
            if others.is_empty() {
                let Some(until_ms) = awaits_needed_bid(env, &auction) else {
                    self.decide(env, journals, id, auction);
                    continue;
                };
                auction.deadline_ms = until_ms;
            }
            for other in others {
                env.cx.send(other, Message::Solicit(auction.solicit.clone()));
            }
            self.auctions.insert(id, auction);
        }
    }

    fn decide(&mut self, env: &mut Env, journals: &mut Journals, id: u64, auction: Auction) {
        let spares_others =
            auction.spares_others() || env.tolerates_slots(&auction.app, &auction.service, &auction.slots);
        let counts = |bid: &Bid| bid.cost.is_none() || !spares_others;
        let offered: u64 = auction.bids.values().filter(|bid| counts(bid)).map(|bid| u64::from(bid.count)).sum();
        if offered < auction.slots.len() as u64 && !auction.moves {
            self.keep_answers(&auction);
        }
        self.note_refusals(env, &auction);
        self.time_auction(env, &auction);
        let allowed = self.awardable(env, &auction);
        let Auction { app, service, revision, former, slots, asked, bids, declines, solicit, moves, .. } = auction;
        let wanted = env.state.documents().get(&app).filter(|doc| !doc.deleted).map(|doc| doc.spec.clone());
        let now = wanted.as_ref().and_then(|spec| spec.services.get(&service));
        let is_auctioned = |now: &&ServiceSpec| rules::revision_of_any(env, &app, &service, now) == revision;
        let spec = now.and_then(|now| former.as_deref().or(Some(now).filter(is_auctioned)));
        let has = self.tasks_by_machine(env, &app, &service);
        let mut awards = match spec {
            Some(spec) => {
                let crowd = self.machine_order(env, (&app, &service, spec), &has);
                let penalties = self.penalties(env, &app, &service, revision, &slots);
                decide_with(&slots[..allowed], &bids, crowd, |peer| labels(env, peer), &penalties)
            }
            None => BTreeMap::new(),
        };
        awards.retain(|peer, _| counts(&bids[peer]));
        if let Some(spec) = spec {
            self.defer_shared_homes(env, (&app, &service, spec), (&asked, &bids), &mut awards);
        }
        // A gang gets all its slots or none. A partial placement would hold capacity that another gang may need.
        if solicit.gang && awards.values().map(|(_, slots)| slots.len()).sum::<usize>() < slots.len() {
            awards.clear();
        }
        for (peer, bid) in bids.iter().filter(|(peer, _)| !awards.contains_key(peer)) {
            env.cx.send(*peer, Message::Release(Release { auction: id, bid: bid.bid }));
        }
        let given: usize = awards.values().map(|(_, slots)| slots.len()).sum();
        self.time_scheduling(env, solicit.rank, given);
        if let Some(spec) = spec {
            for (machine, (bid, slots)) in awards {
                self.give(env, journals, machine, id, bid, &app, &service, spec, solicit.gang, slots);
            }
        }
        if given < slots.len() && spec.is_some() && !moves {
            let mut reasons = summary(&declines);
            if solicit.gang && offered > 0 {
                reasons
                    .insert(0, format!("only {offered} of {} tasks fit, and a gang must start together", slots.len()));
            } else if reasons.is_empty() && bids.is_empty() {
                reasons.push("no machine responded".into());
            }
            let rank = self.rank_of(env, &app, &service, solicit.priority, &slots);
            let least = if solicit.gang { slots.len() as u32 } else { 1 };
            let hold = spec.and_then(|spec| self.quota_hold(env, (&app, &service, spec), Some(rank), least));
            let (hold, text) = hold.unzip();
            let reasons = text.map_or(reasons, |text| vec![text]);
            self.mark_pending(env, (&app, &service), (slots.len() - given) as u32, rank, reasons, given > 0);
            hold.into_iter().for_each(|hold| self.set_hold(&app, &service, hold));
        } else if let Some(stewarded) = self.stewarded.get_mut(&app).filter(|_| !moves) {
            stewarded.waiting.remove(&service);
        }
        env.dirty.touch(app.clone());
        env.dirty.notify_app(app);
    }

    /// Marks tasks that fit nowhere as pending, and schedules a retry. If `progressed` is set, other tasks of the
    /// service were placed, and the retry is immediate.
    pub(super) fn mark_pending(
        &mut self,
        env: &mut Env,
        (app, service): (&AppId, &str),
        count: u32,
        rank: Rank,
        reasons: Vec<String>,
        progressed: bool,
    ) {
        let ms = env.cx.now().ms;
        let chance = env.cx.draw();
        let before = self.stewarded.get(app).and_then(|stewarded| stewarded.waiting.get(service));
        // A service that got part of the room under its limit keeps its claim to the rest.
        let hold = before.filter(|_| progressed).and_then(|before| before.hold);
        let tries = before.filter(|_| !progressed).map_or(0, |before| before.tries + 1);
        let most_ms = RETRY.delay_ms(tries).min(backoff_cap_ms(env, app, service, tries));
        let Some(stewarded) = self.stewarded.get_mut(app) else { return };
        // Add jitter. Two stewards that retry in step could block each other's capacity forever.
        let again_ms = if progressed { ms } else { ms + most_ms / 2 + chance % (most_ms / 2 + 1) };
        stewarded.waiting.insert(service.to_string(), Waiting { count, tries, again_ms, rank, reasons, hold });
        self.timers.schedule(app, again_ms);
        self.waits(app);
    }

    /// Handles a machine's offer of capacity for a pending service.
    pub(in crate::brain) fn offered(&mut self, env: &mut Env, journals: &mut Journals, from: PeerId, offer: Offer) {
        let Offer { app, service, revision, bid } = offer;
        if self.outstanding.contains_key(&bid.bid) {
            return;
        }
        let now = env.cx.now().ms;
        let release = Message::Release(Release { auction: bid.auction, bid: bid.bid });
        let spec = env.state.documents().get(&app).filter(|doc| !doc.deleted).map(|doc| doc.spec.clone());
        let service_spec = spec.as_ref().and_then(|spec| spec.services.get(&service));
        let stewarded = self.stewarded.get_mut(&app);
        let waiting =
            stewarded.filter(|stewarded| stewarded.settle_until.is_none()).and_then(|t| t.waiting.get_mut(&service));
        let (Some(waiting), Some(spec), Some(service_spec)) = (waiting, &spec, service_spec) else {
            return env.cx.send(from, release);
        };
        let rank = waiting.rank;
        // Whatever happens to this offer, capacity is free again. A gang backs off, because the capacity may be too
        // little and a retry solicits every machine.
        waiting.again_ms = if service_spec.gang { waiting.soon(now) } else { now };
        // A global service also solicits each machine separately, and so do sidecars and replicas with their own volumes.
        let is_pinned = service_spec.mode == Mode::Global
            || service_spec.container.mounts.has_per_replica()
            || service_spec.sidecar_of().is_some();
        // A machine that has just joined may not know yet that the volume exists, and would create an empty one.
        let is_astray = volumes::astray(env, &from, service_spec.container.mounts.names(&app)).is_some();
        if service_spec.gang || is_pinned || is_astray || service_spec.revision() != revision {
            env.cx.send(from, release);
        } else if let Some(id) = self.auction_of(&app, &service, revision) {
            // An auction is open, so count the offer as a bid. Releasing it would give the capacity to lower-ranked
            // work.
            self.add_offer_as_bid(&mut env.cx, id, from, bid);
        } else if app_size(env, &app) > UNPACED_SIZE_MAX {
            // The app's next reconciliation solicits the machine.
            env.cx.send(from, release);
        } else {
            let mut slots = match app.is_framework() {
                true => framework_slots(env, journals, &app, &service),
                false => self.plan(env, &app, spec, &service).missing,
            };
            // The room of a task that has just stopped belongs to its prepared replacement.
            let is_replacing = |slot: &Slot| self.prepared_on(&app, &service, revision, &slot.slot).is_some();
            let allowance = self.allowance(env, &app, &service, service_spec, Some(rank));
            let most = allowance.map_or(u32::MAX, |one| if slots.iter().any(is_replacing) { 0 } else { one.copies });
            slots.truncate(bid.count.min(most) as usize);
            self.with_volumes(env, &app, spec, &service, &mut slots);
            self.time_scheduling(env, rank, slots.len());
            match slots.is_empty() {
                true => env.cx.send(from, release),
                false => {
                    self.give(env, journals, from, bid.auction, bid.bid, &app, &service, service_spec, false, slots)
                }
            }
        }
        env.dirty.mark_app(app);
    }
}

/// A random sample of the machines that the ledger shows as full, but on which preemption would free enough
/// capacity.
fn preemption_candidates(
    env: &mut Env,
    candidates: &[Candidate],
    need: &Resources,
    (namespace, priority): (&str, i32),
) -> Vec<PeerId> {
    let could = |peer: &PeerId| {
        let mut left = env.state.index().used(peer).clone();
        let prey = env
            .state
            .index()
            .claims_of(peer)
            .filter(|claim| !claim.state.has_ended() && outranks(namespace, priority, claim));
        prey.for_each(|claim| left.sub(&claim.need));
        env.state.index().machines.get(peer).is_some_and(|machine| machine.capacity.copies(&left, need, 1) > 0)
    };
    let full = candidates.iter().filter(|candidate| candidate.fits == 0);
    let mut peers: Vec<PeerId> = full.map(|candidate| candidate.peer).filter(could).collect();
    let some = peers.len().min(ASKED_MAX);
    for at in 0..some {
        let other = at + (env.cx.draw() % (peers.len() - at) as u64) as usize;
        peers.swap(at, other);
    }
    peers.truncate(some);
    peers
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
    has: &BTreeMap<PeerId, u32>,
) -> SpreadCounts {
    // Pack GPU batch work. Spreading it would leave no whole GPU for the tasks that need one.
    let packs = spec.is_batch() && spec.placement.spread.is_empty() && Demand::of(&spec.need()).wants_gpus();
    let mut crowd = match packs {
        true => SpreadCounts::packed(),
        false if spec.container.mounts.has_per_replica() => {
            let has = with_homes(env, (app, name, spec), has);
            SpreadCounts::of_replicas(&spec.placement, &has, |peer| labels(env, peer))
        }
        false => SpreadCounts::of(&spec.placement, has, |peer| labels(env, peer)),
    };
    if env.state.index().tallies.of(app, name).is_some_and(|tally| tally.failed == 0) {
        return crowd;
    }
    for entry in env.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten() {
        if entry.claim.state == ClaimState::Failed {
            crowd.shun(&entry.owner);
        }
    }
    crowd
}

/// How long after its machine is marked down a service's task counts as lost, in ms.
pub(super) fn lost_after_ms(env: &Env, app: &AppId, service: &str, machine: &PeerId) -> u64 {
    let spec = env.state.documents().get(app).and_then(|doc| doc.spec.services.get(service));
    let is_quick = |spec: &ServiceSpec| spec.skips_lost_after() && env.peers.members().is_unreachable(machine);
    spec.filter(|spec| !is_quick(spec)).map_or(0, |spec| env.lost_after_ms(spec, machine))
}

#[cfg(test)]
mod tests;
