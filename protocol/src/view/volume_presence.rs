//! Queries about missing volumes, and about the volumes that this machine must have or may delete.

use std::collections::BTreeSet;

use super::{Reach, View};
use crate::api::findings::Finding;
use crate::base::ids::{AppId, ClaimId, PeerId, TaskId, VolumeId};
use crate::brain::{revision_of, volumes};
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::State;
use crate::model::namespace::{cli_for, unqualify};
use crate::model::volume_scan::anonymous_id;
use crate::model::{ClaimState, Mode, Volume};
use crate::steward::array;

impl View<'_> {
    /// Describes the missing volume with this stored name, and the ways out.
    pub(super) fn missing_reason(&self, stored: &str, holder: &PeerId) -> String {
        let (namespace, name) = unqualify(stored);
        let (cli, machine) = (cli_for(namespace), self.name_of(holder));
        format!(
            "the data of volume {name} is missing on {machine}; mount its disk or put its directory back, or run `{cli} \
             volume restore {name} FILE`; `{cli} volume release {name}` starts over with an empty volume"
        )
    }

    /// Describes each current volume whose machine is up but cannot find its data.
    pub(super) fn missing_volumes(&self, reach: Reach) -> impl Iterator<Item = Finding> {
        let index = &self.brain.index().volumes;
        let is_shown = move |(owner, volume): &(&PeerId, &Volume)| {
            index.missing.has(owner, &volume.id)
                && self.only(reach).is_none_or(|only| unqualify(&volume.name).0 == only)
                && self.brain.members().state(owner) <= State::Suspect
                && volumes::volume_counts(&self.brain.env, owner, volume)
        };
        index.iter().filter(is_shown).map(|(owner, volume)| {
            self.of_volume(Finding::VOLUME_DAMAGED, &volume.name, self.missing_reason(&volume.name, owner))
        })
    }

    /// This machine's volumes that a task may have used: those that a service mounts, and those of removed apps.
    pub fn own_used_volumes(&self) -> BTreeSet<VolumeId> {
        let state = self.brain.state();
        let is_used = |volume: &&Volume| {
            let (namespace, name) = unqualify(&volume.name);
            if let Some((owner, _)) = name.split_once('/') {
                let id = |generation| AppId { namespace: namespace.into(), name: owner.into(), generation };
                if self.brain.documents().range(id(0)..=id(u32::MAX)).any(|(_, document)| document.deleted) {
                    return true;
                }
            }

            state.apps_naming_volume(&volume.name).into_iter().any(|(app, document)| {
                document.spec.services.iter().any(|(service, spec)| {
                    state.mounts_volume((app, service.as_str(), spec), spec.replicas.max(1), &volume.name)
                })
            })
        };
        self.brain.index().volumes.of(&self.brain.me()).filter(is_used).map(|volume| volume.id).collect()
    }

    /// This machine's live claims, each with the task under whose name its anonymous volumes are kept.
    pub fn own_anonymous_owners(&self) -> Vec<(ClaimId, TaskId)> {
        let live = self.brain.bidder().live().map(|mine| &mine.claim);
        live.filter_map(|claim| Some((claim.id, array::anonymous_owner(&claim.task)?))).collect()
    }

    /// Those of these tasks whose anonymous volumes this machine no longer needs.
    pub fn obsolete_anonymous_volumes(&self, tasks: BTreeSet<TaskId>) -> Vec<TaskId> {
        let live: BTreeSet<TaskId> = self.own_anonymous_owners().into_iter().map(|(_, task)| task).collect();
        tasks.into_iter().filter(|task| !live.contains(task) && self.has_left(task)).collect()
    }

    /// Whether a replica is gone for good or runs on another machine. A service without replicas is only stopped.
    fn has_left(&self, task: &TaskId) -> bool {
        let TaskId { app, service: name, slot } = task;
        let Some(document) = self.brain.documents().get(app) else {
            // A repair of the ledger may have lost the app, which its owner can deploy again.
            let current = self.brain.state().app_named(&app.namespace, &app.name);
            return current.is_some_and(|current| current.generation > app.generation);
        };
        let Some(service) = document.spec.services.get(name).filter(|_| !document.deleted) else {
            return document.deleted || !document.is_empty();
        };
        if service.mode == Mode::Global {
            // It never moves. A machine that no longer meets its constraints may meet them again.
            return false;
        }
        // The finished tasks of a job array would fill the disk.
        let is_done = || {
            service.replicas > 1
                && service.is_batch()
                && self.is_finished(document, name, revision_of(document, name, service), slot)
        };
        self.has_moved_away(task) || service.replicas > 0 && !array::is_own(slot, service.replicas) || is_done()
    }

    /// Whether another machine runs a replica, and got it after this one. A machine that returns after a crash is alive
    /// before the end of its old claim is known, so a running claim alone does not prove a move.
    fn has_moved_away(&self, task: &TaskId) -> bool {
        let (TaskId { app, service, slot }, me) = (task, self.brain.me());
        let holders = volumes::anonymous_holders(&self.brain.env, app, service, slot);
        let claims = || self.brain.index().slots(app, service).and_then(|slots| slots.get(slot)).into_iter().flatten();
        let own_attempt = claims().filter(|entry| entry.owner == me).map(|entry| entry.claim.attempt).max();
        // Finished claims are dropped after a while. The record of the volumes stays.
        let key = RecordKey { kind: Kind::ANONYMOUS_VOLUME, id: anonymous_id(task).hex().into() };
        let kept_since = self.brain.ledger().get(&me, &key).map_or(0, |stored| stored.record.stamp);
        claims().any(|entry| {
            entry.owner != me
                && entry.claim.state == ClaimState::Running
                && own_attempt.map_or(entry.claim.accepted_at > kept_since, |own| entry.claim.attempt > own)
                && holders.contains(&entry.owner)
                && self.brain.members().state(&entry.owner) == State::Alive
        })
    }
}
