//! The steward's side of an auction: chooses the machines to solicit, awards slots, and tracks outstanding awards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::pacing::UNPACED_SIZE_MAX;
use super::{Steward, Waiting};
use crate::base::ids::{AppId, BidId, PeerId};
use crate::brain::Brain;
use crate::brain::agent::HOST_IMAGE;
use crate::brain::context::Context;
use crate::brain::gossip::every_ms;
use crate::effect::Effect;
use crate::market::auction::{
    ASKED_MAX, AWARD_RETRY_MS, Auction, BIDS_MS, Candidate, Outstanding, choose, cost_by, summary, wanted,
    wanted_for_all,
};
use crate::market::penalties::decide_with;
use crate::market::reasons::FilterReason;
use crate::membership::{Loss, State};
use crate::model::app::SERVICE_LOST_AFTER_MS;
use crate::model::rank::Rank;
use crate::model::{ClaimState, Mode, Resources, ServiceRef, ServiceSpec};
use crate::placement::preemption::is_preemptible;
use crate::placement::score::Demand;
use crate::placement::spread::SpreadCounts;
use crate::wire::Message;
use crate::wire::market::{Award, AwardResult, Bid, Decline, DeclineReason, NackReason, Offer, Release, Slot, Solicit};

/// Maximum backoff for tasks that do not fit, in ms.
const RETRY_MAX_MS: u64 = 10_000;
/// Minimum delay before a retry after a rejected award, in ms.
const REFUSED_MS: u64 = 1_000;
/// A machine is the last choice if its clock report is older than both this and three report intervals, in ms.
const STALE_MS: u64 = 60_000;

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
}

impl Brain {
    /// Opens an auction for slots of one service.
    pub(super) fn call_for_bids(
        &mut self,
        app: &AppId,
        name: &str,
        service: &ServiceSpec,
        slots: Vec<Slot>,
        together: bool,
        alone: bool,
    ) {
        if service.mode == Mode::Global {
            return self.ask_each(app, name, service, slots);
        }
        let need = service.need();
        let mix = self.state.refresh_mix();
        let image = self.state.index().image_name(&service.image).unwrap_or(&service.image).to_string();
        let has_image = |peer: &PeerId| {
            service.image == HOST_IMAGE || self.state.index().images.get(&image).is_some_and(|at| at.contains_key(peer))
        };
        let has = self.tasks_by_machine(app, name);
        let crowd = self.spread_counts(app, name, service, &has);
        let rank = self.rank_of(app, name, service.priority, &slots);
        let stale_ms = STALE_MS.max(3 * every_ms(self.cluster.members().live_count()));
        let revision = service.revision();
        let penalties = self.penalties(app, name, revision, &slots);
        let fails_on = |peer: &PeerId| {
            penalties.len() == slots.len() && penalties.values().all(|of| of.get(peer).is_some_and(|count| *count > 0))
        };
        let mut candidates = Vec::new();
        let mut unmet: Option<String> = None;
        for peer in self.cluster.members().live() {
            let Some(machine) = self.state.index().machines.get(&peer) else { continue };
            match self.passed_over(app, &peer, machine, service, has.get(&peer).copied().unwrap_or(0)) {
                None => {}
                Some(FilterReason::Unfit(DeclineReason::Constraint(constraint))) => {
                    unmet = Some(constraint);
                    continue;
                }
                Some(FilterReason::Unfit(crowded @ (DeclineReason::Crowded(_) | DeclineReason::Volume { .. }))) => {
                    unmet = Some(crowded.to_string());
                    continue;
                }
                Some(_) => continue,
            }
            let vitals = self.state.index().vitals.get(&peer);
            let has = has.get(&peer).copied().unwrap_or(0);
            // The per-machine limit caps a candidate regardless of its free capacity.
            let most = match service.placement.max_per_machine {
                0 => slots.len() as u32,
                most => most.saturating_sub(has).min(slots.len() as u32),
            };
            candidates.push(Candidate {
                crowd: crowd.at(&peer, &machine.labels),
                image: has_image(&peer),
                stale: fails_on(&peer)
                    || vitals.is_none_or(|heard| self.cx.now().ms.saturating_sub(heard.read_ms) > stale_ms),
                ..Candidate::of(peer, &machine.capacity, self.state.index().used(&peer), &need, most)
            });
        }
        let together = service.gang && together;
        let wanted = match together {
            true => wanted_for_all(&candidates, slots.len() as u32, &need),
            false => wanted(slots.len() as u32, &need),
        };
        let tries = self
            .steward
            .stewarded
            .get(app)
            .and_then(|stewarded| stewarded.waiting.get(name))
            .map(|waiting| waiting.tries);
        // If the machines that appear to have capacity declined, try preemption on every second attempt.
        let tries_preemption =
            candidates.iter().all(|candidate| candidate.fits == 0) || tries.is_some_and(|tries| tries % 2 == 1);
        let mut asked = match tries_preemption && !together {
            true => self.preemption_candidates(&candidates, &need, service.priority),
            false => Vec::new(),
        };
        let over_others = !asked.is_empty();
        if asked.is_empty() {
            let cost = cost_by(self.state.index(), &need, &mix);
            asked = choose(candidates, wanted, cost, || self.cx.draw());
        }
        if asked.is_empty() {
            let reason = match unmet {
                Some(constraint) => format!("no eligible machine: {constraint}"),
                None => "no machine is accepting tasks".into(),
            };
            return self.mark_pending(app, name, slots.len() as u32, rank, vec![reason], false);
        }
        let next = asked.split_off(wanted.min(asked.len()));
        let id = self.steward.next_auction(&mut self.cx);
        let solicit = self.solicit_for(id, app, name, service, slots.len() as u32);
        let fell_short = self.steward.stewarded.get(app).is_some_and(|stewarded| stewarded.waiting.contains_key(name));
        let solicit = Arc::new(Solicit { rank, gang: together, presses: together && fell_short, ..solicit });
        for peer in &asked {
            self.cx.send(*peer, Message::Solicit(solicit.clone()));
        }
        let former = self.former_of(app, name, service, revision);
        let auction = Auction {
            app: app.clone(),
            service: name.to_string(),
            revision,
            former,
            slots,
            solicit,
            wanted,
            asked: asked.into_iter().collect(),
            next: next.into(),
            bids: BTreeMap::new(),
            declines: BTreeMap::new(),
            late: BTreeSet::new(),
            begun_ms: self.cx.now().ms,
            round_ms: self.cx.now().ms,
            deadline_ms: self.cx.now().ms + BIDS_MS,
            alone: alone && !Demand::of(&need).wants_gpus(),
            over_others,
            moves: false,
        };
        self.steward.auctions.insert(id, auction);
    }

