//! This machine's side of an auction: answers solicitations and turns awards into durable claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::disk::decline_for_disk;
use super::permits::Disruption;
use super::quota::with_count;
use super::shared_network::decline_shared_network;
use super::tasks::spec_key;
use super::turns::turn_of;
use super::{Agent, GANG_HOLD_MS};
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId, TaskId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::{Env, Signal};
use crate::brain::rules::{self, HOST_IMAGE, file_servers};
use crate::brain::state::State;
use crate::brain::volumes::{self, volume_limit};
use crate::ledger::store_op::Local;
use crate::market::bidder::{BidResponse, Images, LocalClaim, NetworkAllocation, Reservation, Waiting};
use crate::model::app::registry_of;
use crate::model::container::unallowed;
use crate::model::ports::reserved;
use crate::model::{Claim, ClaimState, Guard, OnLost, PortBinding, Resources, TaskSpec};
use crate::wire::Message;
use crate::wire::market::{Award, AwardResult, Decline, DeclineReason, NackReason, Release, Slot, Solicit};

/// Upper bound on the time that a steward waits for a bid, in ms.
const DEADLINE_MS_MAX: u64 = 1_000;
/// The round trips that a reservation lasts. They cover the auction's last round and its award, and end before the
/// settling period of a new steward.
const RESERVATION_ROUND_TRIPS: u64 = 20;
/// Claims created within this interval get adjacent ids, in ms.
const CLAIMS_APART_MS: u64 = 16;

impl Agent {
    /// Returns whether the image is obtainable and whether it is present on this machine. A name that includes a
    /// registry counts as obtainable; the winning machine finds out whether the registry has it.
    pub(super) fn images_of(&self, state: &State, solicit: &Solicit) -> (bool, bool) {
        let image = solicit.image.as_str();
        let name = state.index().stored_image(&solicit.app.namespace, image).map(|(name, _)| name);
        let own = name.is_some_and(|name| self.images.contains(name));
        let present = self.null || image == HOST_IMAGE || own;
        let is_held = || state.index().copies_of(&solicit.app.namespace, image).next().is_some();
        (present || registry_of(image).is_some() || is_held(), present)
    }

    /// Starts an accepted claim once it is durable, unless it waits for its gang or for preempted tasks to end. A
    /// guarded task requests its lease first.
    pub(super) fn start_if_due(&mut self, cx: &mut Context, state: &State, id: &ClaimId) {
        let spec = self.bidder.claims.get(id).and_then(|local| local.spec.clone());
        if let Some(spec) = spec
            && self.bidder.may_start(id)
            && !self.rights.withholds(id)
        {
            match spec.guard {
                Some(guard) if !cx.has(InjectedBug::StartUnleased) => self.request_lease(cx, state, id, guard),
                _ => cx.hold(Action::Start { claim: *id, spec }),
            }
        }
    }

    pub(in crate::brain) fn solicited(&mut self, env: &mut Env, from: PeerId, solicit: &Arc<Solicit>) {
        // On slow links, other auctions keep their reservations for longer.
        let wait_ms = env.wait_for_all_ms(solicit.deadline_ms.min(DEADLINE_MS_MAX), 4);
        self.solicited_in_turn(env, from, solicit, env.cx.now().ms + wait_ms);
    }

    fn solicited_in_turn(&mut self, env: &mut Env, from: PeerId, solicit: &Arc<Solicit>, until_ms: u64) {
        let decline = Decline { auction: solicit.auction, reason: DeclineReason::Queued };
        match self.offer_before(env, solicit) {
            Some(0) => env.cx.send(from, Message::Decline(decline)),
            left => self.solicited_until(env, from, &with_count(solicit, left.unwrap_or(u32::MAX)), until_ms),
        }
    }

    fn solicited_until(&mut self, env: &mut Env, from: PeerId, solicit: &Arc<Solicit>, until_ms: u64) {
        match self.compute_bid(env, from, solicit, until_ms) {
            BidResponse::Bid(bid) => env.cx.send(from, Message::Bid(bid)),
            BidResponse::Decline(decline) => env.cx.send(from, Message::Decline(decline)),
            BidResponse::Later => {}
        }
    }

