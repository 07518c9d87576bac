//! Lookups in the replicated state that several components and the views share.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::State;
use crate::base::codec::decode;
use crate::base::ids::{AppId, ChangeId, KeyId, PeerId, TaskId};
use crate::ledger::Document;
use crate::ledger::floor::ProtocolFloor;
use crate::ledger::index::Slots;
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::model::hardware::HardwareRecord;
use crate::model::rollout::Progress;
use crate::model::{Mode, ServiceSpec};
use crate::steward::array;
use crate::wire::PROTOCOL_POOL;

/// The maximum number of machines that one message names.
const NAMES_MAX: usize = 10;

impl State {
    /// A machine's name, or its peer id if it has no record.
    pub(crate) fn machine_name(&self, peer: &PeerId) -> String {
        self.index.machines.get(peer).map_or_else(|| peer.to_string(), |machine| machine.name.clone())
    }

    /// The names of some machines in alphabetical order, as a list for a message.
    pub(crate) fn machine_names(&self, peers: &[PeerId]) -> String {
        let mut names: Vec<String> = peers.iter().map(|peer| self.machine_name(peer)).collect();
        names.sort();
        match names.split_at(names.len().min(NAMES_MAX)) {
            (all, []) => all.join(", "),
            (first, rest) => format!("{} and {} more", first.join(", "), rest.len()),
        }
    }

    /// Whether a peer has published that it supports a protocol version.
    pub(crate) fn supports(&self, peer: &PeerId, protocol: u32) -> bool {
        self.index.machines.get(peer).is_some_and(|machine| machine.protocol >= protocol)
    }

    /// Why a machine cannot store copies of block volumes, if it cannot.
    pub(crate) fn lacks_copy_support(&self, peer: &PeerId) -> Option<&str> {
        let upgrade = || (!self.supports(peer, PROTOCOL_POOL)).then_some("its peer needs an upgrade");
        self.index.volumes.copies.unsupported(peer).or_else(upgrade)
    }

    /// Why a machine cannot mount block volumes, if it has said so. Its copies can still follow a primary and be the
    /// source of a resync.
    pub(crate) fn mount_obstacle(&self, peer: &PeerId) -> Option<&str> {
        self.index.volumes.copies.unsupported(peer)
    }

    pub(crate) fn can_mount(&self, peer: &PeerId) -> bool {
        self.mount_obstacle(peer).is_none()
    }

    /// The members that do not support a protocol version, including those that are down.
    pub(crate) fn older_than(&self, protocol: u32) -> Vec<PeerId> {
        let members = self.index.machines.keys().filter(|peer| !self.index.departed.contains_key(*peer));
        members.filter(|peer| !self.supports(peer, protocol)).copied().collect()
    }

    /// The error for a feature that needs `protocol`, if any member does not support that version.
    pub(crate) fn older_members_refusal(&self, protocol: u32, feature: &str) -> Option<String> {
        let older = self.older_than(protocol);
        (!older.is_empty()).then(|| {
            format!(
                "{feature} needs protocol {protocol} on every machine; upgrade rialtod on {}, or remove the machine \
                 with `rialto machine rm`",
                self.machine_names(&older)
            )
        })
    }

    /// The lowest protocol version that a joining peer must support, if a feature has set one.
    pub(crate) fn floor(&self) -> Option<&ProtocolFloor> {
        self.floor.as_ref()
    }

    /// The sequence number through which this peer holds every record that `owner` wrote.
    pub(in crate::brain) fn complete(&self, owner: &PeerId) -> u64 {
        self.ledger.owner(owner).map_or(0, |held| held.complete)
    }

    /// The addresses that a peer advertises.
    pub(in crate::brain) fn addresses(&self, peer: &PeerId) -> Vec<String> {
        self.index.machines.get(peer).map_or_else(Vec::new, |machine| machine.addresses.clone())
    }

