//! Creates, describes and deletes this machine's copy of a volume, and builds its order.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::{Copies, Demand, OwnCopy, Review, log};
use crate::action::Action;
use crate::base::ids::{ClaimId, PeerId, TaskId, VolumeId};
use crate::base::injected_bug::CopyBug;
use crate::base::order::OrderBy;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules::CopyGroup;
use crate::brain::volumes;
use crate::ledger::index::copies::BlockVolume;
use crate::ledger::record::{Kind, RecordKey};
use crate::model::Volume;
use crate::model::copies::{CopyOrder, Fault, Intent, Member, Role};
use crate::model::copy_records::CopyRecord;
use crate::model::namespace::unqualify;
use crate::model::place::PairMode;
use crate::wire::{PROTOCOL_TRUST, StopReason};

/// How long a user's promotion stays on record, in ms.
const PROMOTION_MS: u64 = 120_000;
/// The interval at which the next primary renews the room for the volume's tasks, in ms.
const EXPECT_AGAIN_MS: u64 = 5_000;
/// The interval between scrubs, in ms.
const SCRUB_MS: u64 = 30 * 86_400_000;
/// How long the record of a removal outlives the last known copy, in ms. A machine may have created a copy just before
/// it went down.
const REMOVAL_MS: u64 = 7 * 86_400_000;

/// One of this machine's copies during its review.
pub(super) struct Subject<'a> {
    pub volume: &'a Volume,
    pub block: &'a BlockVolume,
    pub demand: &'a Demand,
}

impl Subject<'_> {
    /// Logs that the volume `happened`.
    pub fn log(&self, env: &mut Env, happened: &str) {
        log(env, &self.demand.ties, &self.volume.name, happened);
    }
}

fn block_of(env: &Env, id: &VolumeId) -> Option<BlockVolume> {
    env.state.index().volumes.copies.get(id).cloned()
}

impl Copies {
    /// Brings a copy's record and order up to date. Adds the tasks that may fail over to this machine to `standby`.
    pub(super) fn review_copy(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: VolumeId,
        standby: &mut BTreeSet<TaskId>,
    ) {
        let Some(mut own) = self.own.remove(&id) else { return };
        let exists = own.report.as_ref().is_some_and(|report| report.role != Role::Deleted);
        let is_kept = match volumes::own_copy(env, &id).is_some() || accept(env, agent, &id, exists) {
            true => self.direct(env, agent, id, &mut own, standby).is_some(),
            false => exists || block_of(env, &id).is_some_and(|block| super::concerns(&block, &env.cx.me())),
        };
        if is_kept {
            self.own.insert(id, own);
        }
    }

    /// Reviews a copy that has a record. Returns `None` once that record is gone.
    fn direct(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: VolumeId,
        own: &mut OwnCopy,
        standby: &mut BTreeSet<TaskId>,
    ) -> Option<()> {
        let me = env.cx.me();
        let volume = follow_volume(env, &id);
        let demand = volume.as_ref().map(|volume| self.demand(env, &volume.name));
        let happenings = own.publish(env, &mut self.review, &id);
        if let Some((volume, demand)) = volume.as_ref().zip(demand.as_ref()) {
            happenings.iter().for_each(|happened| log(env, &demand.ties, &volume.name, happened));
        }
        let block = block_of(env, &id)?;
        let mut record = block.record(&me)?.clone();
        if record.is_dropped || block.is_removed() || is_surplus(env, &block) {
            return own.delete(env, agent, id, &block, record);
        }
        if block.primary() != me {
            stop_stale_users(env, agent, &id);
        }
        if env.changed_hardware().is_some() {
            // This machine may be a clone.
            own.order = None;
            return Some(());
        }
        record.layout = block.layout().clone();
        let is_given_up = volume.as_ref().is_some_and(|volume| !env.state.index().volumes.counts(volume));
        let is_current = |volume: &&Volume| volumes::holder(env, &volume.name).is_some_and(|(_, held)| held.id == id);
        let intent = match volume.as_ref().filter(is_current).zip(demand.as_deref()) {
            Some((volume, demand)) => own.lead_or_follow(
                env,
                agent,
                &mut self.review,
                &Subject { volume, block: &block, demand },
                &mut record,
            ),
            // The last primary keeps the data readable.
            None if is_given_up && block.primary() != me => Intent::Stop,
            None if !is_given_up && block.primary() == me && !block.is_formatted() => Intent::Create,
            None => Intent::Keep,
        };
        if let Some(demand) = demand.filter(|_| block.primary() != me && !is_given_up)
            && CopyGroup::of(env, &demand.ties).cannot_run(&me).is_none()
        {
            standby.extend(demand.ties.services.iter().map(|(task, _)| task.clone()));
        }
        volumes::write_copy(env, &id, &record);
        agent.set_volume_size(env, id, record.layout.size);
        let mut order = order_for(env, &id, &block_of(env, &id)?, volume.as_ref(), intent);
        if is_given_up {
            (order.others, order.min_copies, order.scrub_since) = (BTreeMap::new(), 1, 0);
        }
        own.set_order(order);
        Some(())
    }