    /// Computes this machine's bid or decline for a solicitation.
    pub(super) fn compute_bid(
        &mut self,
        env: &mut Env,
        steward: PeerId,
        solicit: &Arc<Solicit>,
        until_ms: u64,
    ) -> BidResponse {
        env.review_kept_rooms();
        if let Some(reason) = self.reason_to_decline(env, solicit) {
            return BidResponse::Decline(Decline { auction: solicit.auction, reason });
        }
        let solicit = &match self.fit_to_machine(env, solicit) {
            Ok(solicit) => solicit,
            Err(reason) => return BidResponse::Decline(Decline { auction: solicit.auction, reason }),
        };

        let (known, present) = self.images_of(&env.state, solicit);
        let bid = BidId(env.cx.draw16());
        if self.bidder.capacity.has_gpus() {
            self.bidder.mix = env.state.refresh_mix();
        }
        let images = Images { known, present, name: &solicit.image };

        if !self.withhold(env, solicit) {
            let queued = BidResponse::Decline(Decline { auction: solicit.auction, reason: DeclineReason::Queued });
            return self.bidder.repeated_bid(steward, solicit, images).unwrap_or(queued);
        }

        let for_service = self.closed_to(env, &solicit.app, &solicit.service);
        let closed = std::mem::replace(&mut self.bidder.closed, for_service);
        let response = self.bid_within_quota(env, steward, solicit, until_ms, images, bid);
        self.bidder.closed = closed;
        self.bidder.held_back.0.clear();

        if let BidResponse::Bid(bid) = &response {
            // This peer may not have measured the steward yet.
            let least_ms = env.wait_for_ms(&steward, 0, RESERVATION_ROUND_TRIPS / 2);
            self.bidder.keep_until(&bid.bid, env.cx.now().ms + env.wait_for_all_ms(least_ms, RESERVATION_ROUND_TRIPS));
        }

        self.within_rights(env, solicit, response)
    }

    /// The first reason why this machine cannot run the solicited tasks, however much capacity it has.
    fn reason_to_decline(&self, env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
        let Solicit { app, service, .. } = solicit;
        let machine = env.state.index().machines.get(&env.cx.me());
        machine
            .and_then(|machine| rules::unfit_for_namespace(env, app, machine))
            .or_else(|| rules::decline_for_lack(env, solicit))
            .or_else(|| decline_shared_network(env, app, service))
            .or_else(|| decline_for_disk(env, app, service))
            .or_else(|| file_servers::absent_server(env, app, service))
            .or_else(|| decline_for_copies(env, solicit))
            .or_else(|| self.decline_spare(solicit))
            .or_else(|| rules::stranded_image(env, app, service).map(|(image, _)| DeclineReason::NoImage(image)))
            .or_else(|| volumes::unavailable(env, &solicit.volumes))
            .or_else(|| decline_unconfirmed(env, solicit))
            .or_else(|| has_too_many_volumes(env, solicit))
    }

    /// Adapts a solicitation to this machine's GPUs, disk space and start rate.
    fn fit_to_machine(&self, env: &Env, solicit: &Arc<Solicit>) -> Result<Arc<Solicit>, DeclineReason> {
        let solicit = match self.bidder.bind_selected_gpus(solicit)? {
            Some(bound) => Arc::new(bound),
            None => solicit.clone(),
        };
        let solicit = self.within_disk(env, &solicit)?;
        self.within_start_rate(env, &solicit)
    }

    pub(in crate::brain) fn released(&mut self, env: &mut Env, release: &Release) {
        if self.bidder.is_offer(&release.bid) {
            self.offer_again_soon(env);
        }
        let again = self.bidder.released(&release.bid);
        self.solicited_again(env, again);
    }

    pub(super) fn solicited_again(&mut self, env: &mut Env, mut waiting: Vec<Waiting>) {
        waiting.order_by_cached_key(|waiting| turn_of(env, &waiting.solicit));
        for Waiting { steward, solicit, until_ms } in waiting {
            // An offer has had its turn already.
            if env.shares().is_some() && solicit.priority > i32::MIN {
                self.solicited_in_turn(env, steward, &solicit, until_ms);
            } else {
                self.solicited_until(env, steward, &solicit, until_ms);
            }
        }
    }

