//! This machine's side of an auction: answers solicitations and turns awards into durable claims.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::disk::decline_for_disk;
use super::permits::Disruption;
use super::quota::with_count;
use super::replicas::for_replica;
use super::shared_network::decline_shared_network;
use super::tasks::spec_key;
use super::turns::turn_of;
use super::{Agent, GANG_HOLD_MS};
use crate::base::codec::encode;
use crate::base::ids::{AppId, BidId, ClaimId, PeerId, TaskId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::base::order::OrderBy;
use crate::base::time::rfc3339;
use crate::brain::context::{Context, Urgency};
use crate::brain::env::{Env, Signal};
use crate::brain::rules::{self, HOST_IMAGE, file_servers};
use crate::brain::state::State;
use crate::brain::volumes::{self, volume_limit};
use crate::effect::Effect;
use crate::ledger::store_op::Local;
use crate::market::bidder::{BidResponse, Images, LocalClaim, NetworkAllocation, Reservation, Waiting};
use crate::model::app::{DEFAULT_CPU_MILLIS, registry_of};
use crate::model::container::unallowed;
use crate::model::port_variable;
use crate::model::ports::reserved;
use crate::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_PREFIX, MEMORY_BYTES, PORT_PREFIX};
use crate::model::{Claim, ClaimState, Guard, OnLost, PortBinding, Resources, TaskOptions, TaskSpec};
use crate::steward::{array, cron};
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
        let spec = self.bidder.claims.get(id).and_then(|mine| mine.spec.clone());
        if let Some(spec) = spec
            && self.bidder.may_start(id)
            && !self.rights.withholds(id)
        {
            match spec.guard {
                Some(guard) if !cx.has(InjectedBug::StartUnleased) => self.request_lease(cx, state, id, guard),
                _ => cx.hold(Effect::Start { claim: *id, spec }),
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
        let own = env.state.index().machines.get(&env.cx.me());
        let unfit = own.and_then(|machine| rules::unfit_for_namespace(env, &solicit.app, machine));
        let unfit = unfit.or_else(|| decline_shared_network(env, &solicit.app, &solicit.service));
        let unfit = unfit.or_else(|| decline_for_disk(env, &solicit.app, &solicit.service));
        let unfit = unfit.or_else(|| file_servers::absent_server(env, &solicit.app, &solicit.service));
        let unfit = unfit.or_else(|| decline_for_copies(env, solicit));
        let unfit = unfit.or_else(|| self.decline_spare(solicit));
        let stranded = || rules::stranded_image(env, &solicit.app, &solicit.service);
        let unfit = unfit.or_else(|| stranded().map(|(image, _)| DeclineReason::NoImage(image)));
        let astray = unfit.or_else(|| volumes::unavailable(env, &solicit.volumes));
        if let Some(reason) =
            astray.or_else(|| decline_unconfirmed(env, solicit)).or_else(|| has_too_many_volumes(env, solicit))
        {
            return BidResponse::Decline(Decline { auction: solicit.auction, reason });
        }
        let bound = self.bidder.bind_selected_gpus(solicit);
        let bound = bound.map(|bound| bound.map_or_else(|| solicit.clone(), Arc::new));
        let solicit = &match bound
            .and_then(|bound| self.within_disk(env, &bound))
            .and_then(|bound| self.within_start_rate(env, &bound))
        {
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
            match env.shares().is_some() && solicit.priority > i32::MIN {
                true => self.solicited_in_turn(env, steward, &solicit, until_ms),
                false => self.solicited_until(env, steward, &solicit, until_ms),
            }
        }
    }

    /// Handles an award. The claims become durable first; then the steward gets the result and the tasks start.
    pub(in crate::brain) fn awarded(&mut self, env: &mut Env, from: PeerId, award: &Arc<Award>) {
        let (auction, bid) = (award.auction, award.bid);
        let nack = |reason| Message::Verdict(AwardResult { auction, bid, answer: Err(reason) });
        if let Some(claims) = self.bidder.claims_of(&bid).cloned() {
            for (_, id) in &claims {
                // A framework's new leader repeats the awards whose claims it lacks.
                let has_ended = self.claim(id).is_some_and(|claim| claim.state.has_ended());
                if env.own_claims.stewards.get(id).is_some_and(|steward| *steward != from || has_ended) {
                    self.publish_claim(env, id);
                }
            }
            let answer = Message::Verdict(AwardResult { auction, bid, answer: Ok(claims) });
            return env.cx.hold(Effect::Send { to: from, message: answer });
        }
        let Some(reservation) = self.bidder.reservation(&bid).filter(|r| r.expires_ms > env.cx.now().ms).cloned()
        else {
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
        let claims =
            match self.volumes_for(env, from, award).and_then(|all| self.claims_for(env, award, &reservation, all)) {
                Ok(claims) => claims,
                Err(reason) => {
                    self.released(env, &Release { auction, bid });
                    return env.cx.send(from, nack(reason));
                }
            };
        let answer = claims.iter().map(|(claim, _)| (claim.task.slot.clone(), claim.id)).collect();
        let records: Vec<(Claim, TaskSpec)> = claims.clone();
        let waits = award.gang && !env.cx.has(InjectedBug::StartHalfGangs);
        let hold_until_ms = waits.then_some(env.cx.now().ms + GANG_HOLD_MS);
        self.start_rate.accepted(env.cx.now().ms, (&award.app, &award.service, award.revision), claims.len());
        // An offer may have covered only a portion of the free capacity.
        self.capacity_freed |= env.shares().is_some() && self.bidder.is_offer(&bid);
        self.bidder.accept(award, claims, hold_until_ms);
        // The offer was accepted, so further capacity may be offered immediately.
        self.offered.remove(&(award.app.clone(), award.service.clone()));
        let started: Vec<ClaimId> = records.iter().map(|(claim, _)| claim.id).collect();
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
        let verdict = Message::Verdict(AwardResult { auction, bid, answer: Ok(answer) });
        env.cx.hold(Effect::Send { to: from, message: verdict });
        for claim in &started {
            // A gang may never be complete, so it preempts nothing until it is.
            if !waits {
                self.displace(env, claim);
            }
            self.start_if_due(&mut env.cx, &env.state, claim);
        }
        let again = self.bidder.look_again();
        self.solicited_again(env, again);
    }

    /// Stops the tasks whose capacity a claim takes over. The claim starts after they have ended.
    pub(super) fn displace(&mut self, env: &mut Env, successor: &ClaimId) {
        let waits = |mine: &&LocalClaim| mine.claim.state <= ClaimState::Starting;
        let Some(LocalClaim { claim, .. }) = self.bidder.claims.get(successor).filter(waits) else { return };
        let is_foreign = |other: &LocalClaim| other.claim.task.app.namespace != claim.task.app.namespace;
        let victims = claim.takes_over.iter().map(|id| (*id, self.bidder.claims.get(id).is_some_and(is_foreign)));
        for (victim, is_foreign) in victims.collect::<Vec<_>>() {
            self.disrupt(env, victim, if is_foreign { Disruption::Reclaim } else { Disruption::Preemption });
        }
    }

    fn claims_for(
        &mut self,
        env: &mut Env,
        award: &Award,
        reservation: &Reservation,
        volumes_by_slot: Vec<BTreeMap<String, VolumeId>>,
    ) -> Result<Vec<(Claim, TaskSpec)>, NackReason> {
        let mut volumes_by_slot = volumes_by_slot.into_iter();
        let mut claims = Vec::with_capacity(award.slots.len());
        let mut taken = BTreeSet::new();
        if award.slots.len() > self.bidder.addresses_free() as usize {
            return Err(NackReason::NoAddress);
        }
        for (copy, slot) in award.slots.iter().enumerate() {
            let start = (env.cx.draw() % 10_000) as u16;
            let network_of = self.network_owner_for(env, award, &slot.slot)?;
            let doors = match award.container.network.is_unattached() {
                true => Some(NetworkAllocation::default()),
                false => self.bidder.doors(award.network_mode, &award.ports, start, &mut taken),
            };
            let mut claim = claim_for(env, award, slot, reservation.need_of(copy), doors.ok_or(NackReason::NoPort)?);
            claim.network_of = network_of;
            let live = |id: &&ClaimId| self.bidder.claims.get(id).is_some_and(|mine| !mine.claim.state.has_ended());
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
        let is_earlier =
            |of: &AppId| (&of.namespace, &of.name) == (&app.namespace, &app.name) && of.generation < app.generation;
        let is_gone = |of: &TaskId| of.app == *app && !knows_of(env, app, &of.service);
        let has_one = |mine: &&LocalClaim| {
            let held = mine.spec.iter().flat_map(|spec| spec.volumes.values());
            !mine.claim.state.has_ended()
                && (is_earlier(&mine.claim.task.app) || is_gone(&mine.claim.task))
                && held.into_iter().any(|id| volumes.values().any(|wanted| wanted == id))
        };
        self.bidder.claims.values().filter(has_one).map(|mine| mine.claim.id).collect()
    }

    /// Builds the executor's task spec: the award's command, plus environment variables that identify the task and its
    /// address.
    pub(super) fn spec_for(&self, env: &Env, award: &Award, claim: &Claim) -> TaskSpec {
        let mut environment = award.environment.clone();
        let mut set = |name: String, value: String| {
            environment.insert(name, value);
        };
        // A task with its own address listens on the container port. Any other task listens on the assigned host port.
        let listens = |port: &PortBinding| if claim.address.is_some() { port.container } else { port.host };
        for port in claim.ports.iter().filter(|port| port.container > 0) {
            set(format!("RIALTO_PORT_{}", port.container), listens(port).to_string());
        }
        if claim.need.has_gpus() {
            let none = Resources::default();
            let own = claim.need.gpus(&none).map(|(name, _)| name.trim_start_matches(GPU_PREFIX));
            set("RIALTO_GPUS".into(), own.collect::<Vec<_>>().join(","));
        }
        let owner = claim.network_of.and_then(|owner| self.bidder.claims.get(&owner));
        let address = owner.map_or(claim.address, |owner| owner.claim.address);
        let network =
            &owner.and_then(|owner| owner.spec.as_ref()).map_or(&award.container, |spec| &spec.container).network;
        let of_machine = || env.state.address_of(&env.cx.me()).filter(|_| !network.disabled);
        let own = address.map(|address| address.to_string()).or_else(of_machine);
        set("RIALTO_ADDRESS".into(), own.unwrap_or_else(|| "127.0.0.1".into()));
        let route_ports = env.state.route_ports_of(claim);
        if address.is_some()
            && !route_ports.is_empty()
            && let Some(ranges) = env.state.proxy_ranges(&env.cx.me())
        {
            set("RIALTO_PROXIES".into(), ranges);
        }
        set("RIALTO_MACHINE".into(), env.state.machine_name(&env.cx.me()));
        set("RIALTO_NAMESPACE".into(), claim.task.app.namespace.clone());
        set("RIALTO_APP".into(), claim.task.app.name.clone());
        set("RIALTO_SERVICE".into(), claim.task.service.clone());
        set("RIALTO_TASK".into(), claim.task.to_string());
        let (run, index) = array::parts(&claim.task.slot);
        set("RIALTO_TASK_INDEX".into(), index.to_string());
        let count = if claim.of > 0 { claim.of } else { award.count.max(1) };
        set("RIALTO_TASK_COUNT".into(), count.to_string());
        if let Some(run) = run {
            set("RIALTO_RUN_ID".into(), cron::run_id(&claim.task.app, &claim.task.service, run));
        }
        if let Some(instant) = array::instant(&claim.task.slot) {
            set("RIALTO_SCHEDULED_AT".into(), rfc3339(instant));
        }
        super::gangs::join_gang(&mut environment, &claim.task.slot);
        // A program opens the ports of a large range on demand, so readiness does not wait for them.
        let tcp = claim.ports.iter().filter(|port| port.protocol == "tcp" && port.following == 0);
        let mut spec = TaskSpec {
            task: claim.task.clone(),
            attempt: claim.attempt,
            image: award.image.clone(),
            image_digest: award.image_digest.clone(),
            image_at: award.image_at.clone(),
            pull: award.pull,
            command: award.command.clone(),
            environment,
            limits: self.with_reservation(award.limits.clone(), claim),
            // A sidecar's reservation is part of its owner's, so it does not tell the sidecar's weight. A system task
            // has no reservation.
            reserved_cpu_millis: match award.container.network.sidecar || award.container.options().has_system_mark() {
                true => DEFAULT_CPU_MILLIS,
                false => claim.need.as_ordinary().get(CPU_MILLIS),
            },
            container: self.permitted_container(env, &claim.task.app, &award.container),
            grace_ms: award.grace_ms,
            api: award.api,
            stop_when_isolated_ms: award.stop_when_isolated_ms,
            address,
            network_of: claim.network_of,
            drain_ms: award.drain_ms,
            volumes: BTreeMap::new(),
            takes: counted(&claim.need.as_ordinary()),
            listens: tcp.map(listens).filter(|port| *port > 0).collect(),
            deadline_ms: award.deadline_ms,
            guard: award.guard,
        };
        for port in route_ports {
            if !spec.listens.contains(&port) {
                spec.listens.push(port);
            }
        }
        if env.state.can_sleep(&claim.task.app, &claim.task.service) {
            spec.container.set_options(build!(TaskOptions { eager_checks: true, ..spec.container.options().clone() }));
        }
        if let Some(first) = claim.ports.first() {
            port_variable::assign(&mut spec, award.network_mode, &award.ports, listens(first));
        }
        let mut spec = for_replica(env, award, spec);
        file_servers::resolve(env, &mut spec);
        spec
    }
}

/// Returns a decline reason if the task's new volumes would exceed this machine's volume limit.
pub(super) fn has_too_many_volumes(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    let new = solicit.volumes.iter().filter(|(name, _)| volumes::holder(env, name).is_none()).count();
    let is_full = new > 0 && new > volumes::volume_room(env, &solicit.app.namespace);
    is_full.then(|| DeclineReason::Unsupported(format!("more than {}", volume_limit(&solicit.app.namespace))))
}

/// Declines a task that would create a block volume, if this machine cannot store a copy.
fn decline_for_copies(env: &Env, solicit: &Solicit) -> Option<DeclineReason> {
    let document = env.state.documents().get(&solicit.app).filter(|_| !solicit.volumes.is_empty())?;
    rules::unfit_for_copies(env, &solicit.app, &env.cx.me(), document.spec.services.get(&solicit.service)?)
}

fn knows_of(env: &Env, app: &AppId, service: &str) -> bool {
    env.state.documents().get(app).is_some_and(|document| document.spec.services.contains_key(service))
}

fn claim_for(env: &mut Env, award: &Award, slot: &Slot, mut need: Resources, doors: NetworkAllocation) -> Claim {
    let NetworkAllocation { address, ports } = doors;
    let own = ports.iter().filter(|port| !port.ingress).map(PortBinding::host_ports);
    reserved(own).for_each(|port| need.set(Resources::port(port), 1));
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
    is_exclusive
        .then(|| DeclineReason::NoExecutor("its hardware changed and is not confirmed; see `rialto status`".into()))
}

/// Returns the device resources in `need`: everything except CPU, memory, disk and ports.
fn counted(need: &Resources) -> BTreeMap<String, u64> {
    let is_device =
        |name: &str| !matches!(name, CPU_MILLIS | MEMORY_BYTES | DISK_BYTES) && !name.starts_with(PORT_PREFIX);
    need.0.iter().filter(|(name, _)| is_device(name)).map(|(name, amount)| (name.clone(), *amount)).collect()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::base::ids::ChangeId;
    use crate::brain::test_support::{app, founder};
    use crate::event::{Event, TaskReport};
    use crate::model::{Container, Volume};

    #[test]
    fn port_variable_comes_from_the_spec_unless_the_task_must_listen_on_a_picked_port() {
        let brain = founder();
        let port = PortBinding { container: 80, host: 20_001, ..PortBinding::default() };
        for (own, address, expected) in [
            ("", Some(Ipv4Addr::LOCALHOST), "80"),
            ("3000", Some(Ipv4Addr::LOCALHOST), "3000"),
            ("", None, "20001"),
            ("3000", None, "20001"),
        ] {
            let entry = crate::model::PortSpec { container: 80, ..Default::default() };
            let mut award = Award { ports: vec![entry], ..Award::default() };
            if !own.is_empty() {
                award.environment.insert("PORT".into(), own.into());
            }
            let claim = Claim { ports: vec![port.clone()], address, ..Claim::default() };
            assert_eq!(
                brain.agent.spec_for(&brain.env, &award, &claim).environment["PORT"],
                expected,
                "{own}, {address:?}"
            );
        }
    }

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
