//! Applies records: decodes each kind, updates the index and the documents, and notifies other components.
//!
//! A value that cannot be decoded is reported, and the last good value stays in force.

use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::State;
use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, ClusterId, KeyId, PeerId, VolumeId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::brain::steward::SETTLE_MS;
use crate::effect::BadInput;
use crate::ledger::document::DocumentError;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::index::namespaces::NamespaceRecord;
use crate::ledger::index::{Admission, DecodedValue, Departure, Image, Stewardship, SuspicionRecord};
use crate::ledger::record::{Kind, Record, RecordKey, Stored};
use crate::ledger::{ChangeValue, Document};
use crate::model::event_log::{EVENTS_MAX, EventRecord, LogName};
use crate::model::listeners::Listeners;
use crate::model::namespace::stored_fault;
use crate::model::secret::{Seal, Secret};
use crate::model::volume::{Released, whole_name_fault};
use crate::model::{Machine, Volume};
use crate::wire::PROTOCOL_MIN;

/// The value of a record being applied: a deletion, bytes that this peer is about to write, or a stored record with its
/// cached decoding.
#[derive(Clone, Copy, Debug)]
pub(in crate::brain) enum Value<'a> {
    Gone,
    Own(&'a [u8]),
    Stored(&'a Stored),
}

impl<'a> Value<'a> {
    fn bytes(self) -> Option<&'a [u8]> {
        match self {
            Value::Gone => None,
            Value::Own(bytes) => Some(bytes),
            Value::Stored(stored) => stored.record.value.as_deref(),
        }
    }

    pub(super) fn reading(self, kind: Kind) -> DecodedValue {
        match self {
            Value::Gone => DecodedValue::Gone,
            Value::Own(bytes) => DecodedValue::of_value(kind, bytes),
            Value::Stored(stored) => stored.reading().clone(),
        }
    }
}

/// The app that a change record's value belongs to.
pub(in crate::brain) fn app_of_change(value: &[u8]) -> Option<AppId> {
    decode::<ChangeValue>(value).ok().map(|change| change.app)
}

impl State {
    /// Writes the founder's own admission, once.
    pub(in crate::brain) fn found(&mut self, cx: &mut Context) {
        let Some(nonce) = cx.config().founding else { return };
        if self.ledger.is_admitted(&cx.me()) {
            return;
        }
        let admission = Admission {
            peer: cx.me(),
            cluster: cx.config().cluster,
            invitation: None,
            nonce: Some(nonce),
            at: cx.now().wall,
        };
        cx.write(Kind::ADMISSION, &cx.me().hex(), Some(encode(&admission)), Urgency::Now);
        self.ledger.admit(cx.me());
        self.index.admission(cx.me(), admission);
    }

    /// Whether a change obtained by anti-entropy is too recent to need a settling period. Any reaction to it by other
    /// peers is more recent still. The age is measured on the author's clock, because this peer's clock may be wrong.
    fn is_young(&self, cx: &Context, owner: &PeerId, value: Value<'_>) -> bool {
        let (Value::Stored(stored), Some(heard)) = (value, self.index.vitals.get(owner)) else { return false };
        heard.wall(cx.now().ms).saturating_sub(stored.record.stamp) < SETTLE_MS
    }
}

impl Brain {
    /// Whether an admission makes its peer a member. Either an admitted peer wrote it, or it is the founder's own and
    /// the cluster id proves that.
    pub(super) fn counts(&self, owner: PeerId, admission: &Admission) -> bool {
        self.is_valid_admission(&owner, admission) && (admission.peer == owner || self.state.ledger.is_admitted(&owner))
    }

    /// Whether an admission is valid, provided that `owner` is a member. Only the founder may admit itself.
    fn is_valid_admission(&self, owner: &PeerId, admission: &Admission) -> bool {
        let is_proved = match &admission.nonce {
            Some(nonce) => admission.peer == *owner && ClusterId::of_founder(owner, nonce) == self.cx.config().cluster,
            None => admission.peer != *owner,
        };
        admission.cluster == self.cx.config().cluster && is_proved
    }