    /// Handles an award. The claims become durable first; then the steward gets the result and the tasks start.
    pub(in crate::brain) fn awarded(&mut self, env: &mut Env, from: PeerId, award: &Arc<Award>) {
        let Award { auction, bid, .. } = **award;
        let nack = |reason| Message::Verdict(AwardResult { auction, bid, answer: Err(reason) });

        // The steward sends an award again until it is acknowledged.
        if let Some(claims) = self.bidder.claims_of(&bid).cloned() {
            return self.repeat_verdict(env, from, award, claims);
        }

        let reservation = self.bidder.reservation(&bid).filter(|reservation| reservation.expires_ms > env.cx.now().ms);
        let Some(reservation) = reservation.cloned() else {
            return env.cx.send(from, nack(NackReason::Expired));
        };

        // The bid covered the solicitation. A peer with a stolen key could request more privileges in the award.
        let is_allowed = unallowed(&award.container.asks(), &self.bidder.allows).is_none();
        if award.slots.len() > reservation.count as usize || reservation.steward != from || !is_allowed {
            return env.cx.send(from, nack(NackReason::TooMany));
        }
        if self.closed_to(env, &award.app, &award.service).is_some() {
            return env.cx.send(from, nack(NackReason::Draining));
        }

        // This machine may have lost an ability since its bid, or may not have known the service then.
        if rules::Needs::of_award(award).unmet_on(env, &env.cx.me()).is_some() {
            self.released(env, &Release { auction, bid });
            return env.cx.send(from, nack(NackReason::Expired));
        }

        let fits = match env.shares() {
            // Several copies may share a victim, which the other check does not allow for.
            Some(_) => self.bidder.has_victims(&reservation, award.slots.len()),
            None => self.bidder.still_fits(&reservation, award.slots.len()),
        };
        if !fits {
            self.released(env, &Release { auction, bid });
            return env.cx.send(from, nack(NackReason::NoRoom));
        }

        if !self.has_rights_for(env, from, award, &reservation) {
            return;
        }
        if award.container.mounts.has_named() && !knows_of(env, &award.app, &award.service) {
            // The change that defines the service determines which old tasks must release its volumes first. That
            // change is in transit, and the steward will resend the award.
            return env.signal(Signal::SyncWanted(from));
        }

        let volumes_by_slot = self.volumes_for(env, from, award);
        match volumes_by_slot.and_then(|volumes| self.claims_for(env, award, &reservation, volumes)) {
            Ok(claims) => self.accept_award(env, from, award, claims),
            Err(reason) => {
                self.released(env, &Release { auction, bid });
                env.cx.send(from, nack(reason));
            }
        }
    }

    /// Answers an award that was accepted before with the same claims.
    fn repeat_verdict(&mut self, env: &mut Env, from: PeerId, award: &Award, claims: Vec<(String, ClaimId)>) {
        for (_, id) in &claims {
            // A framework's new leader repeats the awards whose claims it lacks.
            let has_ended = self.claim(id).is_some_and(|claim| claim.state.has_ended());
            if env.own_claims.stewards.get(id).is_some_and(|steward| *steward != from || has_ended) {
                self.publish_claim(env, id);
            }
        }

        let verdict = Message::Verdict(AwardResult { auction: award.auction, bid: award.bid, answer: Ok(claims) });
        env.cx.hold(Action::Send { to: from, message: verdict.into() });
    }