    /// A machine's first address, without the port.
    pub(crate) fn address_of(&self, peer: &PeerId) -> Option<String> {
        let address = self.index.machines.get(peer)?.addresses.first()?;
        let host = address.rsplit_once(':').map_or(address.as_str(), |(host, _)| host);
        Some(host.trim_start_matches('[').trim_end_matches(']').to_string())
    }

    /// The live generation of the app with this name, if there is one.
    pub(crate) fn app_named(&self, namespace: &str, name: &str) -> Option<&AppId> {
        self.generations_of(namespace, name)
            .rfind(|app| self.documents.get(app).is_some_and(|doc| !doc.deleted && !doc.is_empty()))
    }

    pub(in crate::brain) fn generations_of(
        &self,
        namespace: &str,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = &AppId> {
        let id = |generation| AppId { namespace: namespace.into(), name: name.into(), generation };
        self.documents.range(id(0)..=id(u32::MAX)).map(|(app, _)| app)
    }

    /// Whether a change with this id exists, written by any peer.
    pub(crate) fn is_made(&self, app: &AppId, change: &ChangeId) -> bool {
        self.index.has_change(app, &RecordKey { kind: Kind::CHANGE, id: change.hex().into() })
    }

    /// The current specification of a service, unless it or its app was removed.
    pub(crate) fn desired_service(&self, app: &AppId, service: &str) -> Option<&ServiceSpec> {
        self.documents.get(app).filter(|document| !document.deleted)?.spec.services.get(service)
    }

    /// A service's rollout progress, from the latest report of any steward.
    pub(crate) fn progress_of(&self, app: &AppId, service: &str) -> Option<Progress> {
        let records = self.index.stewardships.get(app)?.values();
        let held = records.filter_map(|record| record.rollouts.get(service));
        held.max_by_key(|progress| progress.turn).cloned()
    }

    /// The time up to which every scheduled run of a service is settled, in ms since the Unix epoch.
    pub(crate) fn cursor(&self, document: &Document, service: &str) -> u64 {
        let records = self.index.stewardships.get(&document.app).into_iter().flat_map(|all| all.values());
        let all = records.map(|record| &record.cursors).chain([&document.cursors]);
        all.filter_map(|cursors| cursors.get(service)).copied().max().unwrap_or(0)
    }

    /// The chain of admissions from the founder's to a peer's. `None` until all of them are durable here.
    pub(crate) fn chain_of(&self, peer: &PeerId) -> Option<Vec<Arc<Stored>>> {
        let mut chain = Vec::new();
        let mut peer = *peer;
        for _ in 0..=self.index.admissions.len() {
            let (by, _) = self.index.admissions.get(&peer)?;
            let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
            chain.push(self.ledger.get(by, &key)?.clone());
            if *by == peer {
                chain.reverse();
                return Some(chain);
            }
            peer = *by;
        }
        None
    }

    /// Whether any known claim of an app has not ended.
    pub(in crate::brain) fn may_run(&self, app: &AppId) -> bool {
        let lives = |slots: &Slots| slots.values().flatten().any(|entry| !entry.claim.state.has_ended());
        self.index.claims.get(app).is_some_and(|held| held.values().any(lives))
    }

    /// The peers that may read secrets.
    pub(crate) fn readers(&self) -> BTreeSet<PeerId> {
        let departed = &self.index.departed;
        self.index.admissions.keys().filter(|peer| !departed.contains_key(*peer)).copied().collect()
    }

    /// The key for sealing new secrets. At least one member can open it.
    pub(crate) fn current_key(&self) -> Option<KeyId> {
        self.index.secrets.current(&self.readers())
    }

    /// The services of live apps that refer to a volume and have replicas, as `app/service`.
    pub(crate) fn services_with(&self, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        for (app, document) in self.apps_naming_volume(name).into_iter().filter(|(_, document)| !document.deleted) {
            for (service, spec) in document.spec.services.iter().filter(|(_, spec)| spec.replicas > 0) {
                if self.mounts_volume((app, service, spec), spec.replicas, name) {
                    found.push(format!("{}/{service}", app.name));
                }
            }
        }
        found
    }

    /// The deployed services without replicas that mount the volume with this stored name once they are started.
    pub(crate) fn stopped_services_with(&self, name: &str) -> Vec<String> {
        let mut found = Vec::new();
        let documents = self.apps_naming_volume(name).into_iter();
        for (app, document) in documents.filter(|(_, document)| !document.deleted && !document.spec.single_run) {
            for (service, spec) in document.spec.services.iter().filter(|(_, spec)| spec.replicas == 0) {
                if !app.is_framework() && self.mounts_volume((app, service, spec), u32::MAX, name) {
                    found.push(format!("{}/{service}", app.name));
                }
            }
        }
        found
    }

    /// Whether a service mounts the volume with this stored name when it has `replicas` replicas.
    pub(crate) fn mounts_volume(
        &self,
        (app, service, spec): (&AppId, &str, &ServiceSpec),
        replicas: u32,
        volume: &str,
    ) -> bool {
        let mounts = &spec.container.mounts;
        if !mounts.has_per_replica() {
            return mounts.names(app).any(|(name, _)| name == volume);
        }
        !self.slots_mounting((app, service, spec), replicas, volume).is_empty()
    }

    /// The slots up to `replicas` that have the volume with this stored name as their own. For a volume that all
    /// replicas share, it returns at least the first slot.
    pub(crate) fn slots_mounting(
        &self,
        (app, service, spec): (&AppId, &str, &ServiceSpec),
        replicas: u32,
        volume: &str,
    ) -> Vec<String> {
        let mounts = &spec.container.mounts;
        let holder = self.index.volumes.holder(volume, |peer| self.index.departed.contains_key(peer));
        let machine = holder.map(|(peer, _)| self.machine_name(&peer)).unwrap_or_default();
        // A slot is a part of its volume's name, so the numbers in that name are the only ones to try.
        let slots: BTreeSet<String> = match spec.mode {
            Mode::Global => [machine.clone()].into(),
            Mode::Replicated => {
                let runs = volume.split(|c: char| !c.is_ascii_digit());
                let tails = runs.flat_map(|run| (0..run.len()).map(move |start| &run[start..]));
                let parts = tails.flat_map(|tail| (1..=tail.len()).map(move |end| &tail[..end]));
                parts.chain(["1"]).filter(|slot| array::is_own(slot, replicas)).map(Into::into).collect()
            }
        };
        let mounts_it = |slot: &String| {
            let task = TaskId { app: app.clone(), service: service.into(), slot: slot.clone() };
            mounts.task_names(&task, &machine).iter().any(|(name, _)| name == volume)
        };
        slots.into_iter().filter(mounts_it).collect()
    }

    pub(in crate::brain) fn is_switched_off(&self, peer: &PeerId) -> bool {
        self.index.machines.get(peer).is_some_and(|machine| machine.switched_off)
    }

    pub(in crate::brain) fn is_gone(&self, app: &AppId) -> bool {
        self.documents.get(app).is_some_and(|document| document.deleted)
    }

    /// The hardware record of a machine, as far as it is durable.
    pub(crate) fn hardware_of(&self, peer: &PeerId) -> Option<HardwareRecord> {
        let stored = self.ledger.get(peer, &RecordKey { kind: Kind::HARDWARE, id: "".into() })?;
        decode(stored.record.value.as_deref()?).ok()
    }

    /// How often a namespace of this name has been removed.
    pub(crate) fn incarnation(&self, namespace: &str) -> u32 {
        self.index.namespaces.record(namespace).map_or(0, |record| record.namespace.incarnation)
    }

    /// Whether a volume still awaits its data.
    pub(in crate::brain) fn is_awaited(&self, volume: &str) -> bool {
        self.index.volumes.awaited.get(volume).is_some()
    }

    pub(crate) fn is_draining(&self, peer: &PeerId) -> bool {
        self.index.machines.get(peer).is_some_and(|machine| machine.draining)
    }
}