    /// Whether a record leaves all memberships intact. An admission record is permanent. An invalid one could only
    /// overwrite a valid one, which peers that start or join later would then miss.
    pub(in crate::brain) fn preserves_admissions(&self, record: &Record) -> bool {
        let is_valid_admission = |value: &[u8]| {
            let admission = decode::<Admission>(value);
            admission.is_ok_and(|one| *record.key.id == *one.peer.hex() && self.is_valid_admission(&record.owner, &one))
        };
        record.key.kind != Kind::ADMISSION || record.value.as_deref().is_some_and(is_valid_admission)
    }

    /// Applies one record of an admitted owner.
    pub(in crate::brain) fn read(&mut self, owner: PeerId, key: &RecordKey, value: Value<'_>, from: Option<PeerId>) {
        match key.kind {
            Kind::MACHINE => match value.reading(Kind::MACHINE) {
                DecodedValue::Machine(machine) => {
                    let is_relief = self.cluster.members().is_relief(&owner, machine.life);
                    // The mesh gets the whole member list each time, so skip it for drains and refutations.
                    if self.state.addresses(&owner) != machine.addresses {
                        self.dirty.mark_members();
                    }
                    self.state.index.machine(owner, machine);
                    self.member_read(owner);
                    self.steward.capacity_changed();
                    if is_relief {
                        self.gossip.forward_liveness(&mut self.cx, &self.state, owner, key, from);
                    }
                }
                DecodedValue::Gone => {}
                _ => self.cx.report(Some(owner), BadInput::Unreadable),
            },
            Kind::HARDWARE => self.read_hardware(owner),
            Kind::LISTENERS => self.read_listeners(owner, value.bytes()),
            Kind::OVERFLOW => self.read_overflow(owner, value.bytes()),
            Kind::CLAIM => self.read_claim(owner, &key.id, value),
            Kind::BUNDLE => self.read_bundle(owner, &key.id, value.bytes()),
            Kind::JOURNAL => self.read_segment(owner, &key.id, value.bytes()),
            Kind::RECEIPT => self.read_receipt(owner, &key.id, value.bytes()),
            Kind::VERDICT => {
                if let Some(verdict) = self.typed::<SuspicionRecord>(owner, value.bytes()) {
                    let is_charge = self.cluster.members().is_charge(&verdict.subject, verdict.life);
                    self.cluster.record_suspicion(self.cx.now(), &owner, &verdict.subject, verdict.life);
                    if is_charge {
                        self.gossip.forward_liveness(&mut self.cx, &self.state, owner, key, from);
                    }
                }
            }
            Kind::FLOOR => {
                let floor = self.typed(owner, value.bytes());
                self.state.floor = self.state.floor.take().max(floor);
            }
            Kind::CHANGE => self.read_change(owner, key, value),
            Kind::EVICTION => self.read_eviction(owner, &key.id, value.bytes()),
            Kind::STEWARDSHIP => self.read_stewardship(owner, &key.id, value.bytes()),
            Kind::ADMISSION => self.read_admission(owner, value.bytes(), from),
            Kind::DEPARTURE => self.read_departure(owner, value.bytes()),
            Kind::INVITATION | Kind::REVOCATION | Kind::CUTOFF => self.read_invitation(owner, key, value.bytes()),
            Kind::NAMESPACE => self.read_namespace(owner, &key.id, value.bytes()),
            Kind::TOKEN => self.read_token(owner, &key.id, value.bytes()),
            Kind::TOKEN_REVOCATION => self.read_token_revocation(owner, &key.id, value.bytes()),
            Kind::IMAGE => self.read_image(owner, &key.id, value.bytes()),
            Kind::SHORTAGE => self.read_shortage(owner, &key.id, value.bytes().is_some()),
            Kind::VOLUME => self.read_volume(owner, &key.id, value.bytes()),
            Kind::VOLUME_SIZE => self.read_volume_size(owner, &key.id, value.bytes()),
            Kind::VOLUME_MOVE => self.read_move(owner, &key.id, value.bytes()),
            Kind::ARRIVAL => self.read_arrival(owner, &key.id, value.bytes()),
            Kind::RELEASE => self.read_release(owner, &key.id, value.bytes()),
            Kind::AWAITED_VOLUME => self.read_awaited(owner, &key.id, value.bytes()),
            Kind::SECRET => {
                self.read_secret(owner, &key.id, value.bytes());
                self.steward.retry_failed_preparations(self.cx.now().ms);
            }
            Kind::SEAL => self.read_seal(owner, &key.id, value.bytes()),
            Kind::EVENT => match value.reading(Kind::EVENT) {
                DecodedValue::Event(happening) => self.read_event(owner, &key.id, Some(happening)),
                DecodedValue::Gone => self.read_event(owner, &key.id, None),
                _ => {
                    self.cx.report(Some(owner), BadInput::Unreadable);
                    self.read_event(owner, &key.id, None);
                }
            },
            // Kinds from later versions are stored and forwarded, but not applied.
            _ => {}
        }
    }