    /// Turns an award's reservation into these claims, writes them, and starts their tasks.
    fn accept_award(&mut self, env: &mut Env, from: PeerId, award: &Award, claims: Vec<(Claim, TaskSpec)>) {
        let Award { auction, bid, .. } = *award;
        let answer = claims.iter().map(|(claim, _)| (claim.task.slot.clone(), claim.id)).collect();
        let records: Vec<(Claim, TaskSpec)> = claims.clone();
        let awaits_gang = award.gang && !env.cx.has(InjectedBug::StartHalfGangs);
        let hold_until_ms = if awaits_gang { Some(env.cx.now().ms + GANG_HOLD_MS) } else { None };

        self.start_rate.accepted(env.cx.now().ms, (&award.app, &award.service, award.revision), claims.len());
        // An offer may have covered only a portion of the free capacity.
        self.capacity_freed |= env.shares().is_some() && self.bidder.is_offer(&bid);
        self.bidder.accept(award, claims, hold_until_ms);
        // The offer was accepted, so further capacity may be offered immediately.
        self.offered.remove(&(award.app.clone(), award.service.clone()));

        let accepted: Vec<ClaimId> = records.iter().map(|(claim, _)| claim.id).collect();
        // A new steward waits for confined claims only if the announcement of confinement has reached it.
        let confines =
            env.own_claims.take_announcement(&bid) && env.confines_runs() && !env.has_quota(&award.app.namespace);
        for (claim, spec) in records {
            // Only a record carries the number of restarts.
            if confines && rules::restarts(env, &env.cx.me(), &claim) == 0 {
                env.confine_claim(claim.id, from);
            }
            self.end_preparation(&claim.task);
            volumes::note_left_data(env, &claim.task);
            let local = Local { key: spec_key(&claim.id), value: Some(encode(&spec)) };
            env.cx.write_local(local, Urgency::Now);
            self.write_claim(env, &claim, Urgency::Now);
        }

        // The verdict and the starts are held until the claims are durable.
        let verdict = Message::Verdict(AwardResult { auction, bid, answer: Ok(answer) });
        env.cx.hold(Action::Send { to: from, message: verdict.into() });
        for claim in &accepted {
            // A gang may never be complete, so it preempts nothing until it is.
            if !awaits_gang {
                self.displace(env, claim);
            }
            self.start_if_due(&mut env.cx, &env.state, claim);
        }

        let again = self.bidder.look_again();
        self.solicited_again(env, again);
    }

    /// Stops the tasks whose capacity a claim takes over. The claim starts after they have ended.
    pub(super) fn displace(&mut self, env: &mut Env, successor: &ClaimId) {
        let waits = |local: &&LocalClaim| local.claim.state <= ClaimState::Starting;
        let Some(LocalClaim { claim, .. }) = self.bidder.claims.get(successor).filter(waits) else { return };
        let is_foreign = |other: &LocalClaim| other.claim.task.app.namespace != claim.task.app.namespace;
        let victims = claim.takes_over.iter().map(|id| (*id, self.bidder.claims.get(id).is_some_and(is_foreign)));
        for (victim, is_foreign) in victims.collect::<Vec<_>>() {
            self.disrupt(env, victim, if is_foreign { Disruption::Reclaim } else { Disruption::Preemption });
        }
    }

    /// Builds a claim and a task spec for each slot of an award.
    fn claims_for(
        &mut self,
        env: &mut Env,
        award: &Award,
        reservation: &Reservation,
        volumes_by_slot: Vec<BTreeMap<String, VolumeId>>,
    ) -> Result<Vec<(Claim, TaskSpec)>, NackReason> {
        if award.slots.len() > self.bidder.addresses_free() as usize {
            return Err(NackReason::NoAddress);
        }

        let mut volumes_by_slot = volumes_by_slot.into_iter();
        let mut claims = Vec::with_capacity(award.slots.len());
        let mut taken = BTreeSet::new();
        for (copy, slot) in award.slots.iter().enumerate() {
            let start = (env.cx.draw() % 10_000) as u16;
            let network_of = self.network_owner_for(env, award, &slot.slot)?;
            let network = if award.container.network.is_unattached() {
                NetworkAllocation::default()
            } else {
                self.bidder.doors(award.network_mode, &award.ports, start, &mut taken).ok_or(NackReason::NoPort)?
            };
            let mut claim = claim_for(env, award, slot, reservation.need_of(copy), network);
            claim.network_of = network_of;

            // The task starts only after its victims and the obsolete users of its volumes have ended.
            let live = |id: &&ClaimId| self.bidder.claims.get(id).is_some_and(|local| !local.claim.state.has_ended());
            claim.takes_over = reservation.victims.get(copy).into_iter().flatten().filter(live).copied().collect();
            let volumes = volumes_by_slot.next().unwrap_or_default();
            claim.takes_over.extend(self.obsolete_volume_users(env, &volumes, &award.app));

            let mut spec = TaskSpec { volumes, ..self.spec_for(env, award, &claim) };
            if let Some(launch) = award.launches.get(copy) {
                claim.submission = launch.submission;
                spec = super::frameworks::with_launch(spec, launch);
            }
            claims.push((claim, spec));
        }
        Ok(claims)
    }

