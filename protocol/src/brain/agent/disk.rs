//! Enforces the disk limits of namespaces: publishes what the driver has measured, and kills the tasks that write
//! beyond a limit.
//!
//! A task is judged by what it has added since its namespace was last within the limit. One that only reads or deletes
//! keeps running, so a tenant can clean up.
//!
//! A drill may use only what the rest of its namespace leaves. Its data therefore counts against no other task, and its
//! tasks are killed as soon as all data together exceeds the limit.

use std::collections::{BTreeMap, BTreeSet};

use super::Agent;
use crate::action::Action;
use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClaimId, VolumeId};
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::rules;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::market::bidder::LocalClaim;
use crate::model::ClaimState;
use crate::model::disk_use::{
    DiskMeasurement, DiskTargets, DiskUse, STOPS_MAX, StoppedService, cache_id, snapshots_id, written_file_id,
};
use crate::model::format::amount;
use crate::model::namespace::unqualify;
use crate::model::resources::DISK_BYTES;
use crate::model::volume_scan::anonymous_id;
use crate::steward::array::anonymous_owner;
use crate::wire::market::DeclineReason;
use crate::wire::{OVER_DISK_LIMIT, StopReason};

/// The local key of [`DiskLimits::exempt`]. A store without it comes from a version that enforced no disk limits.
const EXEMPT_KEY: &str = "disk-exempt";
/// The bytes that a task may add while its namespace exceeds the limit. Deleting files often writes a little.
const SLACK_BYTES: u64 = 1 << 20;
/// A new measurement is published if it differs by more than this fraction of the limit.
const PUBLISHED_PART: u64 = 64;

/// This machine's state for the enforcement of disk limits.
#[derive(Debug, Default)]
pub(super) struct DiskLimits {
    /// The tasks that were running under a limit when this peer was upgraded, each with that limit. They are not
    /// stopped unless it is lowered.
    exempt: BTreeMap<ClaimId, u64>,
    is_exempt_stored: bool,
    /// By namespace.
    earlier: BTreeMap<String, Earlier>,
}

/// What remains of a namespace's last measurement.
#[derive(Debug, Default)]
struct Earlier {
    limit: u64,
    volumes: BTreeMap<VolumeId, u64>,
    /// For each task, the size of its data beyond which it counts as growing.
    baselines: BTreeMap<ClaimId, u64>,
    /// The data of drills, which the other fields leave out.
    of_drills: DiskTargets,
}

impl Agent {
    /// Restores the exemptions, or grants them if this is the first start after an upgrade.
    pub(super) fn restore_disk_limits(&mut self, env: &Env, local: &BTreeMap<String, Vec<u8>>) {
        let stored = local.get(EXEMPT_KEY).and_then(|bytes| decode::<Vec<(ClaimId, u64)>>(bytes).ok());
        let limit_of = |mine: &LocalClaim| env.state.index().disk_limit(&mine.claim.task.app.namespace);
        self.disk.is_exempt_stored = stored.is_some();
        self.disk.exempt = match stored {
            Some(stored) => stored.into_iter().collect(),
            None => self.bidder.live().filter_map(|mine| Some((mine.claim.id, limit_of(mine)?))).collect(),
        };
    }

