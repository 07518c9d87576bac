//! Reserves disk space for the volumes that have a size.
//!
//! A volume outlives its tasks, so its size is no part of a claim. Its machine records the size, and counts it as used
//! until the volume is removed or has moved. Only the namespace's limit is enforced, in `disk`.
//!
//! # Invariants
//!
//! - A machine refuses a task that writes to a named volume while its slot has another task there, except for
//!   `start-first` on shared volumes. The steward and the agent each have a module `replicas` for volumes whose names
//!   are templates.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Agent;
use crate::base::codec::encode;
use crate::base::ids::{ClaimId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::brain::volumes;
use crate::ledger::record::Kind;
use crate::market::bidder::LocalClaim;
use crate::model::ClaimState;
use crate::model::resources::DISK_BYTES;
use crate::wire::StopReason;
use crate::wire::market::{DeclineReason, Solicit};

impl Agent {
    /// Records the size of one of this machine's volumes. Zero reserves nothing.
    pub(in crate::brain) fn set_volume_size(&mut self, env: &mut Env, id: VolumeId, size: u64) {
        if env.state.index().volumes.size(&env.cx.me(), &id) != size {
            self.write_and_observe(env, Kind::VOLUME_SIZE, &id.hex(), (size > 0).then(|| encode(&size)), Urgency::Now);
        }
    }

    /// This machine's disk space for new volumes, in bytes. The volumes that are moving here come first.
    pub(in crate::brain) fn unreserved_disk(&self, env: &Env) -> u64 {
        self.bidder().free_disk().saturating_sub(volumes::expected_bytes(env, &env.cx.me()))
    }

    /// Limits a solicitation to the tasks whose new volumes fit on this machine.
    pub(super) fn within_disk(&self, env: &Env, solicit: &Arc<Solicit>) -> Result<Arc<Solicit>, DeclineReason> {
        let document = env.state.documents().get(&solicit.app).filter(|_| !solicit.volumes.is_empty());
        let Some(service) = document.and_then(|document| document.spec.services.get(&solicit.service)) else {
            return Ok(solicit.clone());
        };
        // A solicitation for one slot names that slot's volumes instead of their templates. The award checks those.
        let is_new =
            |name: &str| volumes::holder(env, name).is_none() && solicit.volumes.iter().any(|(one, _)| one == name);
        let (shared, each) = volumes::bytes_to_create(&solicit.app, service, is_new);
        if shared + each == 0 {
            return Ok(solicit.clone());
        }
        let left = self.unreserved_disk(env).checked_sub(shared);
        let each = each.saturating_add(solicit.need.get(DISK_BYTES));
        match left.map_or(0, |left| left.checked_div(each).unwrap_or(u64::MAX)).min(solicit.count.into()) {
            0 => Err(DeclineReason::Full(DISK_BYTES.into())),
            count => Ok(Arc::new(Solicit { count: count as u32, ..Solicit::clone(solicit) })),
        }
    }

    /// Deletes the records of one of this machine's volumes.
    pub(in crate::brain) fn erase_volume(&mut self, env: &mut Env, id: &VolumeId) {
        volumes::forget_snapshots(env, *id);
        env.write_and_apply(Kind::VOLUME, &id.hex(), None, Urgency::Now);
        self.set_volume_size(env, *id, 0);
        volumes::set_missing(env, id, false);
        self.unused_volumes.remove(id);
    }

    /// Notes that a user has just created or restored a volume.
    pub(in crate::brain) fn mark_unused(&mut self, id: VolumeId) {
        self.unused_volumes.insert(id);
    }

    /// Whether a volume is known to have had no task.
    pub(in crate::brain) fn is_unused(&self, id: &VolumeId) -> bool {
        self.unused_volumes.contains(id)
    }

    /// A live claim that uses a volume.
    pub(crate) fn user_of(&self, id: &VolumeId) -> Option<ClaimId> {
        let live = self.bidder().claims.values().filter(|mine| !mine.claim.state.has_ended());
        let uses = |spec: &crate::model::TaskSpec| spec.volumes.values().any(|used| used == id);
        live.filter(|mine| mine.spec.as_ref().is_some_and(|spec| uses(spec))).map(|mine| mine.claim.id).next()
    }

    /// Stops the tasks that were accepted before a restore took their volumes, and that do not run yet. They are placed
    /// again after it.
    pub(in crate::brain) fn stop_starts_on_held_volumes(&mut self, env: &mut Env) {
        if env.state.index().unfinished_restores().next().is_none() {
            return;
        }

        let is_held = |mine: &&LocalClaim| {
            let mut names = mine.spec.iter().flat_map(|spec| spec.volumes.keys());
            mine.claim.state <= ClaimState::Starting && names.any(|name| env.state.app_holding_volume(name).is_some())
        };
        let held: Vec<ClaimId> = self.bidder().claims.values().filter(is_held).map(|mine| mine.claim.id).collect();
        for claim in held {
            self.stop_claim_because(env, claim, StopReason::Unwanted, "its volume is being restored");
        }
    }

    /// Stops the tasks that use a released volume, because their writes would never be read. They are then placed with
    /// the current volume.
    pub(in crate::brain) fn stop_released_volume_users(&mut self, env: &mut Env) {
        let given_up: BTreeSet<VolumeId> = env
            .state
            .index()
            .volumes
            .of(&env.cx.me())
            .filter(|volume| volume.given_up)
            .map(|volume| volume.id)
            .collect();
        if given_up.is_empty() || env.cx.has(InjectedBug::ForgetVolumes) {
            return;
        }
        let uses = |mine: &&LocalClaim| {
            let spec = mine.spec.as_ref().filter(|_| !mine.claim.state.has_ended());
            spec.is_some_and(|spec| spec.volumes.values().any(|volume| given_up.contains(volume)))
        };
        let doomed: Vec<ClaimId> = self.bidder().claims.values().filter(uses).map(|mine| mine.claim.id).collect();
        doomed.into_iter().for_each(|claim| self.stop_claim(env, claim, StopReason::GivenUp));
    }
}