    /// Passes the changed orders to the driver. A copy is created or deleted only once its record says so durably.
    pub(in crate::brain) fn send_orders(&mut self, env: &mut Env, agent: &Agent) {
        let me = env.cx.me();
        for (id, own) in &mut self.own {
            let Some((order, is_sent @ false)) = &mut own.order else { continue };
            let key = RecordKey { kind: Kind::COPY, id: id.hex().into() };
            *is_sent = match order.intent {
                // A full disk may record nothing until the copy is gone.
                Intent::Delete { .. } => agent.is_disk_full() || !env.cx.writer().is_writing(&key),
                _ => env.state.ledger().get(&me, &key).is_some_and(|stored| stored.record.value.is_some()),
            };
            if *is_sent {
                env.cx.emit(Action::Copy { volume: *id, order: Box::new(order.clone()) });
            }
        }
    }
}

impl OwnCopy {
    fn set_order(&mut self, order: CopyOrder) {
        if self.order.as_ref().is_none_or(|(current, _)| *current != order) {
            self.order = Some((order, false));
        }
    }

    /// Decides what the copy of a current volume should do, and changes its record accordingly.
    fn lead_or_follow(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        review: &mut Review,
        subject: &Subject<'_>,
        record: &mut CopyRecord,
    ) -> Intent {
        let (me, block) = (env.cx.me(), subject.block);
        let has_ended = record.promotion.take_if(|promotion| promotion.epoch != block.epoch()).is_some();
        if block.primary() != me {
            record.promoted_at = 0;
        } else if has_ended {
            record.promoted_at = env.cx.now().wall;
        }
        self.requested_ms = record.promotion.map(|_| self.requested_ms.unwrap_or(env.cx.now().ms));
        if self.requested_ms.is_some_and(|since_ms| review.is_due(env, since_ms + PROMOTION_MS)) {
            let why = record.report.blocked.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
            subject.log(env, &format!("was not promoted on {} in time{why}", env.state.machine_name(&me)));
            record.promotion = None;
        }
        let superseded = std::mem::take(&mut record.supersedes);
        if block.primary() != me {
            (self.members, self.switchover, record.switches_to) = Default::default();
            if record.promotion.is_some_and(|asked| asked.accept_data_loss) {
                record.supersedes = superseded_by_promotion(env, &subject.volume.id, block);
            }
            let intent = self.failover.decide(env, review, subject, record);
            let is_next = block.copy(&block.primary()).is_some_and(|primary| primary.switches_to == Some(me));
            if is_next || matches!(intent, Intent::Promote { .. }) {
                agent.expect_tasks(env, &subject.demand.ties.tasks);
                review.by(env.cx.now().ms + EXPECT_AGAIN_MS);
            }
            return intent;
        }
        self.failover = Default::default();
        let report = self.report.as_ref().unwrap_or(&record.report);
        record.layout = super::layout::arrange(env, review, subject, report, &mut self.members, superseded);
        let is_able = |(peer, _): (PeerId, &CopyRecord)| env.state.can_mount(&peer);
        match record.promotion {
            // Another copy may finish the creation only while this one is absent.
            _ if !block.is_formatted() && !env.state.can_mount(&me) && block.copies().any(is_able) => Intent::Stop,
            _ if !block.is_formatted() => Intent::Create,
            Some(asked) => {
                Intent::Promote { epoch: asked.epoch, patience_ms: 0, accept_data_loss: asked.accept_data_loss }
            }
            None => self.switchover.decide(env, agent, review, subject, record),
        }
    }