    /// Returns the obsolete claims that still use one of `volumes`. They belong to an earlier generation of the app, or
    /// to a service that was removed or renamed. They must end first, or two tasks would write to one volume.
    fn obsolete_volume_users(&self, env: &Env, volumes: &BTreeMap<String, VolumeId>, app: &AppId) -> Vec<ClaimId> {
        if volumes.is_empty() {
            return Vec::new();
        }

        let is_earlier = |of: &AppId| of.generation < app.generation;
        let is_gone = |of: &TaskId| of.app == *app && !knows_of(env, app, &of.service);
        let is_obsolete_user = |local: &&LocalClaim| {
            let held = local.spec.iter().flat_map(|spec| spec.volumes.values());
            (is_earlier(&local.claim.task.app) || is_gone(&local.claim.task))
                && held.into_iter().any(|id| volumes.values().any(|wanted| wanted == id))
        };
        let users = self.bidder.live_named(&app.namespace, &app.name).filter(is_obsolete_user);
        let mut users: Vec<ClaimId> = users.map(|local| local.claim.id).collect();
        users.order_by_key(|id| *id);
        users
    }
}

/// Returns a decline reason if the task's new volumes would exceed this machine's volume limit.
pub(super) fn has_too_many_volumes(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    let new = solicit.volumes.iter().filter(|(name, _)| volumes::holder(env, name).is_none()).count();
    let is_full = new > 0 && new > volumes::volume_room(env, &solicit.app.namespace);
    if !is_full {
        return None;
    }
    Some(DeclineReason::Unsupported(format!("more than {}", volume_limit(&solicit.app.namespace))))
}

/// Declines a task that would create a block volume, if this machine cannot store a copy.
fn decline_for_copies(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    if solicit.volumes.is_empty() {
        return None;
    }
    let document = env.state.documents().get(&solicit.app)?;
    rules::unfit_for_copies(env, &solicit.app, &env.cx.me(), document.spec.services.get(&solicit.service)?)
}

fn knows_of(env: &Env, app: &AppId, service: &str) -> bool {
    env.state.documents().get(app).is_some_and(|document| document.spec.services.contains_key(service))
}

fn claim_for(env: &mut Env, award: &Award, slot: &Slot, mut need: Resources, network: NetworkAllocation) -> Claim {
    let NetworkAllocation { address, ports } = network;
    let own = ports.iter().filter(|port| !port.ingress).map(PortBinding::host_ports);
    for port in reserved(own) {
        need.set(Resources::port(port), 1);
    }

    // The older of two duplicates survives. A clock that was set back must not make this claim the older one.
    let others = env.state.index().slots(&award.app, &award.service).and_then(|slots| slots.get(&slot.slot));
    let last = others.into_iter().flatten().map(|entry| entry.claim.accepted_at).max();

    Claim {
        id: new_claim_id(env),
        task: TaskId { app: award.app.clone(), service: award.service.clone(), slot: slot.slot.clone() },
        attempt: slot.attempt,
        of: slot.of,
        bid: award.bid,
        revision: award.revision,
        need,
        priority: award.priority,
        pinned: env.shares().is_some() && (award.on_lost == OnLost::Retry(0) || award.guard == Some(Guard::Once)),
        gang: award.gang,
        ports,
        address,
        accepted_at: last.map_or(env.cx.now().wall, |last| env.cx.now().wall.max(last.saturating_add(1))),
        ..Claim::default()
    }
}