    /// Handles a measurement of one namespace's data.
    pub(in crate::brain) fn disk_measured(&mut self, env: &mut Env, namespace: &str, measured: &DiskMeasurement) {
        if env.standing.is_held || !self.found {
            return;
        }
        let published = env.state.index().disk_uses.get(namespace, &env.cx.me()).cloned();
        let earlier = self.disk.earlier.remove(namespace);
        let Some(limit) = env.state.index().disk_limit(namespace) else {
            return publish(env, namespace, published.as_ref(), DiskUse::default());
        };
        if !std::mem::replace(&mut self.disk.is_exempt_stored, true) {
            let exempt: Vec<(ClaimId, u64)> = self.disk.exempt.iter().map(|(id, limit)| (*id, *limit)).collect();
            env.cx.write_local(Local { key: EXEMPT_KEY.into(), value: Some(encode(&exempt)) }, Urgency::Now);
        }

        let of_drills = self.data_of_drills(env, namespace, measured, earlier.as_ref());
        let all_bytes = measured.bytes();
        let mut measured = measured.clone();
        measured.tasks.retain(|id, _| !of_drills.tasks.contains(id));
        measured.volumes.retain(|id, _| !of_drills.volumes.contains(id));

        let mut record = published.clone().unwrap_or_default();
        let (bytes, tolerance) = (measured.bytes(), limit / PUBLISHED_PART);
        let elsewhere = rules::disk_used(env, namespace).saturating_sub(record.bytes);
        let exceeds = |own: u64| elsewhere.saturating_add(own) > limit;
        // After a restart, nothing shows which task has written. That matters only if the sum has grown meanwhile.
        let is_unchanged = earlier.is_none() && published.is_some() && bytes <= record.bytes + tolerance + SLACK_BYTES;
        // A task must answer for all its data when a limit is new or lower.
        let earlier = earlier.filter(|earlier| earlier.limit <= limit).unwrap_or_default();
        let (sizes, mut baselines) = self.sizes_and_baselines(&measured, &earlier);
        let is_judged = exceeds(bytes) && !is_unchanged;
        let writers = if is_judged { self.writers(&sizes, &baselines, limit) } else { Vec::new() };
        if !is_judged || !writers.is_empty() {
            baselines = sizes;
        }
        if !exceeds(bytes) {
            record.stopped.clear();
        }
        let stopped: BTreeSet<StoppedService> =
            writers.into_iter().filter_map(|id| self.kill_writer(env, id, limit)).collect();
        let is_news = !stopped.is_empty() || exceeds(bytes) != exceeds(record.bytes) || bytes == 0;
        record.stopped.extend(stopped);
        record.stopped.truncate(STOPS_MAX);
        if is_news || published.is_none() || bytes.abs_diff(record.bytes) > tolerance {
            record.bytes = bytes;
        }

        let drill_bytes = all_bytes - bytes;
        let drills_elsewhere = rules::drill_disk_used(env, namespace).saturating_sub(record.drill_bytes);
        let has_drill = drill_bytes > 0 || drills_elsewhere > 0;
        if has_drill && exceeds(all_bytes.saturating_add(drills_elsewhere)) {
            // The peer that runs a drill ends it when the published figures show the excess, so they must be exact.
            record.bytes = bytes;
            record.drill_bytes = drill_bytes;
            for id in &of_drills.tasks {
                if self.bidder.claims.get(id).is_some_and(|mine| mine.started && !mine.claim.state.has_ended()) {
                    self.kill_writer(env, *id, limit);
                }
            }
        } else if drill_bytes == 0 || drill_bytes.abs_diff(record.drill_bytes) > tolerance {
            record.drill_bytes = drill_bytes;
        }

        publish(env, namespace, published.as_ref(), record);
        self.disk.earlier.insert(namespace.into(), Earlier { limit, volumes: measured.volumes, baselines, of_drills });
    }

    /// The part of a measurement that belongs to drills.
    fn data_of_drills(
        &self,
        env: &Env,
        namespace: &str,
        measured: &DiskMeasurement,
        earlier: Option<&Earlier>,
    ) -> DiskTargets {
        // A measurement can still include a task or a volume that was removed meanwhile.
        let mut found = earlier.map(|earlier| earlier.of_drills.clone()).unwrap_or_default();

        for volume in env.state.index().volumes.of(&env.cx.me()) {
            let keys = [volume.id, snapshots_id(&volume.id)];
            if unqualify(&volume.name).0 == namespace && rules::is_drill_volume(env, &volume.name) {
                found.volumes.extend(keys);
            } else {
                found.volumes.retain(|key| !keys.contains(key));
            }
        }

        let mut of_others = BTreeSet::new();
        for (id, mine) in measured.tasks.keys().filter_map(|id| Some((id, self.bidder.claims.get(id)?))) {
            if mine.spec.as_ref().is_some_and(|spec| spec.container.options().drill.is_some()) {
                found.tasks.insert(*id);
                found.volumes.extend(anonymous_owner(&mine.claim.task).map(|owner| anonymous_id(&owner)));
            } else {
                of_others.append(&mut writable_volumes(mine));
            }
        }

        found.tasks.retain(|id| measured.tasks.contains_key(id));
        found.volumes.retain(|key| measured.volumes.contains_key(key) && !of_others.contains(key));
        found
    }