    /// Deletes the copy, and then its record. Returns `None` once that is gone.
    fn delete(
        &mut self,
        env: &mut Env,
        agent: &mut Agent,
        id: VolumeId,
        block: &BlockVolume,
        mut record: CopyRecord,
    ) -> Option<()> {
        stop_stale_users(env, agent, &id);
        record.is_dropped = true;
        volumes::write_copy(env, &id, &record);
        if env.state.index().volumes.get(&env.cx.me(), &id).is_some() {
            volumes::forget_snapshots(env, id);
            env.write_and_apply(Kind::VOLUME, &id.hex(), None, Urgency::Now);
        }
        let is_alone = block.copies().all(|(peer, _)| peer == env.cx.me());
        if record.report.role != Role::Deleted {
            let intent = Intent::Delete { is_last: block.is_removed() || is_alone && block.primary() == env.cx.me() };
            let keeps_as = block.layout().superseded.get(&env.cx.me()).copied().filter(|_| !block.is_removed());
            self.set_order(build!(CopyOrder { intent, size: record.layout.size, keeps_as, ..CopyOrder::default() }));
            return Some(());
        }
        self.order = None;
        agent.set_volume_size(env, id, 0);
        if record.removed_at.is_some_and(|at| !is_alone || env.cx.now().wall < at.saturating_add(REMOVAL_MS)) {
            return Some(());
        }
        env.write_and_apply(Kind::COPY, &id.hex(), None, Urgency::Now);
        None
    }
}

/// Records a copy that the layout asks for, if this machine can store it. With `exists`, the copy is already here, and a
/// repair of the ledger has lost its record. Returns whether it was recorded.
fn accept(env: &mut Env, agent: &Agent, id: &VolumeId, exists: bool) -> bool {
    let (me, index) = (env.cx.me(), &env.state.index().volumes);
    let Some(layout) = index.copies.get(id).map(|block| block.layout().clone()) else { return false };
    let is_possible = |(_, volume): (PeerId, &Volume)| {
        layout.members.contains(&me)
            && volumes::holder(env, &volume.name).is_some_and(|(_, held)| held.id == *id)
            && env.state.lacks_copy_support(&me).is_none()
            && env.changed_hardware().is_none()
            && !agent.is_disk_full()
            && volumes::volume_room(env, unqualify(&volume.name).0) > 0
            && layout.size <= agent.unreserved_disk(env).saturating_add(index.size(&me, id))
    };
    let is_accepted = exists || index.of_block(id).is_some_and(is_possible);
    if is_accepted {
        volumes::write_copy(env, id, &CopyRecord { layout, ..CopyRecord::default() });
    }
    is_accepted
}

/// Returns this machine's `volume` record of a copy, after giving it the primary's name. The target of a conversion has
/// none yet, and a dropped copy has none any more.
fn follow_volume(env: &mut Env, id: &VolumeId) -> Option<Volume> {
    let (me, index) = (env.cx.me(), &env.state.index().volumes);
    index.copies.get(id).filter(|block| !block.is_removed())?.copy(&me)?;
    let (first, own) = (index.of_block(id)?.1, index.get(&me, id));
    let volume = Volume { name: first.name.clone(), ..own.unwrap_or(first).clone() };
    if own != Some(&volume) {
        volumes::write_volume(env, &volume);
    }
    Some(volume)
}

/// The copies whose newer writes a forced promotion of this machine's copy discards, each with the number of the snapshot
/// that keeps them. An older member would drop those numbers from the layout, so beside one the copies catch up in place.
fn superseded_by_promotion(env: &Env, id: &VolumeId, block: &BlockVolume) -> BTreeMap<PeerId, u32> {
    if block.is_in_sync(&env.cx.me()) || env.check_protocol(PROTOCOL_TRUST, "a forced promotion").is_err() {
        return BTreeMap::new();
    }
    let has_data = |record: &CopyRecord| record.report.is_formatted && record.report.fault != Some(Fault::Missing);
    let number = |peer: &PeerId| {
        let hash = blake3::Hasher::new().update(&id.0).update(&peer.0).update(&block.epoch().to_le_bytes()).finalize();
        u32::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    };
    let newer = block.copies().filter(|(peer, record)| block.is_in_sync(peer) && has_data(record));
    newer.map(|(peer, _)| (peer, number(&peer))).collect()
}