    /// Applies one of this peer's records as it is written, before it is durable.
    pub(in crate::brain) fn read_own(&mut self, kind: Kind, id: &str, value: Option<&[u8]>) {
        let key = RecordKey { kind, id: id.into() };
        self.read(self.cx.me(), &key, value.map_or(Value::Gone, Value::Own), None);
    }

    /// Applies the removal of a peer. If its key was stolen, its records after the given sequence number are discarded.
    fn read_departure(&mut self, owner: PeerId, value: Option<&[u8]>) {
        let Some(departure) = self.typed::<Departure>(owner, value) else { return };
        let peer = departure.peer;
        self.cluster.record_departure(self.cx.now(), &peer);
        self.forfeit_rights(owner, peer);
        self.cluster.admissions_changed();
        // Images can no longer be fetched from that machine.
        self.state.index.images.retain(|_, machines| {
            machines.remove(&peer);
            !machines.is_empty()
        });
        if let Some(last) = self.state.index.departure(&departure) {
            for one in self.state.ledger.cut(&peer, last) {
                self.cx.store(one.deletion());
                if one.record.key.kind == Kind::CHANGE
                    && let Some(app) = one.record.value.as_deref().and_then(app_of_change)
                {
                    self.state.index.no_change(&app, peer, &one.record.key);
                }
                self.read(peer, &one.record.key, Value::Gone, None);
            }
            self.cx.store_all(self.state.ledger.numbers(&peer));
        }
        self.dirty.mark_subnets();
        self.dirty.mark_volumes();
        if peer == self.cx.me() {
            self.stop_everything();
        }
        self.dirty.mark_members();
        self.dirty.notify_machines();
    }

    /// Decodes a value. Reports its owner if it cannot be decoded.
    pub(super) fn typed<T: DeserializeOwned>(&mut self, owner: PeerId, value: Option<&[u8]>) -> Option<T> {
        let read = decode(value?);
        if read.is_err() {
            self.cx.report(Some(owner), BadInput::Unreadable);
        }
        read.ok()
    }

    fn read_namespace(&mut self, owner: PeerId, name: &str, value: Option<&[u8]>) {
        let record = value.and_then(|value| decode::<NamespaceRecord>(value).ok());
        let record = record.filter(|record| record.namespace.name == name && record.namespace.fault().is_none());
        if value.is_some() && record.is_none() {
            return self.cx.report(Some(owner), BadInput::Unreadable);
        }
        Arc::make_mut(&mut self.state.index.namespaces).apply(owner, name, record);
        self.namespace_changed(name);
    }

    fn read_listeners(&mut self, owner: PeerId, value: Option<&[u8]>) {
        let read = self.typed::<Listeners>(owner, value);
        let all = Arc::make_mut(&mut self.state.index.listeners);
        match read {
            Some(listeners) => all.insert(owner, listeners.bounded()),
            None => all.remove(&owner),
        };
        self.dirty.notify_machines();
    }

    fn read_overflow(&mut self, owner: PeerId, value: Option<&[u8]>) {
        match self.typed(owner, value) {
            Some(setting) => Arc::make_mut(&mut self.state.index.overflows).insert(owner, setting),
            None if value.is_none() => Arc::make_mut(&mut self.state.index.overflows).remove(&owner),
            None => return,
        };
        self.dirty.mark_subnets();
        self.dirty.notify_machines();
    }