    /// A random sample of the machines that the ledger shows as full, but on which preemption would free enough
    /// capacity.
    fn preemption_candidates(&mut self, candidates: &[Candidate], need: &Resources, priority: i32) -> Vec<PeerId> {
        let could = |peer: &PeerId| {
            let mut left = self.state.index().used(peer).clone();
            let prey = self
                .state
                .index()
                .claims_of(peer)
                .filter(|claim| !claim.state.has_ended() && is_preemptible(claim, priority));
            prey.for_each(|claim| left.sub(&claim.need));
            self.state.index().machines.get(peer).is_some_and(|machine| machine.capacity.copies(&left, need, 1) > 0)
        };
        let full = candidates.iter().filter(|candidate| candidate.fits == 0);
        let mut peers: Vec<PeerId> = full.map(|candidate| candidate.peer).filter(could).collect();
        let some = peers.len().min(ASKED_MAX);
        for at in 0..some {
            let other = at + (self.cx.draw() % (peers.len() - at) as u64) as usize;
            peers.swap(at, other);
        }
        peers.truncate(some);
        peers
    }

    /// Builds a solicitation for `count` tasks of a service.
    pub(in crate::brain) fn solicit_for(
        &self,
        auction: u64,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        count: u32,
    ) -> Solicit {
        let wall = self.majority_now().wall;
        Solicit {
            auction,
            app: app.clone(),
            service: name.to_string(),
            count,
            need: spec.need(),
            priority: spec.priority,
            rank: Rank::of(spec.priority, wall, wall),
            image: spec.image.clone(),
            asks: spec.container.asks(),
            constraints: spec.constraints.clone(),
            max_per_machine: spec.placement.max_per_machine,
            apart_from: self.apart_from(app, name, spec),
            volumes: spec.container.mounts.names(app).collect(),
            ports: spec.ingress().map(|(port, ..)| port).collect(),
            gang: false,
            presses: false,
            stop_when_isolated_ms: spec.stop_when_isolated_ms,
            deadline_ms: BIDS_MS,
        }
    }