/// Draws a claim id that starts with two bytes of the clock. Claims that are created together also change together,
/// and adjacent ids let them share a database page on every peer.
fn new_claim_id(env: &mut Env) -> ClaimId {
    let mut id = env.cx.draw16();
    id[..2].copy_from_slice(&((env.cx.now().wall / CLAIMS_APART_MS) as u16).to_be_bytes());
    ClaimId(id)
}

/// Declines a task that has a volume or needs the lock group, while the hardware is not confirmed.
pub(super) fn decline_unconfirmed(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    env.changed_hardware()?;
    let document = env.state.documents().get(&solicit.app);
    let service = document.and_then(|document| document.spec.services.get(&solicit.service));
    let is_exclusive = !solicit.volumes.is_empty() || service.is_some_and(|service| service.guard().is_some());
    if !is_exclusive {
        return None;
    }
    Some(DeclineReason::NoExecutor("its hardware changed and is not confirmed; see `rialto status`".into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ChangeId;
    use crate::brain::test_support::{app, founder};
    use crate::event::{Event, TaskReport};
    use crate::model::{Container, Volume};

    #[test]
    fn award_is_rejected_if_it_needs_privileges_that_the_machine_forbids() {
        for (privileged, claims) in [(false, 1), (true, 0)] {
            let mut brain = founder();
            brain.agent.bidder.closed = None;
            let me = brain.env.cx.me();
            let solicit = Solicit { count: 1, image: HOST_IMAGE.into(), ..Solicit::default() };
            let BidResponse::Bid(bid) = brain.agent.compute_bid(&mut brain.env, me, &Arc::new(solicit), 0) else {
                panic!("no bid")
            };
            let container = Container { privileged, ..Container::default() };
            let slots = vec![Slot::default()];
            let award =
                Award { auction: bid.auction, bid: bid.bid, app: app("shop"), slots, container, ..Award::default() };
            brain.agent.awarded(&mut brain.env, me, &Arc::new(award));
            assert_eq!(brain.agent.bidder.claims.len(), claims, "privileged: {privileged}");
        }
    }

    #[test]
    fn only_a_single_run_records_that_it_had_no_output() {
        let run = AppId { generation: AppId::draw_generation(&ChangeId([1; 16])), ..app("run") };
        for (app, is_empty, expected) in [(run.clone(), true, true), (run, false, false), (app("shop"), true, false)] {
            let (mut brain, id) = (founder(), ClaimId([1; 16]));
            let claim = Claim { id, task: TaskId { app, ..TaskId::default() }, ..Claim::default() };
            brain.agent.bidder.restore(claim, Some(TaskSpec::default()));
            if is_empty {
                brain.handle(brain.now(), Event::Silent { claim: id });
            }
            brain.agent.reported(
                &mut brain.env,
                id,
                TaskReport::Exited { exit_code: 0, oom_killed: false, ended_at: 1 },
            );
            assert_eq!(brain.env.state.index().claim_of(&brain.env.cx.me(), &id).unwrap().silent, expected);
        }
    }

    #[test]
    fn machine_at_its_volume_limit_does_not_bid_for_new_volumes() {
        let mut brain = founder();
        brain.agent.bidder.closed = None;
        let me = brain.env.cx.me();
        for n in 1..volumes::VOLUMES_MAX as u128 {
            let id = VolumeId(n.to_be_bytes());
            let volume = Volume { id, name: n.to_string(), made_at: 1, given_up: false };
            brain.index_mut().volumes.take(me, id, Some(volume));
        }
        for (names, fits) in [(["1", "new"], true), (["new", "other"], false)] {
            let volumes = names.map(|name| (name.to_string(), false)).into();
            let solicit =
                Solicit { app: app("shop"), count: 1, image: HOST_IMAGE.into(), volumes, ..Solicit::default() };
            let answer = brain.agent.compute_bid(&mut brain.env, me, &Arc::new(solicit), 0);
            assert_eq!(matches!(answer, BidResponse::Bid(_)), fits, "{answer:?}");
        }
    }
}