    fn read_change(&mut self, owner: PeerId, key: &RecordKey, value: Value<'_>) {
        let is_old = self.state.syncing && !self.state.is_young(&self.cx, &owner, value);
        let Some(change) = self.typed::<ChangeValue>(owner, value.bytes()) else { return };
        if change.app.is_framework() {
            return self.cx.report(Some(owner), BadInput::Inapplicable);
        }
        if !self.state.record_change(&change.app, owner, key.clone()) {
            return;
        }
        if self.state.is_evicted(&change.app) {
            return self.evict_document(change.app);
        }
        let stored = if let Value::Stored(stored) = value { Some(stored) } else { None };
        match self.state.change_document(&change, stored) {
            Ok(true) => {
                if is_old {
                    self.steward.mark_synced(&change.app);
                }
                self.document_changed(change.app);
            }
            Ok(false) => {}
            Err(DocumentError::Unreadable(_) | DocumentError::Inapplicable(_)) => {
                // An invalid change must not create an app.
                let empty = |document: &Arc<Document>| document.is_empty() && !document.has_waiting();
                if self.state.documents.get(&change.app).is_some_and(empty) {
                    self.state.remove_document(&change.app);
                }
                self.cx.report(Some(owner), BadInput::Inapplicable);
            }
        }
    }

    fn read_stewardship(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        if value.is_none() {
            AppId::from_text(id).into_iter().for_each(|app| self.state.index.no_stewardship(owner, &app));
        }
        let Some((app, stewardship)) = self.typed::<(AppId, Stewardship)>(owner, value) else { return };
        self.state.index.stewardship(owner, app.clone(), stewardship);
        self.dirty.notify_app(app);
    }

    fn read_admission(&mut self, owner: PeerId, value: Option<&[u8]>, from: Option<PeerId>) {
        let Some(admission) = self.typed::<Admission>(owner, value) else { return };
        if !self.counts(owner, &admission) {
            return self.cx.report(Some(owner), BadInput::Unadmitted);
        }
        let peer = admission.peer;
        self.state.index.admission(owner, admission);
        self.cluster.links_stale();
        self.cluster.admissions_changed();
        if self.state.ledger.admit(peer) {
            self.dirty.mark_members();
            // The disk may hold this peer's records and admissions from before its own admission was known.
            let held: Vec<Arc<Stored>> =
                self.state.ledger.owner(&peer).into_iter().flat_map(|owner| owner.records()).cloned().collect();
            for one in held.iter().filter(|one| one.record.key.kind == Kind::ADMISSION) {
                self.read(peer, &one.record.key, Value::Stored(one), from);
            }
            self.read_held(held);
            // Records of the joining peer may have been rejected a moment ago.
            from.into_iter().for_each(|from| self.gossip.request_sync(from));
        }
    }

    fn read_image(&mut self, owner: PeerId, name: &str, value: Option<&[u8]>) {
        match value {
            None => {
                if let Some(machines) = self.state.index.images.get_mut(name) {
                    machines.remove(&owner);
                    if machines.is_empty() {
                        self.state.index.images.remove(name);
                    }
                }
            }
            Some(_) if self.state.index.departed.contains_key(&owner) => {}
            Some(_) => {
                let Some(image) = self.typed::<Image>(owner, value) else { return };
                self.state.index.images.entry(name.to_string()).or_default().insert(owner, image);
                self.steward.capacity_changed();
            }
        }
        self.dirty.notify_machines();
    }