    /// A service's anti-affinities: the services that it names, and the services of its app that name it.
    pub(crate) fn apart_from(&self, app: &AppId, name: &str, service: &ServiceSpec) -> Vec<ServiceRef> {
        let named = service.placement.apart_from.iter().filter_map(|other| ServiceRef::read(&app.name, other));
        let own = ServiceRef { app: app.name.clone(), service: name.to_string() };
        let mut all: BTreeSet<ServiceRef> = named.collect();
        for (other, spec) in self.state.documents().get(app).into_iter().flat_map(|doc| &doc.spec.services) {
            let names_it = |text: &String| ServiceRef::read(&app.name, text).is_some_and(|read| read == own);
            if spec.placement.apart_from.iter().any(names_it) {
                all.insert(ServiceRef { app: app.name.clone(), service: other.clone() });
            }
        }
        // Anti-affinity with itself is expressed by `max_per_machine` instead.
        all.into_iter().filter(|other| *other != own).collect()
    }

    /// The queue rank of these slots. A preempted task waits from the time of its preemption and keeps credit for the
    /// time that it ran.
    fn rank_of(&self, app: &AppId, service: &str, priority: i32, slots: &[Slot]) -> Rank {
        let now = self.majority_now();
        let stewarded = self.steward.stewarded.get(app);
        let waiting = stewarded.and_then(|stewarded| stewarded.waiting.get(service)).map(|waiting| waiting.rank);
        let waited = stewarded.and_then(|stewarded| stewarded.waited.get(service)).copied();
        let held = self.state.index().slots(app, service);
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
        Rank { ran_ms: ran.max().unwrap_or(0), ..Rank::of(priority, since, now.wall) }
    }

    fn labels(&self, peer: &PeerId) -> Option<&BTreeMap<String, String>> {
        self.state.index().machines.get(peer).map(|machine| &machine.labels)
    }

    /// The spread counts of a service. A machine that failed to start a task counts as having it, so another is tried
    /// first.
    pub(super) fn spread_counts(
        &self,
        app: &AppId,
        name: &str,
        spec: &ServiceSpec,
        has: &BTreeMap<PeerId, u32>,
    ) -> SpreadCounts {
        // Pack GPU batch work. Spreading it would leave no whole GPU for the tasks that need one.
        let packs = spec.is_batch() && spec.placement.spread.is_empty() && Demand::of(&spec.need()).wants_gpus();
        let mut crowd = match packs {
            true => SpreadCounts::packed(),
            false => SpreadCounts::of(&spec.placement, has, |peer| self.labels(peer)),
        };
        for entry in self.state.index().slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten() {
            if entry.claim.state == ClaimState::Failed {
                crowd.shun(&entry.owner);
            }
        }
        crowd
    }

    /// The number of a service's tasks that each machine holds or has been awarded. Lost machines are excluded.
    pub(super) fn tasks_by_machine(&self, app: &AppId, service: &str) -> BTreeMap<PeerId, u32> {
        let mut has: BTreeMap<PeerId, u32> = BTreeMap::new();
        for entry in self.state.index().slots(app, service).into_iter().flat_map(|slots| slots.values()).flatten() {
            if !entry.claim.state.has_ended() {
                *has.entry(entry.owner).or_default() += 1;
            }
        }
        for out in self.steward.outstanding.values().filter(|out| out.app == *app && out.service == service) {
            *has.entry(out.machine).or_default() += out.award.slots.len() as u32;
        }
        let lost_after_ms = self.lost_after_ms(app, service);
        has.retain(|machine, _| self.cluster.members().loss(self.cx.now(), machine, lost_after_ms) != Loss::Lost);
        has
    }

    /// How long after its machine is marked down a service's task counts as lost, in ms.
    fn lost_after_ms(&self, app: &AppId, service: &str) -> u64 {
        let spec = self.state.documents().get(app).and_then(|doc| doc.spec.services.get(service));
        spec.map_or(0, ServiceSpec::lost_after_ms)
    }

