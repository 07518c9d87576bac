//! What the standing forecast reads: the state of each service, and a digest of everything that decides its answer.

use super::View;
use super::findings::is_lasting;
use crate::base::codec::encode_to;
use crate::base::ids::{AppId, PeerId};
use crate::brain::{revision_of, rules, steward, volumes};
use crate::ledger::Document;
use crate::ledger::index::ClaimEntry;
use crate::model::namespace::unqualify;
use crate::model::{ClaimState, Mode, ServiceSpec};

/// How many of a service's tasks run, and what it cannot reach.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServiceOutlook {
    pub app: AppId,
    pub service: String,
    pub running: u32,
    /// The desired tasks that neither run nor have finished.
    pub waiting: u32,
    /// Whether it starts tasks later by itself, because it sleeps or has a schedule.
    pub is_dormant: bool,
    /// Whether its tasks need the lock group.
    pub is_guarded: bool,
    /// The volumes that it cannot write to, each with whether a machine that is up has a complete copy.
    pub blocked_volumes: Vec<(String, bool)>,
    /// An image or shipped content that only unreachable machines have.
    pub stranded_image: Option<String>,
    /// For a dormant service without a task, whether a machine may run it, and whether one of those has room.
    pub can_start: Option<(bool, bool)>,
    /// Whether it has one task on each machine that meets its rules.
    pub is_global: bool,
    /// A machine that has its volumes or their next copies, and is drained.
    pub drained_holder: Option<String>,
}

impl View<'_> {
    /// The services of all namespaces that should outlast a machine. Single runs, frameworks and spare tasks need not.
    pub fn service_outlooks(&self) -> Vec<ServiceOutlook> {
        let mut all = Vec::new();
        for (_, document) in self.living().filter(|(_, document)| is_lasting(document)) {
            let lasting = document.spec.services.iter().filter(|(_, spec)| !spec.is_spare());
            all.extend(lasting.map(|(name, spec)| self.service_outlook(document, name, spec)));
        }
        all
    }

    fn service_outlook(&self, document: &Document, name: &str, spec: &ServiceSpec) -> ServiceOutlook {
        let env = &self.brain.env;
        let app = &document.app;
        let (revision, claims) = (revision_of(document, name, spec), self.brain.index().slots(app, name));
        let runs = |entry: &ClaimEntry| entry.claim.state == ClaimState::Running && self.is_up_now(&entry.owner);
        let (mut running, mut waiting) = (0, 0);
        for slot in steward::shown_slots(env, app, document, name, spec) {
            if claims.and_then(|claims| claims.get(&slot)).is_some_and(|entries| entries.iter().any(runs)) {
                running += 1;
            } else if !self.is_finished(document, name, revision, &slot) {
                waiting += 1;
            }
        }
        let names = self.volumes_of_service(document, name);
        let is_dormant = self.is_dormant(document, name);
        let room = (is_dormant && running == 0).then(|| self.room_for(document, name, None, &[]));
        let holders = names.iter().filter_map(|(stored, _)| volumes::holder(env, stored));
        let mut holders = holders.filter_map(|(holder, volume)| match self.is_up_now(&holder) {
            true => Some(holder),
            false => self.successor(&volume.id),
        });
        ServiceOutlook {
            app: app.clone(),
            service: name.into(),
            running,
            waiting,
            is_dormant,
            can_start: room.map(|room| (!room.is_empty(), room.iter().any(|tasks| *tasks > 0))),
            is_global: spec.mode == Mode::Global,
            drained_holder: holders
                .find(|peer| self.brain.index().machines.get(peer).is_some_and(|one| one.draining))
                .map(|peer| self.name_of(&peer)),
            is_guarded: spec.guard().is_some(),
            blocked_volumes: names.iter().filter_map(|(stored, _)| self.unwritable_volume(stored)).collect(),
            stranded_image: rules::stranded_image(env, app, name).map(|(image, _)| image),
        }
    }

    /// An entry of [`ServiceOutlook::blocked_volumes`], unless the volume serves.
    fn unwritable_volume(&self, stored: &str) -> Option<(String, bool)> {
        let (holder, volume) = volumes::holder(&self.brain.env, stored)?;
        if self.is_up_now(&holder) && self.blocked_reason(&volume.id, stored).is_none() {
            return None;
        }
        let block = self.brain.index().volumes.copies.get(&volume.id);
        let is_able = |peer: &PeerId| self.is_up_now(peer) && self.mount_obstacle(peer).is_none();
        let has_copy =
            block.is_some_and(|block| block.copies().any(|(peer, _)| block.is_usable(&peer) && is_able(&peer)));
        Some((unqualify(stored).1.into(), has_copy))
    }

    /// The machines that are up and last reported a full disk, including this one.
    pub fn machines_with_full_disk(&self) -> Vec<PeerId> {
        let reports = self.brain.index().vitals.iter().filter(|(_, report)| report.signed.vitals.is_disk_full());
        reports.map(|(peer, _)| *peer).filter(|peer| self.is_up_now(peer)).collect()
    }

    /// A hash of the machines, quotas, apps, placements, volumes and images. Peers with the same ledger and the same
    /// view of the members get the same value. It has no times and no claim IDs, so a task that restarts in place, or a
    /// run that has come and gone, leaves it as it was.
    pub fn placement_digest(&self) -> u64 {
        let (env, index, mut hasher) = (&self.brain.env, self.brain.index(), blake3::Hasher::new());
        for (peer, machine) in index.machines.iter().filter(|(peer, _)| !self.has_departed(peer)) {
            let mut used = index.used(peer).without_spare();
            used.0.retain(|_, amount| *amount > 0);
            encode_to(&mut hasher, &(peer, self.is_up_now(peer), machine.draining, &machine.executor, used));
            encode_to(&mut hasher, &(&machine.name, &machine.labels, &machine.capacity, &machine.allows));
            self.brain.state().lacks(peer).for_each(|(ability, _)| encode_to(&mut hasher, &ability.key()));
        }
        encode_to(&mut hasher, &self.machines_with_full_disk());
        self.namespaces().for_each(|namespace| encode_to(&mut hasher, namespace));
        for (app, document) in self.living().filter(|(_, document)| !document.spec.single_run) {
            encode_to(&mut hasher, &(app, &*document.spec));
            for (name, spec) in document.spec.services.iter().filter(|(_, spec)| !spec.is_spare()) {
                let entries = index.slots(app, name).into_iter().flat_map(|slots| slots.values()).flatten();
                let live = entries.filter(|entry| !entry.claim.state.has_ended());
                let mut placed: Vec<_> = live.map(|entry| (entry.claim.task.slot.as_str(), entry.owner)).collect();
                placed.sort_unstable();
                let images = rules::images_to_start(env, app, name, spec);
                let copies = images.iter().flat_map(|image| image.copies(env, &app.namespace));
                encode_to(&mut hasher, &(placed, copies.map(|copy| copy.peer).collect::<Vec<_>>()));
            }
        }
        for (owner, volume) in index.volumes.iter() {
            let block = index.volumes.copies.get(&volume.id);
            let is_usable =
                block.map(|block| (block.primary(), block.is_usable(owner) && self.mount_obstacle(owner).is_none()));
            encode_to(&mut hasher, &(owner, &volume.name, volumes::volume_counts(env, owner, volume), is_usable));
        }
        hasher.finalize().as_bytes().first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }
}