/// Whether the current primary has dropped this machine's copy, and the register no longer counts on it.
fn is_surplus(env: &Env, block: &BlockVolume) -> bool {
    let (me, layout) = (env.cx.me(), block.layout());
    let is_released =
        !block.is_in_sync(&me) && layout.epoch >= block.epoch() || env.cx.has_copy_bug(CopyBug::DropEarly);
    !layout.members.contains(&me) && block.primary() != me && is_released
}

/// Stops the tasks on a copy that is not the primary's. They are placed again with the primary.
fn stop_stale_users(env: &mut Env, agent: &mut Agent, id: &VolumeId) {
    let users = agent.bidder().live().filter(|mine| super::users::mounts(mine, id));
    let stale: Vec<ClaimId> = users.map(|mine| mine.claim.id).collect();
    stale.into_iter().for_each(|claim| agent.stop_claim(env, claim, StopReason::Astray));
}

fn order_for(env: &Env, id: &VolumeId, block: &BlockVolume, volume: Option<&Volume>, intent: Intent) -> CopyOrder {
    let (me, index, layout, wall) = (env.cx.me(), env.state.index(), block.layout(), env.cx.now().wall);
    // Only the primary removes a copy from the register, by leaving it out.
    let is_member = |peer: &PeerId| layout.members.contains(peer) || block.primary() != me && block.is_in_sync(peer);
    // This copy may become the primary before the layout changes, and must not overwrite the newer data meanwhile.
    let is_superseded = |peer: &PeerId| block.record(&me).is_some_and(|own| own.supersedes.contains_key(peer));
    let is_wanted = |peer: &PeerId| is_member(peer) && !is_superseded(peer);
    let others =
        block.copies().filter(|(peer, _)| *peer != me && is_wanted(peer) && !index.departed.contains_key(peer));
    // Rounding keeps small changes from causing new orders.
    let rounded = |round_trip_ms: u64| (round_trip_ms + 25) / 50 * 50;
    let member = |(peer, record): (PeerId, &CopyRecord)| {
        let round_trip_ms = rounded(env.round_trip_ms(&peer));
        let mut addresses: Vec<SocketAddr> =
            env.state.addresses(&peer).iter().filter_map(|one| one.parse().ok()).collect();
        let private = index.plain_addresses(&me, &peer);
        addresses.order_by_key(|address| !private.contains(address));
        // Each address that is out of reach would delay the connection by a timeout.
        let gateway = index.encrypted_gateway(&me, &peer);
        let is_direct = gateway.is_none() || index.pair_mode(&me, &peer) == PairMode::Switching;
        let advertised = addresses.iter().map(SocketAddr::ip).filter(|_| is_direct);
        let hosts = gateway.map(Into::into).into_iter().chain(advertised).collect();
        let cannot_mount = !env.state.can_mount(&peer);
        (peer, build!(Member { hosts, contact: record.report.contact, round_trip_ms, cannot_mount }))
    };
    // A time in the future would make the copy scrub again and again.
    let requested = block.copies().map(|(_, record)| record.scrub_at).filter(|at| *at <= wall);
    let age_ms = volume.map_or(0, |volume| wall.saturating_sub(volume.made_at));
    let monthly = (age_ms >= SCRUB_MS).then(|| wall - age_ms % SCRUB_MS);
    let converted =
        || index.volumes.copies.conversions(me).find(|(_, one)| one.to == *id).map(|(_, one)| one.name.clone());
    build!(CopyOrder {
        name: volume.map(|volume| volume.name.clone()).or_else(converted).unwrap_or_default(),
        size: layout.size,
        min_copies: layout.required(),
        sync_always: layout.sync_always,
        doubles: layout.grows,
        others: others.map(member).collect(),
        intent,
        scrub_since: requested.chain(monthly).max().unwrap_or(0),
        round_trip_ms: rounded(env.slowest_round_trip_ms()),
        keeps_as: None,
    })
}