    pub(super) fn decide_auctions(&mut self) {
        let now = self.cx.now().ms;
        let due: Vec<u64> =
            self.steward.auctions.iter().filter(|(_, auction)| auction.deadline_ms <= now).map(|(id, _)| *id).collect();
        for id in due {
            let Some(mut auction) = self.steward.auctions.remove(&id) else { continue };
            let others = auction.next_round(now);
            if others.is_empty() {
                self.decide(id, auction);
                continue;
            }
            for other in others {
                self.cx.send(other, Message::Solicit(auction.solicit.clone()));
            }
            self.steward.auctions.insert(id, auction);
        }
    }

    fn decide(&mut self, id: u64, auction: Auction) {
        let spares_others = auction.spares_others();
        let counts = |bid: &Bid| bid.cost.is_none() || !spares_others;
        let offered: u64 = auction.bids.values().filter(|bid| counts(bid)).map(|bid| u64::from(bid.count)).sum();
        if offered < auction.slots.len() as u64 && !auction.moves {
            self.steward.keep_answers(&auction);
        }
        let Auction { app, service, revision, former, slots, bids, declines, solicit, moves, .. } = auction;
        let wanted = self.state.documents().get(&app).filter(|doc| !doc.deleted).map(|doc| doc.spec.clone());
        let now = wanted.as_ref().and_then(|spec| spec.services.get(&service));
        let spec = now.and_then(|now| former.as_deref().or(Some(now).filter(|now| now.revision() == revision)));
        let has = self.tasks_by_machine(&app, &service);
        let mut awards = match spec {
            Some(spec) => {
                let crowd = self.spread_counts(&app, &service, spec, &has);
                let penalties = self.penalties(&app, &service, revision, &slots);
                decide_with(&slots, &bids, crowd, |peer| self.labels(peer), &penalties)
            }
            None => BTreeMap::new(),
        };
        awards.retain(|peer, _| counts(&bids[peer]));
        // A gang gets all its slots or none. A partial placement would hold capacity that another gang may need.
        if solicit.gang && awards.values().map(|(_, slots)| slots.len()).sum::<usize>() < slots.len() {
            awards.clear();
        }
        for (peer, bid) in bids.iter().filter(|(peer, _)| !awards.contains_key(peer)) {
            self.cx.send(*peer, Message::Release(Release { auction: id, bid: bid.bid }));
        }
        let given: usize = awards.values().map(|(_, slots)| slots.len()).sum();
        if let Some(spec) = spec {
            for (machine, (bid, slots)) in awards {
                self.give(machine, id, bid, &app, &service, spec, solicit.gang, slots);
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
            let rank = self.rank_of(&app, &service, solicit.priority, &slots);
            self.mark_pending(&app, &service, (slots.len() - given) as u32, rank, reasons, given > 0);
        } else if let Some(stewarded) = self.steward.stewarded.get_mut(&app).filter(|_| !moves) {
            stewarded.waiting.remove(&service);
        }
        self.dirty.touch(app.clone());
        self.dirty.notify_app(app);
    }

    /// Awards slots to a machine and records the award as outstanding.
    #[allow(clippy::too_many_arguments)]
    fn give(
        &mut self,
        machine: PeerId,
        auction: u64,
        bid: BidId,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        gang: bool,
        slots: Vec<Slot>,
    ) {
        let award = Arc::new(Award { gang, ..self.award(auction, bid, app, service, spec, slots) });
        let message = Message::Award(award.clone());
        match award.container.mounts.has_named() {
            // The machine needs the change that defines the service, so that change must be durable first.
            true => self.cx.hold(Effect::Send { to: machine, message }),
            false => self.cx.send(machine, message),
        }
        let again_ms = self.cx.now().ms + AWARD_RETRY_MS;
        let out = Outstanding { app: app.clone(), service: service.into(), machine, award, again_ms, claims: None };
        self.steward.outstanding.insert(bid, out);
    }

    pub(super) fn award(
        &self,
        auction: u64,
        bid: BidId,
        app: &AppId,
        service: &str,
        spec: &ServiceSpec,
        slots: Vec<Slot>,
    ) -> Award {
        let at = self.state.index().image_name(&spec.image).and_then(|name| self.state.index().images.get(name));
        let image_digest = self.digest_to_run(app, service, spec);
        let is_it = |digest: &String| image_digest.as_ref().is_none_or(|wanted| wanted == digest);
        let alive = at.into_iter().flatten().filter(|(peer, _)| self.cluster.members().state(peer) == State::Alive);
        // A machine on which the name now points to a newer image may still have the old one.
        let (sure, perhaps): (Vec<_>, Vec<_>) = alive.partition(|(_, image)| is_it(&image.digest));
        let image_at = sure.into_iter().chain(perhaps).map(|(peer, _)| *peer).take(16).collect();
        Award {
            auction,
            bid,
            app: app.clone(),
            service: service.to_string(),
            revision: spec.revision(),
            slots,
            image: self.state.index().image_name(&spec.image).unwrap_or(&spec.image).to_string(),
            image_digest,
            image_at,
            pull: spec.pull,
            command: spec.command.clone(),
            environment: spec.environment.clone(),
            ports: spec.ports.clone(),
            limits: spec.limits.clone(),
            container: spec.container.clone(),
            grace_ms: spec.grace_ms(),
            priority: spec.priority,
            on_lost: spec.on_lost,
            gang: false,
            stop_when_isolated_ms: spec.stop_when_isolated_ms,
            network_mode: spec.network_mode,
            drain_ms: spec.drain_ms(),
            count: spec.run_size(),
            api: spec.api,
            deadline_ms: spec.batch.deadline_ms,
            guard: spec.guard(),
        }
    }

    /// Marks tasks that fit nowhere as pending, and schedules a retry. If `progressed` is set, other tasks of the
    /// service were placed, and the retry is immediate.
    fn mark_pending(
        &mut self,
        app: &AppId,
        service: &str,
        count: u32,
        rank: Rank,
        reasons: Vec<String>,
        progressed: bool,
    ) {
        let ms = self.cx.now().ms;
        let chance = self.cx.draw();
        let Some(stewarded) = self.steward.stewarded.get_mut(app) else { return };
        let before = stewarded.waiting.get(service);
        let tries = before.filter(|_| !progressed).map_or(0, |before| before.tries + 1);
        let most_ms = 250u64.saturating_mul(1 << tries.min(8)).min(RETRY_MAX_MS);
        // Add jitter. Two stewards that retry in step could block each other's capacity forever.
        let again_ms = if progressed { ms } else { ms + most_ms / 2 + chance % (most_ms / 2 + 1) };
        stewarded.waiting.insert(service.to_string(), Waiting { count, tries, again_ms, rank, reasons });
        self.steward.timers.schedule(app, again_ms);
        self.steward.waits(app);
    }

    /// Handles a machine's acceptance or rejection of an award.
    pub(in crate::brain) fn handle_award_result(&mut self, from: PeerId, verdict: AwardResult) {
        let Some(out) = self.steward.outstanding.get_mut(&verdict.bid).filter(|out| out.machine == from) else {
            return;
        };
        let app = out.app.clone();
        match verdict.answer {
            Ok(claims) => {
                let is_new = out.claims.replace(claims).is_none();
                let award = out.award.clone();
                if is_new {
                    self.log_placement(&award, &from);
                }
            }
            Err(reason) => {
                let award = out.award.clone();
                self.steward.outstanding.remove(&verdict.bid);
                self.refused(&award, &reason);
            }
        }
        self.dirty.touch(app);
    }

    /// Handles a rejected award. After an expiry, a drain or lost capacity the next bids reflect the cause, so the
    /// retry is immediate. Any other cause may recur indefinitely, so the retry is delayed.
    fn refused(&mut self, award: &Award, reason: &NackReason) {
        if matches!(reason, NackReason::Expired | NackReason::Draining | NackReason::NoRoom) {
            return;
        }
        let Award { app, service, slots, priority, .. } = award;
        let rank = self.rank_of(app, service, *priority, slots);
        self.mark_pending(app, service, slots.len() as u32, rank, vec![format!("1 × {reason}")], false);
        let waiting = self.steward.stewarded.get_mut(app).and_then(|stewarded| stewarded.waiting.get_mut(service));
        if let Some(waiting) = waiting {
            // The next auction ends in an award again, which resets the backoff, so enforce a minimum delay.
            waiting.again_ms = waiting.again_ms.max(self.cx.now().ms + REFUSED_MS);
        }
    }

    /// Resends unanswered awards to live machines. A machine that is down may have accepted its award, so the slots are
    /// not reassigned until the machine is lost.
    pub(super) fn resend_awards(&mut self) {
        let now = self.cx.now().ms;
        let due: Vec<BidId> = self
            .steward
            .outstanding
            .iter()
            .filter(|(_, out)| out.claims.is_none() && out.again_ms <= now)
            .map(|(bid, _)| *bid)
            .collect();
        for bid in due {
            let Some(out) = self.steward.outstanding.get_mut(&bid) else { continue };
            out.again_ms = now + AWARD_RETRY_MS;
            let out = out.clone();
            if self.is_lost(&out) {
                self.steward.outstanding.remove(&bid);
                self.dirty.touch(out.app);
            } else if self.cluster.members().state(&out.machine) != State::Down {
                self.cx.send(out.machine, Message::Award(out.award));
            }
        }
    }

    /// Whether an award's machine is lost according to the service's timeout. A removed machine starts nothing new, so
    /// the short default timeout applies to it.
    fn is_lost(&self, out: &Outstanding) -> bool {
        let after_ms = match self.cluster.members().state(&out.machine) {
            State::Left => SERVICE_LOST_AFTER_MS,
            _ => self.lost_after_ms(&out.app, &out.service),
        };
        self.cluster.members().loss(self.cx.now(), &out.machine, after_ms) == Loss::Lost
    }

    /// Drops the outstanding awards whose claims have arrived or whose machine is lost.
    pub(super) fn drop_settled_awards(&mut self, app: &AppId) {
        let seen = |out: &Outstanding| {
            let claims = out.claims.as_ref();
            claims
                .is_some_and(|claims| claims.iter().all(|(_, id)| self.state.index().find(&out.machine, id).is_some()))
        };
        let done: Vec<BidId> = self
            .steward
            .outstanding
            .iter()
            .filter(|(_, out)| out.app == *app && (seen(out) || self.is_lost(out)))
            .map(|(bid, _)| *bid)
            .collect();
        for bid in done {
            self.steward.outstanding.remove(&bid);
        }
    }

    /// Drops the awards that a machine has accepted. If its clone accepted them, their claims will never arrive.
    pub(in crate::brain) fn drop_accepted_awards(&mut self, machine: &PeerId) {
        self.steward.outstanding.retain(|_, out| {
            let is_accepted = out.machine == *machine && out.claims.is_some();
            if is_accepted {
                self.dirty.touch(out.app.clone());
            }
            !is_accepted
        });
    }

    /// Handles a machine's offer of capacity for a pending service.
    pub(in crate::brain) fn offered(&mut self, from: PeerId, offer: Offer) {
        let Offer { app, service, revision, bid } = offer;
        if self.steward.outstanding.contains_key(&bid.bid) {
            return;
        }
        let now = self.cx.now().ms;
        let release = Message::Release(Release { auction: bid.auction, bid: bid.bid });
        let spec = self.state.documents().get(&app).filter(|doc| !doc.deleted).map(|doc| doc.spec.clone());
        let service_spec = spec.as_ref().and_then(|spec| spec.services.get(&service));
        let stewarded = self.steward.stewarded.get_mut(&app);
        let waiting =
            stewarded.filter(|stewarded| stewarded.settle_until.is_none()).and_then(|t| t.waiting.get_mut(&service));
        let (Some(waiting), Some(spec), Some(service_spec)) = (waiting, &spec, service_spec) else {
            return self.cx.send(from, release);
        };
        // Whatever happens to this offer, capacity is free again. A gang backs off, because the capacity may be too
        // little and a retry solicits every machine.
        waiting.again_ms = if service_spec.gang { waiting.soon(now) } else { now };
        // A global service also solicits each machine separately.
        if service_spec.gang || service_spec.mode == Mode::Global || service_spec.revision() != revision {
            self.cx.send(from, release);
        } else if let Some(id) = self.steward.auction_of(&app, &service, revision) {
            // An auction is open, so count the offer as a bid. Releasing it would give the capacity to lower-ranked
            // work.
            self.steward.add_offer_as_bid(&mut self.cx, id, from, bid);
        } else if self.size_of(&app) > UNPACED_SIZE_MAX {
            // The app's next reconciliation solicits the machine.
            self.cx.send(from, release);
        } else {
            let mut slots = self.plan(&app, spec, &service).missing;
            slots.truncate(bid.count as usize);
            self.with_volumes(&app, spec, &service, &mut slots);
            match slots.is_empty() {
                true => self.cx.send(from, release),
                false => self.give(from, bid.auction, bid.bid, &app, &service, service_spec, false, slots),
            }
        }
        self.dirty.mark_app(app);
    }
}

#[cfg(test)]
mod tests;