    fn read_volume(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let Some(id) = VolumeId::from_hex(id) else { return self.cx.report(Some(owner), BadInput::Unreadable) };
        let volume = match value.map(decode::<Volume>) {
            Some(Ok(volume)) if volume.id == id && volume.fault().is_none() => Some(volume),
            None => None,
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        let shared = volume.as_ref().is_some_and(|volume| !volume.name.contains('/'));
        self.state.index.volumes.take(owner, id, volume);
        self.volumes_changed();
        // Other apps may be waiting for this shared volume.
        if shared {
            self.resources.take_waiting_apps().for_each(|app| self.dirty.mark_app(app));
        }
    }

    fn read_release(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let Some(id) = VolumeId::from_hex(id) else { return self.cx.report(Some(owner), BadInput::Unreadable) };
        let released = match value.map(decode::<Released>) {
            Some(Ok(released)) if released.id == id && stored_fault(&released.name, whole_name_fault).is_none() => {
                Some(released)
            }
            None => None,
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        self.state.index.volumes.release(owner, id, released);
        self.volumes_changed();
    }

    fn read_awaited(&mut self, owner: PeerId, name: &str, value: Option<&[u8]>) {
        let awaited = match value.map(decode::<AwaitedVolume>) {
            Some(Ok(awaited)) if awaited.name == name && awaited.fault().is_none() => Some(awaited),
            None => None,
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        self.state.index.volumes.awaited.take(owner, name, awaited);
        self.awaited_changed(name);
    }

    fn read_secret(&mut self, owner: PeerId, name: &str, value: Option<&[u8]>) {
        let secret = match value.map(decode::<Secret>) {
            Some(Ok(secret)) if secret.name == name && secret.fault().is_none() => Some(secret),
            None => None,
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        self.state.index.secrets.take(owner, name, secret);
        self.secrets_changed();
    }

    fn read_seal(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let Some(key) = KeyId::from_hex(id) else { return self.cx.report(Some(owner), BadInput::Unreadable) };
        let seal = match value.map(decode::<Seal>) {
            Some(Ok(seal)) if seal.key == key && seal.fault().is_none() => Some(seal),
            None => None,
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        self.state.index.secrets.seal(owner, key, seal);
        self.secrets_changed();
    }

    /// Applies an event record.
    fn read_event(&mut self, owner: PeerId, id: &str, happening: Option<Arc<EventRecord>>) {
        let Some((app, place)) = id.rsplit_once('/') else { return };
        let place: u64 = place.parse().unwrap_or(0);
        let events = self.state.index.happenings.entry(app.to_string()).or_default();
        match happening.filter(|one| one.app == app && one.number % EVENTS_MAX == place) {
            Some(happening) => drop(events.insert((owner, place), happening)),
            None => drop(events.remove(&(owner, place))),
        }
        if events.is_empty() {
            self.state.index.happenings.remove(app);
        }
        let LogName { namespace, app, .. } = LogName::parse(app);
        let app = self.state.generations_of(namespace, app).next_back().cloned();
        app.into_iter().for_each(|app| self.dirty.notify_app(app));
    }

    /// Writes one of this peer's records and applies it immediately, before it is durable.
    pub(in crate::brain) fn write_and_read(
        &mut self,
        kind: Kind,
        id: &str,
        mut value: Option<Vec<u8>>,
        urgency: Urgency,
    ) {
        if kind == Kind::MACHINE && self.cx.has(InjectedBug::EarlierVersion) {
            let own = value.and_then(|value| decode::<Machine>(&value).ok());
            value = own.map(|own| encode(&Machine { protocol: PROTOCOL_MIN, ..own }));
        }
        self.read_own(kind, id, value.as_deref());
        self.cx.write(kind, id, value, urgency);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::test_support::founder;

    #[test]
    fn images_of_a_removed_machine_are_dropped() {
        let (mut brain, gone) = (founder(), PeerId([9; 32]));
        let image = encode(&Image { digest: "sha256:01".into(), bytes: 1, at: 1, layers: Vec::new() });
        let departure = encode(&Departure { peer: gone, last: None });
        brain.read_image(gone, "web:1", Some(&image));
        assert!(brain.state.index.image("web:1").is_some());
        brain.read_departure(brain.cx.me(), Some(&departure));
        assert_eq!(brain.state.index.image("web:1"), None);
        brain.read_image(gone, "web:1", Some(&image));
        assert_eq!(brain.state.index.image("web:1"), None, "a record that arrives after the removal is ignored");
    }
}
