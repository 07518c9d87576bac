//! Named volumes: tracks which machine holds each, and keeps the tasks that use it on that machine.
//!
//! A machine creates a volume together with the claim of the first task that uses it. Both records travel together and
//! are durable before the task starts. A machine that is down still holds its volumes. If a name was created twice
//! during a partition, immutable facts decide the winner, and no data is deleted.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::codec::encode;
use crate::base::ids::{AppId, ClaimId, PeerId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::market::bidder::LocalClaim;
use crate::membership::State;
use crate::model::app::NAMESPACE;
use crate::model::namespace::{cli_for, qualify, unqualify};
use crate::model::volume::{Released, whole_name_fault};
use crate::model::{AppSpec, Claim, ServiceSpec, Volume, pool};
use crate::wire::StopReason;
use crate::wire::market::{DeclineReason, Slot};

/// Maximum number of volumes per namespace and machine. Every peer holds a record of each.
pub const VOLUMES_MAX: usize = 4_096;
/// Interval between checks on whether another task has created an awaited volume, in ms.
const VOLUME_RECHECK_MS: u64 = 1_000;
/// Time for concurrently deployed apps to learn of each other and agree which one creates a shared volume, in ms.
const CONCURRENT_DEPLOY_MS: u64 = 500;
/// How long the other apps wait for that app, whose task may not fit anywhere, in ms.
const CREATOR_WAIT_MS: u64 = 10_000;

/// Describes a namespace's limit on volumes.
pub(in crate::brain) fn volume_limit(namespace: &str) -> String {
    match namespace {
        NAMESPACE => format!("{VOLUMES_MAX} volumes on one machine"),
        _ => "the namespace's share of one machine's volumes".into(),
    }
}

impl Brain {
    /// The number of volumes that a namespace may still create on this machine.
    pub(in crate::brain) fn volume_room(&self, namespace: &str) -> usize {
        let me = self.cx.me();
        let usage = self.state.index().volumes.of(&me).map(|volume| (unqualify(&volume.name).0, 1));
        pool::room(namespace, VOLUMES_MAX, usage)
    }

    /// Emits the event that the volume with this stored name `happened`.
    pub(super) fn note_volume(&mut self, stored: &str, happened: &str) {
        let (namespace, name) = unqualify(stored);
        self.note_here_in(namespace, "volume", name, format!("volume {name} {happened}"));
    }

    /// The volume with this stored name, and the machine that holds it.
    pub(crate) fn holder(&self, name: &str) -> Option<(PeerId, &Volume)> {
        if self.cx.has(InjectedBug::ForgetVolumes) {
            return None;
        }
        self.state.index().volumes.holder(name, |peer| self.state.index().departed.contains_key(peer))
    }

    /// Whether a volume is the current one for its name. Otherwise it has been released.
    pub(crate) fn volume_counts(&self, owner: &PeerId, volume: &Volume) -> bool {
        self.holder(&volume.name).is_some_and(|(holder, held)| (holder, held.id) == (*owner, volume.id))
    }

    /// Why a machine cannot run tasks with these volumes, or `None` if it can. Each item is a name and whether the
    /// volume must already exist.
    pub(in crate::brain) fn astray(
        &self,
        peer: &PeerId,
        volumes: impl Iterator<Item = (String, bool)>,
    ) -> Option<DeclineReason> {
        for (name, is_external) in volumes {
            let on = match self.holder(&name) {
                _ if self.is_awaited(&name) => None,
                _ if self.transit_of(&name).is_some() => {
                    self.transit_of(&name).map(|transit| self.state.machine_name(&transit.to))
                }
                Some((holder, _)) if holder != *peer => Some(self.state.machine_name(&holder)),
                None if is_external => None,
                _ => continue,
            };
            return Some(DeclineReason::Volume { volume: unqualify(&name).1.into(), on });
        }
        None
    }

    /// Whether a claim runs on a machine that does not hold its service's volumes.
    pub(in crate::brain) fn is_away_from_volumes(&self, owner: &PeerId, claim: &Claim) -> bool {
        let document = self.state.documents().get(&claim.task.app);
        let service = document.and_then(|document| document.spec.services.get(&claim.task.service));
        let current = |service: &&ServiceSpec| service.revision() == claim.revision;
        let service = service.filter(|service| service.container.mounts.has_named()).filter(current);
        service.is_some_and(|service| {
            let mounts = &service.container.mounts;
            let mut names = mounts.names(&claim.task.app).chain(mounts.replica_names(&claim.task, None));
            names.any(|(name, _)| self.holder(&name).is_some_and(|(holder, _)| holder != *owner))
        })
    }

    /// Limits `missing` to the slots that may be placed now. One task creates a new volume, and all others wait until
    /// its machine is known. That includes tasks of other apps, which may have other stewards.
    pub(in crate::brain) fn with_volumes(
        &mut self,
        app: &AppId,
        spec: &AppSpec,
        service: &str,
        missing: &mut Vec<Slot>,
    ) {
        let names = |app: &AppId, spec: &ServiceSpec| {
            spec.container.mounts.names(app).map(|(name, _)| name).collect::<Vec<String>>()
        };
        let Some(wanted) = spec.services.get(service) else { return };
        if names(app, wanted).iter().any(|name| self.is_awaited(name)) {
            return missing.clear();
        }
        if names(app, wanted).iter().any(|name| self.transit_of(name).is_some()) {
            self.steward.reconcile_by(app, self.cx.now().ms + VOLUME_RECHECK_MS);
            return missing.clear();
        }
        let new: Vec<String> = names(app, wanted).into_iter().filter(|name| self.holder(name).is_none()).collect();
        if new.is_empty() || self.cx.has(InjectedBug::ForgetVolumes) {
            return;
        }
        let makes = |(app, service): (&AppId, &String)| {
            let spec = self.state.documents().get(app).and_then(|document| document.spec.services.get(service));
            spec.is_some_and(|spec| names(app, spec).iter().any(|name| new.contains(name)))
        };
        let is_made = self.steward.placing().any(makes);
        let wait_ms = match self.volume_creator(&new) {
            _ if is_made => VOLUME_RECHECK_MS,
            None => 0,
            Some(first) if first == *app => self.awaited_ms(app, CONCURRENT_DEPLOY_MS),
            Some(_) => self.awaited_ms(app, CREATOR_WAIT_MS),
        };
        missing.truncate(if wait_ms > 0 { 0 } else { 1 });
        if wait_ms > 0 {
            self.steward.reconcile_by(app, self.cx.now().ms + wait_ms);
        }
    }

    /// The app that creates these shared volumes. `None` if all of them are private to one app.
    fn volume_creator(&self, names: &[String]) -> Option<AppId> {
        let shared = |name: &&String| !name.contains('/');
        let shared: Vec<&String> = names.iter().filter(shared).collect();
        if shared.is_empty() {
            return None;
        }
        let living = self.state.documents().iter().filter(|(_, document)| !document.deleted);
        let uses = |app: &AppId, spec: &AppSpec| {
            let services = spec.services.values().filter(|service| service.replicas > 0);
            services.flat_map(|service| service.container.mounts.names(app)).any(|(name, _)| shared.contains(&&name))
        };
        living.filter(|(app, document)| uses(app, &document.spec)).map(|(app, _)| app).min().cloned()
    }

    /// How much of `all_ms` an app must still wait before it creates a shared volume, in ms.
    fn awaited_ms(&mut self, app: &AppId, all_ms: u64) -> u64 {
        let now = self.cx.now().ms;
        self.resources.awaiting_volume.retain(|app, _| self.steward.has_app(app));
        let since = *self.resources.awaiting_volume.entry(app.clone()).or_insert(now);
        since.saturating_add(all_ms).saturating_sub(now)
    }

    /// This machine's volumes with these stored names, created if necessary. `None` if one cannot be created.
    pub(in crate::brain) fn own_volumes(&mut self, names: Vec<(String, bool)>) -> Option<BTreeMap<String, VolumeId>> {
        let me = self.cx.me();
        let mut volumes = BTreeMap::new();
        for (name, _) in names {
            let id = match self.state.index().volumes.holder(&name, |peer| *peer != me) {
                Some((_, held)) => held.id,
                None => self.make_volume(&name)?.id,
            };
            volumes.insert(name, id);
        }
        Some(volumes)
    }

    /// Creates a volume on this machine. Returns `None` if the machine is at its limit.
    fn make_volume(&mut self, name: &str) -> Option<Volume> {
        if self.volume_room(unqualify(name).0) == 0 {
            return None;
        }
        let volume =
            Volume { id: VolumeId(self.cx.draw16()), name: name.into(), made_at: self.cx.now().wall, given_up: false };
        self.write_volume(&volume);
        self.note_volume(name, &format!("was created{}", self.requests.by_user()));
        Some(volume)
    }

    pub(in crate::brain) fn write_volume(&mut self, volume: &Volume) {
        let value = encode(volume);
        self.read_own(Kind::VOLUME, &volume.id.hex(), Some(&value));
        self.cx.write(Kind::VOLUME, &volume.id.hex(), Some(value), Urgency::Now);
    }

    /// Deletes the records of one of this machine's volumes.
    pub(in crate::brain) fn erase_volume(&mut self, id: &VolumeId) {
        self.write_and_read(Kind::VOLUME, &id.hex(), None, Urgency::Now);
        self.set_volume_size(*id, 0);
    }

    pub(in crate::brain) fn volumes_changed(&mut self) {
        self.dirty.mark_volumes();
        self.dirty.notify_machines();
        self.steward.capacity_changed();
    }

    /// Releases this machine's superseded volumes, and drops the release records that their holder has acted on.
    pub(in crate::brain) fn volumes_tick(&mut self) {
        if !self.dirty.take_volumes() {
            return;
        }
        let me = self.cx.me();
        let own: Vec<Volume> = self.state.index().volumes.of(&me).filter(|volume| !volume.given_up).cloned().collect();
        for volume in own {
            let holder = self.holder(&volume.name).map(|(holder, held)| (holder, held.id));
            let why = match holder {
                Some((_, id)) if id == volume.id => continue,
                _ if self.cx.has(InjectedBug::ForgetVolumes) => continue,
                // Its copy has taken the name, and the move deletes it.
                _ if self.move_of(&volume.id).is_some_and(|(_, one)| !one.phase.is_reversible()) => continue,
                Some((holder, _)) if self.state.index().volumes.counts(&volume) => {
                    format!("{} created it first during a network partition", self.state.machine_name(&holder))
                }
                _ => "a user released it while this machine was unreachable".into(),
            };
            let (namespace, name) = unqualify(&volume.name);
            let text = format!(
                "is no longer in use: {why}. Its data stays on this machine until you run `{} volume rm {name} \
                 --machine {}`",
                cli_for(namespace),
                self.state.machine_name(&me)
            );
            self.note_volume(&volume.name, &text);
            self.write_volume(&Volume { given_up: true, ..volume });
        }
        self.stop_released_volume_users();
        for id in self.state.index().volumes.settled(&me) {
            self.read_own(Kind::RELEASE, &id.hex(), None);
            self.cx.write(Kind::RELEASE, &id.hex(), None, Urgency::Ordinary);
        }
    }

    /// Stops the tasks that use a released volume, because their writes would never be read. They are then placed with
    /// the current volume.
    fn stop_released_volume_users(&mut self) {
        let given_up: BTreeSet<VolumeId> = self
            .state
            .index()
            .volumes
            .of(&self.cx.me())
            .filter(|volume| volume.given_up)
            .map(|volume| volume.id)
            .collect();
        if given_up.is_empty() || self.cx.has(InjectedBug::ForgetVolumes) {
            return;
        }
        let uses = |mine: &&LocalClaim| {
            let spec = mine.spec.as_ref().filter(|_| !mine.claim.state.has_ended());
            spec.is_some_and(|spec| spec.volumes.values().any(|volume| given_up.contains(volume)))
        };
        let doomed: Vec<ClaimId> = self.agent.bidder().claims.values().filter(uses).map(|mine| mine.claim.id).collect();
        doomed.into_iter().for_each(|claim| self.stop_claim(claim, StopReason::GivenUp));
    }

    /// Creates a volume on this machine, unless it is already here.
    pub(in crate::brain) fn volume_make(
        &mut self,
        request: u64,
        namespace: &str,
        name: &str,
    ) -> Result<(), RequestError> {
        if let Some(fault) = whole_name_fault(name) {
            return Err(RequestError::Invalid(fault));
        }
        if self.state.index().namespaces.get(namespace).is_none() {
            return Err(RequestError::NotFound(format!("namespace {namespace}")));
        }
        let stored = qualify(namespace, name);
        if let Some(target) = self.transit_of(&stored).map(|transit| self.state.machine_name(&transit.to)) {
            return Err(RequestError::Denied(format!("volume {name} is moving to {target}")));
        }
        let volume = match self.holder(&stored).map(|(holder, volume)| (holder, volume.clone())) {
            Some((holder, volume)) if holder == self.cx.me() => volume,
            Some((holder, _)) => {
                return Err(RequestError::Denied(format!(
                    "volume {name} already exists on {}",
                    self.state.machine_name(&holder)
                )));
            }
            None => {
                let full = || {
                    RequestError::Denied(format!(
                        "cannot exceed the limit of {}; remove one or use another machine",
                        volume_limit(namespace)
                    ))
                };
                self.make_volume(&stored).ok_or_else(full)?
            }
        };
        self.cx.reply_when_durable(request, Reply::Volume(volume));
        Ok(())
    }

    /// Removes an unused volume from this machine. With `force`, it is removed even if an app refers to it.
    pub(in crate::brain) fn volume_remove(
        &mut self,
        request: u64,
        namespace: &str,
        id: &VolumeId,
        force: bool,
    ) -> Result<(), RequestError> {
        let found = self.state.index().volumes.of(&self.cx.me()).find(|volume| volume.id == *id).cloned();
        let found = found.filter(|volume| unqualify(&volume.name).0 == namespace);
        let volume = found.ok_or_else(|| RequestError::NotFound(format!("volume {} on this machine", id.hex())))?;
        let name = unqualify(&volume.name).1;
        if let Some((_, record)) = self.move_of(id) {
            let target = self.state.machine_name(&record.to);
            return Err(RequestError::Denied(format!("volume {name} is moving to {target}")));
        }
        if let Some(claim) = self.user_of(id) {
            let task = &self.agent.bidder().claims[&claim].claim.task;
            return Err(RequestError::Denied(format!("volume {name} is in use by {task}; stop that task first")));
        }
        if !force
            && self.volume_counts(&self.cx.me(), &volume)
            && let services = self.state.services_with(&volume.name)
            && !services.is_empty()
        {
            let service = crate::api::listed(services);
            let hint = "remove that service first, or use --force";
            return Err(RequestError::Denied(format!("volume {name} is referenced by {service}; {hint}")));
        }
        self.erase_volume(id);
        self.note_volume(&volume.name, &format!("was removed{}", self.requests.by_user()));
        self.cx.reply_when_durable(request, Reply::Volume(volume));
        Ok(())
    }

    /// A live claim that uses a volume.
    pub(crate) fn user_of(&self, id: &VolumeId) -> Option<ClaimId> {
        let live = self.agent.bidder().claims.values().filter(|mine| !mine.claim.state.has_ended());
        let uses = |spec: &crate::model::TaskSpec| spec.volumes.values().any(|used| used == id);
        live.filter(|mine| mine.spec.as_ref().is_some_and(|spec| uses(spec))).map(|mine| mine.claim.id).next()
    }

    /// Releases a volume whose machine is unreachable. The next task that uses the name starts with an empty volume.
    /// For a volume that awaits its data after a restore, this only ends the wait.
    pub(in crate::brain) fn volume_release(
        &mut self,
        request: u64,
        namespace: &str,
        name: &str,
    ) -> Result<(), RequestError> {
        let stored = qualify(namespace, name);
        if self.settle_awaited(&stored) {
            self.cx.reply_when_durable(request, Reply::Done);
            return Ok(());
        }
        let held = self.holder(&stored).map(|(holder, volume)| (holder, volume.id));
        let (holder, id) = held.ok_or_else(|| RequestError::NotFound(format!("volume {name}")))?;
        let machine = self.state.machine_name(&holder);
        if self.cluster.members().state(&holder) <= State::Suspect {
            let cli = cli_for(namespace);
            let hint = format!("remove it with `{cli} volume rm {name}`, or save it with `{cli} volume backup {name}`");
            return Err(RequestError::Denied(format!(
                "cannot release volume {name}: it is on {machine}, which is up; {hint}"
            )));
        }
        let released = Released { id, name: stored.clone(), holder, at: self.cx.now().wall };
        let value = encode(&released);
        self.read_own(Kind::RELEASE, &id.hex(), Some(&value));
        self.cx.write(Kind::RELEASE, &id.hex(), Some(value), Urgency::Now);
        self.note_volume(&stored, &format!("on {machine} was released{}", self.requests.by_user()));
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }
}