    /// For each measured task, the size of the data that it can write to, and its baseline. The baseline of a new task
    /// is what its volumes held before.
    fn sizes_and_baselines(
        &self,
        measured: &DiskMeasurement,
        earlier: &Earlier,
    ) -> (BTreeMap<ClaimId, u64>, BTreeMap<ClaimId, u64>) {
        let (mut sizes, mut baselines) = (BTreeMap::new(), BTreeMap::new());
        for (id, layer) in &measured.tasks {
            let Some(mine) = self.bidder.claims.get(id).filter(|mine| !mine.claim.state.has_ended()) else { continue };
            let volumes = writable_volumes(mine);
            let sum = |all: &BTreeMap<VolumeId, u64>| {
                volumes.iter().filter_map(|volume| all.get(volume).copied()).fold(0, u64::saturating_add)
            };
            let size = layer.saturating_add(sum(&measured.volumes));
            let baseline = earlier.baselines.get(id).copied().unwrap_or_else(|| sum(&earlier.volumes));
            sizes.insert(*id, size);
            baselines.insert(*id, baseline.min(size));
        }
        (sizes, baselines)
    }

    /// The tasks to stop: those that have added at least half as much as the one that added most. If the others keep
    /// writing, a later measurement finds them.
    fn writers(&self, sizes: &BTreeMap<ClaimId, u64>, baselines: &BTreeMap<ClaimId, u64>, limit: u64) -> Vec<ClaimId> {
        let may_stop = |id: &ClaimId| {
            let is_exempt = self.disk.exempt.get(id).is_some_and(|then| *then <= limit);
            !is_exempt && self.bidder.claims.get(id).is_some_and(|mine| mine.started)
        };
        let growth = |(id, size): (&ClaimId, &u64)| (*id, size.saturating_sub(baselines.get(id).copied().unwrap_or(0)));
        let grown: Vec<(ClaimId, u64)> =
            sizes.iter().map(growth).filter(|(id, bytes)| *bytes > SLACK_BYTES && may_stop(id)).collect();
        let most = grown.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
        grown.into_iter().filter(|(_, bytes)| *bytes >= most / 2).map(|(id, _)| id).collect()
    }

    /// Kills a task, which then counts as failed. It gets no grace period, in which it could fill the disk. Returns
    /// its service, unless the task was already stopping.
    fn kill_writer(&mut self, env: &mut Env, id: ClaimId, limit: u64) -> Option<StoppedService> {
        // The command need not wait for a durable write: after a restart, the exit is a failure too.
        env.cx.emit(Action::Stop { claim: id, grace_ms: 0 });
        let mine = self.bidder.claims.get_mut(&id).filter(|mine| mine.claim.state < ClaimState::Stopping)?;
        mine.stopping = Some(StopReason::Overdue);
        (mine.claim.state, mine.claim.reason) = (ClaimState::Stopping, Some(OVER_DISK_LIMIT.into()));
        let claim = mine.claim.clone();
        self.write_claim(env, &claim, Urgency::Now);
        let text = format!("killed, because {OVER_DISK_LIMIT} of {}", amount(DISK_BYTES, limit));
        env.note_in(&claim.task.app.namespace, "quota", claim.task.to_string(), text);
        Some(StoppedService { app: claim.task.app, service: claim.task.service, revision: claim.revision })
    }
}

/// Why this machine declines a service because of a disk quota. The steward applies the same rules, unless it is an
/// older peer or leads a framework.
pub(super) fn decline_for_disk(env: &Env, app: &AppId, service: &str) -> Option<DeclineReason> {
    env.shares()?;
    let spec = env.state.documents().get(app)?.spec.services.get(service)?;
    rules::disk_hold(env, (app, service, spec), None, 0).map(DeclineReason::Quota)
}

/// The keys in [`DiskMeasurement::volumes`] that a task can write to.
fn writable_volumes(mine: &LocalClaim) -> BTreeSet<VolumeId> {
    let Some(spec) = &mine.spec else { return BTreeSet::new() };
    let (app, mounts) = (&spec.task.app, &spec.container.mounts);
    let named = mounts.volumes.iter().filter(|mount| !mount.read_only).filter_map(|mount| mount.name.as_ref());
    let named = named.filter_map(|name| spec.volumes.get(&name.stored(app)).copied());
    let files =
        mounts.shipped.iter().filter(|file| !file.read_only).map(|file| written_file_id(&file.image(&app.name)));
    let cache = spec.container.options().cache.as_ref().map(|cache| cache_id(&cache.key));
    named.chain(files).chain(cache).chain(anonymous_owner(&spec.task).map(|owner| anonymous_id(&owner))).collect()
}

/// Writes this machine's record if it has changed, and deletes one that is empty.
fn publish(env: &mut Env, namespace: &str, before: Option<&DiskUse>, after: DiskUse) {
    let after = Some(after).filter(|after| *after != DiskUse::default());
    if before != after.as_ref() {
        env.write_and_apply(Kind::DISK_USE, namespace, after.as_ref().map(encode), Urgency::Now);
    }
}
